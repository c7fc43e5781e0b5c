// The short commands that change a whole device.
import { MAY_ACKNOWLEDGE, MAY_ACKNOWLEDGE_DROPS } from '../../../core/control/commands.ts';
import type { SuspendReport } from '../../../core/control/status.ts';
import type { Device } from '../../devices/device.ts';
import { resizeDevice } from '../../devices/resize/resize.ts';
import type { Handlers } from './handler.ts';
import { resumeFailedDevice } from '../../devices/startup/restart.ts';
import { checkNotForwarded } from '../../devices/gate.ts';

export const DEVICE_HANDLERS = {
  suspend: async ({ flush = true }, { device }) => {
    await device.suspend(flush);
    return reportSuspension(device);
  },
  resume: async ({ name }, { manager, signal }) => {
    checkNotForwarded(manager.devices.findRunning(name), `cannot resume ${name}`);
    await resumeFailedDevice(manager, name);
    const device = manager.devices.getRunning(name);
    await manager.withChangeLocks(device, () => device.resume(), signal);
    return reportSuspension(device);
  },
  resize: async ({ name, reconnect, ...request }, { device, manager, attachments, signal }) => {
    const sizes = await resizeDevice(device, request, signal);
    manager.server.forwarding.dropForwarders(name);
    const notified = await attachments.propagateSize(name);
    const closed = reconnect === true && {
      closedConnections: await manager.server.forceReconnect(name),
    };
    return { name, ...sizes, ...notified, ...closed };
  },
  acknowledge: async ({ name }, { manager, attachments }) => {
    const [status] = await manager.status(name);
    const conditions = status?.conditions ?? [];
    const ioErrors = conditions.filter(({ code }) => code === 'attachment-io-errors');
    // A host that forwards the device can acknowledge only the errors of its own attachment.
    const isOnlyAttachment = ioErrors.length > 0 && manager.devices.findRunning(name)?.forwarding;
    if (!isOnlyAttachment) {
      await manager.withDevice(name, MAY_ACKNOWLEDGE, async () => {
        if ((status?.snapshots?.dropped.length ?? 0) > 0)
          await manager.withDevice(name, MAY_ACKNOWLEDGE_DROPS, ({ runner }) =>
            runner.call('snapshot-acknowledge', null),
          );
        await manager.incidents.acknowledge(name);
      });
    }
    if (ioErrors.length > 0) attachments.forgetIoErrors(name);
    const others = conditions.filter(({ remedy }) => remedy === 'acknowledge');
    return { name, acknowledged: isOnlyAttachment ? ioErrors : [...ioErrors, ...others] };
  },
  move: ({ name }, { handover }) => handover.move(name),
} satisfies Partial<Handlers>;

function reportSuspension({ name, isSuspended }: Device): SuspendReport {
  return { name, state: isSuspended ? 'SUSPENDED' : 'ACTIVE' };
}
