// Prepares the path of a Unix socket, and listens on it with a given file mode.

import { once } from 'node:events';
import { chmodSync, lstatSync, unlinkSync } from 'node:fs';
import { type Server, connect } from 'node:net';
import { dirname } from 'node:path';
import { ControlError } from '../../../core/control/error.ts';
import { validateSocketPath } from './listen.ts';
import { makeDirectory } from '../../host/os/filesystem.ts';
import { getErrorCode, describeError } from '../../host/os/system-error.ts';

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

/**
 * Creates the parent directory of `path`, and removes a socket that a dead process left there.
 * `label` names the socket in error messages.
 * @throws ControlError with code `address-in-use` if a process may still be listening, or `io` if
 *   the path is invalid, is not a socket, or cannot be prepared.
 */
export async function removeStaleSocket(path: string, label: string): Promise<void> {
  const problem = validateSocketPath(path);
  if (problem !== undefined) throw new ControlError('io', `${label} ${path}: ${problem}`);
  try {
    makeDirectory(dirname(path));
  } catch (error) {
    throw new ControlError('io', `${label} ${path}: ${describeError(error)}`);
  }
  const stats = lstatSync(path, { throwIfNoEntry: false });
  if (stats === undefined) return;
  if (!stats.isSocket()) {
    throw new ControlError('io', `${label} ${path}: the path exists and is not a socket`);
  }
  if (await isSocketLive(path)) {
    throw new ControlError(
      'address-in-use',
      `${label} ${path}: another process is already listening on it`,
    );
  }
  try {
    unlinkSync(path);
  } catch (error) {
    if (getErrorCode(error) !== 'ENOENT') {
      throw new ControlError('io', `${label} ${path}: ${describeError(error)}`);
    }
  }
}

/**
 * Returns false only if connecting fails with ECONNREFUSED, because no other result proves that the
 * socket is dead.
 */
function isSocketLive(path: string): Promise<boolean> {
  return new Promise((resolve) => {
    const probe = connect(path);
    probe.once('connect', () => {
      probe.destroy();
      resolve(true);
    });
    probe.once('error', (error) => resolve(getErrorCode(error) !== 'ECONNREFUSED'));
  });
}
