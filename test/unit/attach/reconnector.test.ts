/*
 * Tests Reconnector, which gives the kernel new sockets when connections of /dev/nbdN die. A fake
 * `reconfigure` callback stands in for the kernel.
 */

import { once } from 'node:events';
import { writeSync } from 'node:fs';
import { Socket } from 'node:net';

import { ERRNO } from '../../../core/base/errno.ts';
import { SILENT_LOG } from '../../../core/base/ports.ts';
import { Export } from '../../../core/export/export.ts';
import { ExportTable } from '../../../core/export/export-table.ts';
import { COMMAND } from '../../../core/nbd/proto.ts';
import { Reconnector } from '../../../daemon/nbd/attach/reconnector.ts';
import type { NbdSysfs } from '../../../daemon/nbd/attach/nbd-sysfs.ts';
import { NbdServer } from '../../../daemon/nbd/server/server.ts';
import { createNodeLoop } from '../../../daemon/host/os/timing.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { encodeRequest } from '../../support/nbd/messages.ts';
import { systemCalls } from '../../../daemon/host/os/syscalls.ts';
import { pollUntil } from '../../support/util/poll.ts';
import { NO_STORES } from '../../support/nbd/no-stores.ts';

const ATTACHED = { index: 0, name: 'data', sizeBytes: 4096, pid: 812 };

function createSysfs(readPid: NbdSysfs['readPid']): NbdSysfs {
  const sysfs: Partial<NbdSysfs> = { readPid, refreshIoStatsSetting: () => Promise.resolve() };
  return sysfs as NbdSysfs;
}

/**
 * Returns the memory device `data`, an NBD server that exports the device, and the other services
 * that a Reconnector needs. The fake sysfs always reports /dev/nbd0 as connected by the expected
 * process.
 */
function serveData() {
  const loop = createNodeLoop();
  const exports = new ExportTable();
  const device = new MemoryDevice({ loop, sectors: 8 });
  exports.add(new Export({ name: 'data', device }));
  const sysfs = createSysfs(() => ATTACHED.pid);
  const ignore = (): void => undefined;
  const services = {
    exports,
    sysfs,
    log: SILENT_LOG,
    ioErrors: { checkOutage: ignore, recordConnected: ignore },
    onChange: ignore,
    onGone: ignore,
    onForeignDisconnect: ignore,
  };
  return { device, server: new NbdServer({ ...NO_STORES, exports, loop }), services };
}

it('replaces a connection that is lost while another one is being replaced', async () => {
  const { server: realServer, services } = serveData();
  // One of the two connections has died.
  let liveConnections = 1;
  const server: Pick<NbdServer, 'countConnectionsFrom' | 'serve'> = {
    countConnectionsFrom: () => liveConnections,
    serve: async (...client) => {
      void realServer.serve(...client);
      // Never resolve, so that no closing connection triggers another reconnect. The second
      // reconnect can then only come from the `scheduleReconnect` call that `reconfigure` makes
      // below, while the Reconnector is busy.
      return new Promise<boolean>(() => undefined);
    },
  };
  const socketCounts: number[] = [];
  const reconnector = new Reconnector(
    { ...ATTACHED, connections: 2, timeoutSeconds: 10, deadSeconds: 300 },
    {
      ...services,
      server: server as NbdServer,
      reconfigure: ({ sockets = [] }) => {
        socketCounts.push(sockets.length);
        liveConnections = 2;
        if (socketCounts.length === 1) {
          liveConnections = 1;
          reconnector.scheduleReconnect();
        }
        return Promise.resolve(ERRNO.OK);
      },
    },
  );
  reconnector.scheduleReconnect();
  await pollUntil(() => socketCounts.length >= 2);
  reconnector.stop();
  await realServer.close(0);
  expect(socketCounts).toEqual([1, 1]);
});

it('replaces a connection that the kernel timed out while its requests are still in flight', async () => {
  const { device, server, services } = serveData();
  const calls = systemCalls();
  const kernelSockets: Socket[] = [];
  const reconnector = new Reconnector(
    { ...ATTACHED, connections: 1, timeoutSeconds: 1, deadSeconds: 1 },
    {
      ...services,
      server,
      reconfigure: ({ sockets = [] }) => {
        for (const fd of sockets) kernelSockets.push(new Socket({ fd: calls.dup(fd) }));
        return Promise.resolve(ERRNO.OK);
      },
    },
  );
  // Hold all requests, as a suspended device does.
  device.stall();
  reconnector.scheduleReconnect();
  for (let round = 0; round < 3; round += 1) {
    await pollUntil(() => kernelSockets.length !== round);
    kernelSockets[round]?.write(encodeRequest({ type: COMMAND.READ, length: 512 }));
    await pollUntil(() => device.stalledCount !== round);
    // The kernel closes the socket when the request times out.
    kernelSockets[round]?.destroy();
  }
  await pollUntil(() => kernelSockets.length !== 3);
  expect(server.countConnectionsFrom('/dev/nbd0')).toBe(1);
  device.release();
  kernelSockets[3]?.write(encodeRequest({ type: COMMAND.READ, length: 512 }));
  const [reply] = (await once(kernelSockets[3] as Socket, 'data')) as [Buffer];
  expect(reply.readUInt32BE(4)).toBe(0);
  reconnector.stop();
  await server.close(0);
  kernelSockets[3]?.destroy();
});

it('reports a disconnect when the kernel refuses a connection, and then only waits for the last close', async () => {
  const { server, services } = serveData();
  const calls: string[] = [];
  let laterChecks = 0;
  const gone = Promise.withResolvers<undefined>();
  const reconnector = new Reconnector(
    { ...ATTACHED, connections: 1, timeoutSeconds: 10, deadSeconds: 300 },
    {
      ...services,
      server,
      sysfs: createSysfs(() => (calls.length > 1 && ++laterChecks > 2 ? null : ATTACHED.pid)),
      reconfigure: () => {
        calls.push('refused');
        return Promise.resolve(ERRNO.EINVAL);
      },
      onForeignDisconnect: () => calls.push('reported'),
      onGone: () => gone.resolve(undefined),
    },
  );
  reconnector.scheduleReconnect();
  await gone.promise;
  reconnector.stop();
  await server.close(0);
  expect(calls).toEqual(['refused', 'reported']);
});

it('leaves all replies to the kernel while the netlink call has not returned', async () => {
  const { server, services } = serveData();
  const offered = Promise.withResolvers<number>();
  const returned = Promise.withResolvers<number>();
  const reconnector = new Reconnector(
    { ...ATTACHED, connections: 1, timeoutSeconds: 10, deadSeconds: 300 },
    {
      ...services,
      server,
      reconfigure: ({ sockets: [fd = -1] = [] }) => {
        offered.resolve(fd);
        return returned.promise;
      },
    },
  );
  reconnector.scheduleReconnect();
  const fd = await offered.promise;
  writeSync(fd, encodeRequest({ type: COMMAND.READ, length: 512 }));
  // The fake kernel reads rarely, so that any reader in the daemon would come first.
  await pollUntil(() => systemCalls().receive(fd, new Uint8Array(1024)) > 0, { intervalMs: 50 });
  expect(reconnector.hasConnection).toBe(false);
  reconnector.stop();
  returned.resolve(ERRNO.OK);
  await server.close(0);
});
