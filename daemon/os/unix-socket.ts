// Creates a listening Unix socket with a given file mode.

import { once } from 'node:events';
import { chmodSync } from 'node:fs';
import type { Server } from 'node:net';

const OWNER_ONLY_UMASK = 0o077;

/**
 * The backlog of all listening sockets, which equals the default of net.core.somaxconn. Hundreds of
 * clients can connect at once, and a full backlog makes a connection to a Unix socket fail with EAGAIN.
 */
export const LISTEN_BACKLOG = 4096;

/**
 * Makes `server` listen on the Unix socket `path`, whose permissions become `mode`.
 *
 * The socket is created with access for its owner only, and is then changed to `mode`. If it
 * started with wider permissions, a client could connect before the change and keep its connection,
 * because the kernel checks permissions only at connect time. The umask is changed only during
 * `listen`, which binds synchronously.
 * @throws the system error of bind(2), listen(2) or chmod(2).
 */
export async function listenWithMode(server: Server, path: string, mode: number): Promise<void> {
  const umask = process.umask(OWNER_ONLY_UMASK);
  try {
    server.listen({ path, backlog: LISTEN_BACKLOG });
  } finally {
    process.umask(umask);
  }
  await once(server, 'listening');
  chmodSync(path, mode);
}
