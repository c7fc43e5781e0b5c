// The short commands that change a whole device.
import { MAY_ACKNOWLEDGE_DROPS } from '../../core/control/commands.ts';
import type { SuspendReport } from '../../core/control/status.ts';
import type { Device } from '../devices/device.ts';
import { resizeDevice } from '../resize/resize.ts';
import { checkNbdUri } from './create.ts';
import type { Handlers } from './handler.ts';
import { retryStart } from '../startup/restart.ts';

export const DEVICE_HANDLERS = {
  suspend: async ({ flush = true }, { device }) => {
    await device.suspend(flush);
    return reportSuspension(device);
  },
  resume: async ({ name }, { manager, signal }) => {
    if (manager.isFailed(name)) await retryStart(manager, name);
    const device = manager.devices.getRunning(name);
    await manager.withChangeLocks(device, () => device.resume(), signal);
    return reportSuspension(device);
  },
  resize: async ({ name, reconnect, ...request }, { device, manager, attachments, signal }) => {
    const sizes = await resizeDevice(device, request, signal);
    manager.server.forwarding.dropForwarders(name);
    const notified = attachments.propagateSize(name, sizes.sizeBytes);
    const closed = reconnect === true && {
      closedConnections: await manager.server.forceReconnect(name),
    };
    return { name, ...sizes, ...notified, ...closed };
  },
  acknowledge: async ({ name }, { manager }) => {
    const conditions = (await manager.status(name)).flatMap((status) => status.conditions);
    if (conditions.some(({ code }) => code === 'snapshot-dropped'))
      await manager.withDevice(name, MAY_ACKNOWLEDGE_DROPS, ({ runner }) =>
        runner.call('snapshot-acknowledge', null),
      );
    await manager.incidents.acknowledge(name);
    return { name, acknowledged: conditions.filter(({ remedy }) => remedy === 'acknowledge') };
  },
  move: (args, { handover }) => {
    for (const uri of args.legs ?? []) checkNbdUri(uri);
    return handover.move(args);
  },
} satisfies Partial<Handlers>;

function reportSuspension({ name, isSuspended }: Device): SuspendReport {
  return { name, state: isSuspended ? 'SUSPENDED' : 'ACTIVE' };
}
