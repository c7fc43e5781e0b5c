// Tests that a Unix socket never admits more users than its mode allows. Permissions are checked
// only at connect time, so a client that connects before a chmod would keep its connection.
//
// The daemon must therefore create its sockets with mode 0700, whatever the umask is, and set the
// final mode afterward. The final mode is `socket-mode` for the NBD socket, and 0660 for the
// control socket, which the `dmio` CLI uses. The daemon runs inside the test process.
import { statSync } from 'node:fs';
import { Server } from 'node:net';

import { start } from '../support/daemon/in-process.ts';

it('creates the NBD and control sockets without the wider permissions of the umask', async () => {
  const firstModes = new Map<string, number>();
  const original = Object.getOwnPropertyDescriptor(Server.prototype, 'listen') ?? {};
  const listen = original.value as (this: Server, ...args: unknown[]) => Server;
  // Wrap `listen` to record the initial mode of each socket. `listen` binds synchronously, so a
  // client can connect as soon as the call returns.
  Server.prototype.listen = function (this: Server, ...args: unknown[]): Server {
    listen.apply(this, args);
    for (const name of ['nbd.sock', 'control.sock']) {
      const stats = statSync(name, { throwIfNoEntry: false });
      if (stats !== undefined && !firstModes.has(name)) firstModes.set(name, stats.mode & 0o777);
    }
    return this;
  };
  const umask = process.umask(0);
  try {
    await start('socket-mode = "0640"');
    expect(process.umask(0)).toBe(0);
  } finally {
    process.umask(umask);
    Object.defineProperty(Server.prototype, 'listen', original);
  }
  expect(Object.fromEntries(firstModes)).toEqual({ 'nbd.sock': 0o700, 'control.sock': 0o700 });
  expect(statSync('nbd.sock').mode & 0o777).toBe(0o640);
  expect(statSync('control.sock').mode & 0o777).toBe(0o660);
});
