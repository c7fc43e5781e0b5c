// Reports the scheduled jobs whose device does not exist, as after a typo in the name of a timer.
import type { CommandArgs } from '../../../core/control/commands.ts';
import { validateDeviceName } from '../../../core/control/name.ts';
import type { OrphanJobEventData } from '../../../core/control/transfers.ts';
import type { DeviceManager } from '../../devices/manager.ts';

/** A little less than a day, so that each run of a nightly job is reported, but not each run of an hourly one. */
const REMINDER_MS = 20 * 3600 * 1000;

type Failure = Pick<CommandArgs<'snapshot-failed'>, 'name' | 'errorCode' | 'isFallback'>;

/**
 * Raises an event for the failure of a scheduled job whose name no device has. Another error than `no-device` counts
 * only if a unit reports it, because a replication may have failed before it could create its device.
 */
export function reportOrphanJob(
  manager: DeviceManager,
  job: OrphanJobEventData['job'],
  { name, errorCode, isFallback = false }: Failure,
): void {
  if (manager.has(name) || validateDeviceName(name) !== undefined) return;
  if (errorCode !== 'no-device' && !isFallback) return;
  const wasReported = manager
    .listEvents(name)
    .some(
      ({ kind, details, time }) =>
        kind === 'job-without-device' &&
        details['job'] === job &&
        Math.abs(Date.now() - Date.parse(time)) < REMINDER_MS,
    );
  if (!wasReported) manager.publish(name, { kind: 'job-without-device', leg: null, job });
}
