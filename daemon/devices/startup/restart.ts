// Starts the devices of the state directory, and keeps those that cannot start listed as failed.
import { ControlError } from '../../../core/control/error.ts';
import type { DeviceRecord } from '../../state/device-record.ts';
import type { LoadedRecord } from '../../state/store.ts';
import { stillFailedError } from '../failed-device.ts';
import type { DeviceManager } from '../manager.ts';
import { startRecordedDevice } from './activate.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';

/** Starts a device from its record. On error, lists the device as failed instead of throwing. */
export async function restoreDevice(
  manager: DeviceManager,
  name: string,
  stored: LoadedRecord | undefined,
): Promise<void> {
  const fail = (error: unknown): void => manager.addFailed(name, error, stored?.record ?? null);
  const start = async (): Promise<void> => {
    const record = requireRecord(name, stored);
    await manager.addRunning(await startRecordedDevice(record, manager.context));
    manager.log.info({ device: name }, 'device started');
  };
  await manager.withNameLock(name, () => start().catch(fail)).catch(fail);
}

/**
 * Tries again to start a failed device from its current record. Does nothing if the device has not
 * failed.
 * @throws ControlError with code `busy`, or the reason why the device still cannot start
 */
export async function retryStart(manager: DeviceManager, name: string): Promise<void> {
  const entry = manager.devices.getFailed(name);
  const attempt = manager.withNameLock(name, async () => {
    const failed = manager.devices.getFailed(name);
    if (failed === undefined) return;
    let { record } = failed;
    try {
      record = requireRecord(name, manager.context.store.find(name));
      await manager.addRunning(await startRecordedDevice(record, manager.context));
      manager.publish(name, { kind: 'device-created', leg: null, how: 'restarted' });
    } catch (error) {
      manager.addFailed(name, error, record);
      throw stillFailedError(name, error);
    }
  });
  if (entry?.attempt === null)
    entry.attempt = Promise.allSettled([attempt]).then(() => (entry.attempt = null));
  await attempt;
}

/**
 * Like `retryStart`, but first waits for an attempt in progress, because the status advises
 * `dmio resume` during that attempt too.
 */
export async function resumeFailedDevice(manager: DeviceManager, name: string): Promise<void> {
  const findAttempt = () => manager.devices.getFailed(name)?.attempt ?? null;
  while (findAttempt() !== null) await findAttempt();
  if (manager.isFailed(name)) await retryStart(manager, name);
}

/** @throws ControlError with code `bad-config` if the record is missing or unreadable */
function requireRecord(name: string, stored: LoadedRecord | undefined): DeviceRecord {
  if (stored?.record) return stored.record;
  const reason =
    stored?.loadError ??
    `device ${name} is not in the state directory. To finish its removal, run: dmio remove ${shellQuote(name)}`;
  throw new ControlError('bad-config', reason);
}
