// Tests how the end of a lost connection to a remote leg is classified. An end that does not count
// as a close by the server keeps the leg out of its mirror for a minute.
import { once } from 'node:events';
import { createConnection, createServer, type Socket } from 'node:net';
import { join } from 'node:path';

import { drainUntilClosed } from '../../../daemon/nbd/remote/fence.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

/** Returns a client socket whose server has closed the connection. The client does not read. */
async function connectToClosingServer(): Promise<Socket> {
  const path = join(createTempDir(), 'server.sock');
  const server = createServer((peer) => {
    peer.destroy();
    server.close();
  }).listen(path);
  const onread = { buffer: Buffer.alloc(1), callback: () => true };
  const socket = createConnection({ path, allowHalfOpen: true, onread }).pause();
  await once(server, 'close');
  return socket;
}

it('counts a socket that EPIPE has already destroyed as closed by the server', async () => {
  const socket = await connectToClosingServer();
  socket.write('request');
  expect(await once(socket, 'error')).toMatchObject([{ code: 'EPIPE' }]);
  expect(await drainUntilClosed(socket)).toBe(true);
});

it('does not count a socket that the client has destroyed as closed by the server', async () => {
  const socket = await connectToClosingServer();
  expect(await drainUntilClosed(socket.destroy())).toBe(false);
});
