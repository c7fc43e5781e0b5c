// Tests handing the connections of a remote leg (an NBD export) to a worker thread, and closing the
// leg, while the leg still has a request of its own in flight. Here that request is a FLUSH: before
// the leg uses a new connection, it sends a FLUSH on an existing one and waits for the reply.
import { createConnection, createServer, type Socket } from 'node:net';
import { join } from 'node:path';
import { setImmediate as turn } from 'node:timers/promises';

import { SILENT_LOG } from '../../../core/base/ports.ts';
import { Export } from '../../../core/export/export.ts';
import { ExportTable } from '../../../core/export/export-table.ts';
import { getSocketFd } from '../../../daemon/nbd/server/socket-handoff.ts';
import { NbdServer } from '../../../daemon/nbd/server/server.ts';
import { createNodeLoop } from '../../../daemon/host/os/timing.ts';
import {
  openRemoteLeg,
  type LinkHandoffTarget,
  type RemoteLeg,
} from '../../../daemon/nbd/remote/leg.ts';
import { dup } from '../../../daemon/host/data-path/syscall.ts';
import { ManualClock } from '../../support/fakes/manual-clock.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { pollUntil } from '../../support/util/poll.ts';
import { NO_STORES } from '../../support/nbd/no-stores.ts';

const dir = createTempDir();
const path = join(dir, 'nbd.sock');
const proxyPath = join(dir, 'proxy.sock');
/** The default I/O timeout of a remote leg. */
const TIMEOUT_MS = 10_000;
const loop = createNodeLoop();
const memory = new MemoryDevice({ loop, sectors: 64 });
const exports = new ExportTable();
exports.add(new Export({ name: 'x', device: memory }));
const server = new NbdServer({ ...NO_STORES, exports, loop });
/**
 * The proxy's connections in order of arrival. The second one is held until `forward` is called.
 */
let clients: Socket[] = [];
const proxy = createServer((downstream) => {
  clients.push(downstream);
  downstream.on('error', () => undefined);
  if (clients.length !== 2) forward(downstream);
});

/** Connects a client of the proxy to the NBD server, in both directions. */
function forward(downstream: Socket | undefined): void {
  const upstream = createConnection({ path }).on('error', () => undefined);
  downstream?.pipe(upstream).pipe(downstream);
}

beforeAll(async () => {
  await server.listen({ kind: 'unix', path });
  await new Promise<void>((done) => proxy.listen(proxyPath, done));
});
afterAll(async () => {
  for (const socket of clients) socket.destroy();
  proxy.close();
  await server.close();
});

/**
 * Opens a leg whose second connection is established late. The leg cannot use that connection until
 * the server answers the FLUSH on the first. The server's device stays stalled until the caller
 * calls `memory.release()`.
 */
async function openWithPendingLink(clock: ManualClock): Promise<RemoteLeg> {
  clients = [];
  const uri = `nbd+unix:///x?socket=${proxyPath}`;
  const leg = await openRemoteLeg(uri, { loop, clock, log: SILENT_LOG, readOnly: false });
  await pollUntil(() => clients.length === 2);
  memory.stall();
  forward(clients[1]);
  await pollUntil(() => memory.stalledCount === 1);
  return leg;
}

it('hands the connections to the thread only after the pending request has completed', async () => {
  const clock = new ManualClock();
  const leg = await openWithPendingLink(clock);
  const taken: number[] = [];
  let openWhileClosing = 0;
  const handoffTarget: LinkHandoffTarget = {
    take: (slot, { socket }) => {
      taken.push(slot);
      const fd = dup(getSocketFd(socket) ?? -1);
      socket.destroy();
      return fd;
    },
    onFenced: () => undefined,
    onRejected: () => undefined,
    onGrown: () => undefined,
    reconnectAll: () => undefined,
    onClosed: async () => {
      for (let i = 0; i < 100; i += 1) await turn();
      openWhileClosing = clients.filter(({ readableEnded }) => !readableEnded).length;
    },
  };
  leg.handOffTo(handoffTarget);
  // Let everything run that does not depend on the stalled request.
  for (let i = 0; i < 100; i += 1) await turn();
  expect(taken).toEqual([]);
  memory.release();
  await pollUntil(() => taken.length === 2);
  // No request may be left on this thread that could time out.
  clock.advance(2 * TIMEOUT_MS);
  expect(taken).toEqual([0, 1]);
  await leg.close();
  // The descriptors must not be reused before the thread has stopped using them.
  expect(openWhileClosing).toBe(2);
});

it('closes a leg whose own request on a lost connection is waiting to be resent', async () => {
  const clock = new ManualClock();
  const leg = await openWithPendingLink(clock);
  clients[0]?.destroy();
  memory.release();
  await leg.close();
  clock.advance(2 * TIMEOUT_MS);
  expect(leg.inFlight).toBe(0);
});
