import { once } from 'node:events';
import { Socket } from 'node:net';
import { setTimeout as delay } from 'node:timers/promises';

import { SILENT_LOG } from '../../../core/base/ports.ts';
import { Export } from '../../../core/export/export.ts';
import { ExportTable } from '../../../core/export/export-table.ts';
import { COMMAND } from '../../../core/nbd/proto.ts';
import { Keeper } from '../../../daemon/attach/reconnector.ts';
import type { NbdBlocks } from '../../../daemon/attach/nbd-sysfs.ts';
import { NbdServer } from '../../../daemon/net/server.ts';
import { createNodeLoop } from '../../../daemon/os/node-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { request } from '../../support/nbd/messages.ts';
import { systemCalls } from '../../../daemon/os/syscalls.ts';

const ATTACHED = { index: 0, name: 'data', sizeBytes: 4096, pid: 812 };

/** A server of the device `data`, and what a keeper has besides. */
function serveData() {
  const loop = createNodeLoop();
  const exports = new ExportTable();
  const device = new MemoryDevice({ loop, sectors: 8 });
  exports.add(new Export({ name: 'data', device }));
  const blocks = { pidOf: () => ATTACHED.pid } as unknown as NbdBlocks;
  const services = { exports, blocks, log: SILENT_LOG, changed: () => undefined };
  return { device, server: new NbdServer({ exports, loop }), services };
}

it('a connection that is lost while another is replaced is replaced, too', async () => {
  const { server: real, services } = serveData();
  // Of two connections one has died.
  let alive = 1;
  const server: Pick<NbdServer, 'connectionsFrom' | 'serve'> = {
    connectionsFrom: () => alive,
    serve: async (...client) => {
      void real.serve(...client);
      // Whoever ends does not call for the keeper: he was heard when it had no time.
      await new Promise(() => undefined);
    },
  };
  const given: number[] = [];
  const keeper = new Keeper(
    { ...ATTACHED, connections: 2, timeoutSeconds: 10, deadSeconds: 300 },
    {
      ...services,
      server: server as NbdServer,
      reconfigure: ({ sockets = [] }) => {
        given.push(sockets.length);
        alive = 2;
        if (given.length === 1) {
          alive = 1;
          keeper.check();
        }
        return 0;
      },
    },
  );
  keeper.check();
  while (given.length < 2) await delay(5);
  keeper.stop();
  await real.close(0);
  expect(given).toEqual([1, 1]);
});

it('a connection that the kernel gave up on is replaced while its requests are still with the device', async () => {
  const { device, server, services } = serveData();
  const calls = systemCalls();
  const kernel: Socket[] = [];
  const keeper = new Keeper(
    { ...ATTACHED, connections: 1, timeoutSeconds: 1, deadSeconds: 1 },
    {
      ...services,
      server,
      reconfigure: ({ sockets = [] }) => {
        for (const fd of sockets) kernel.push(new Socket({ fd: calls.dup(fd) }));
        return 0;
      },
    },
  );
  // As a suspended device does.
  device.hold();
  keeper.check();
  for (let round = 0; round < 3; round += 1) {
    while (kernel.length === round) await delay(5);
    kernel[round]?.write(request({ type: COMMAND.READ, length: 512 }));
    while (device.heldCount === round) await delay(5);
    // Its time-out.
    kernel[round]?.destroy();
  }
  while (kernel.length === 3) await delay(5);
  expect(server.connectionsFrom('/dev/nbd0')).toBe(1);
  device.release();
  kernel[3]?.write(request({ type: COMMAND.READ, length: 512 }));
  const [answer] = (await once(kernel[3] as Socket, 'data')) as [Buffer];
  expect(answer.readUInt32BE(4)).toBe(0);
  keeper.stop();
  await server.close(0);
  kernel[3]?.destroy();
});
