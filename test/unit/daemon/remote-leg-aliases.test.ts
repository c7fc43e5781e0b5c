// Tests remote legs with several URIs for one export. The daemon must open an export only once, and
// must not reopen it while writes on an old connection may still take effect.
import { createConnection, createServer, type AddressInfo, type Socket } from 'node:net';
import { symlinkSync } from 'node:fs';
import { join } from 'node:path';

import { SILENT_LOG } from '../../../core/base/ports.ts';
import { Export } from '../../../core/export/export.ts';
import { ExportTable } from '../../../core/export/export-table.ts';
import { NODE_CLOCK, createNodeLoop } from '../../../daemon/host/os/timing.ts';
import { NbdServer } from '../../../daemon/nbd/server/server.ts';
import { openRemoteLeg, type RemoteLeg } from '../../../daemon/nbd/remote/leg.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { NO_STORES } from '../../support/nbd/no-stores.ts';

const dir = createTempDir();
const path = join(dir, 'nbd.sock');
const loop = createNodeLoop();
const exports = new ExportTable();
exports.add(new Export({ name: 'x', device: new MemoryDevice({ loop, sectors: 64 }) }));
const server = new NbdServer({ ...NO_STORES, exports, loop });
/**
 * The sockets of `proxy`, which forwards TCP connections to the server. The proxy never passes the
 * server's close back to the client, so to the client the server seems to keep an abandoned
 * connection open.
 */
const sockets: Socket[] = [];
const proxy = createServer({ allowHalfOpen: true }, (downstream) => {
  const upstream = createConnection({ path, allowHalfOpen: true });
  sockets.push(downstream, upstream);
  downstream.pipe(upstream);
  upstream.pipe(downstream, { end: false });
});
let port = 0;

beforeAll(async () => {
  await server.listen({ kind: 'unix', path });
  symlinkSync(path, join(dir, 'link.sock'));
  await new Promise<void>((done) => proxy.listen(0, '127.0.0.1', done));
  ({ port } = proxy.address() as AddressInfo);
});
afterAll(async () => {
  for (const socket of sockets) socket.on('error', () => undefined).destroy();
  proxy.close();
  await server.close();
});

/** Opens the NBD export at `uri` as a writable remote leg. */
const open = (uri: string): Promise<RemoteLeg> =>
  openRemoteLeg(uri, { loop, clock: NODE_CLOCK, log: SILENT_LOG, readOnly: false });

it('refuses to open an export a second time as the default export or through a symlink', async () => {
  const named = `nbd+unix:///x?socket=${path}`;
  const leg = await open(named);
  const busy = `is already in use by this daemon as ${named}`;
  await expect(open(`nbd+unix:///?socket=${path}`)).rejects.toThrow(busy);
  await expect(open(`nbd+unix:///?socket=${join(dir, 'link.sock')}`)).rejects.toThrow(busy);
  await leg.close();
  await (await open(`nbd+unix:///?socket=${path}`)).close();
});

it('refuses every alias of an export while the server keeps an old connection open', async () => {
  const leg = await open(`nbd://127.0.0.1:${port}/x?connections=1`);
  const [downstream] = sockets;
  const abandoned = new Promise((done) => downstream?.once('end', done));
  downstream?.write('this is no reply of a server');
  await abandoned;
  await leg.close();
  // Open them in parallel, because each waits several seconds for the old connection.
  const names = [`127.0.0.1:${port}/x`, `127.0.0.1:${port}/`, `localhost:${port}/x`];
  const expectRefused = (name: string): Promise<void> =>
    expect(open(`nbd://${name}`)).rejects.toThrow('has not closed 1 earlier connection');
  await Promise.all(names.map(expectRefused));
});
