// Implements `dmio remove`.
import type { CommandArgs, CommandResults } from '../../../core/control/commands.ts';
import { ControlError } from '../../../core/control/error.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import type { Attachments } from '../../nbd/attach/attachments.ts';
import { checkNoClients, listOutOfSyncLegs } from '../../devices/close.ts';
import type { Device } from '../../devices/device.ts';
import { FailedDevice } from '../../devices/failed-device.ts';
import type { DeviceManager } from '../../devices/manager.ts';
import { releaseLegs, createWriter } from '../../legs/writer.ts';
import { isManagedExternally, type DeviceRecord } from '../../state/device-record.ts';
import { isUnconfirmedKey } from '../../state/leg-keys.ts';
import type { Call } from './handler.ts';
import { checkNoGrownLegs, listGrowthWarnings } from '../../legs/grown-legs.ts';

interface Removed {
  /** The final leg states of a mirror. */
  readonly lastState: DeviceRecord['mirror'];
  /** One line for each export that could not be released. */
  readonly warnings: readonly string[];
  readonly flushError: string | null;
}

/**
 * Disconnects a device from the kernel and all clients, stops the device, and deletes its record. The
 * data on the legs is not changed. A failed flush is reported but does not prevent the removal, because
 * a device with dead legs could otherwise never be removed.
 * @throws ControlError with code `no-device`; without `force`, with code `busy` if the device is
 *   attached or has clients, and with code `would-lose-data` if only the record says where the
 *   metadata of a grown leg is; without `force`, with code `io` if the state directory is read-only;
 *   with code `io` if the record cannot be deleted, in which case the device is stopped and listed as failed
 */
export async function remove(
  { name, force = false }: CommandArgs<'remove'>,
  { manager, attachments, handover }: Call<'remove'>,
): Promise<CommandResults['remove']> {
  const { clients, owners, forwarding } = manager.server;
  if (!force) checkNotAttached(name, attachments);
  const clientWarnings = force ? clients.listRemovalWarnings(name) : [];
  const entry = manager.devices.getOrThrow(name);
  const isFailed = entry instanceof FailedDevice;
  const growthWarnings = force && !isFailed ? listGrowthWarnings(entry) : [];
  // Forwarding hosts send their clients to the host that has taken over.
  if (isFailed ? entry.isTakenOver : entry.state.kind === 'taken-over')
    forwarding.forgetForwarders(name);
  if (!force) clients.checkNoneExpected(name, `remove device ${name} without --force`);
  const definition = isFailed ? entry.record : entry.definition;
  if (!force && (definition === null || !isManagedExternally(definition)))
    await manager.context.store.checkWritable(`remove device ${name}`);
  // A command that waits for an unreachable leg would otherwise hold the lock indefinitely.
  if (force && !isFailed && manager.isLocked(name))
    await entry.runner.call('abort-wait-for-last-legs', null);
  const {
    lastState,
    flushError,
    warnings: legWarnings,
  } = await manager.withNameLock(name, async () => {
    if (!force && !isFailed) {
      checkNoClients(entry);
      await checkNoGrownLegs(entry);
    }
    await attachments.detachWithSnapshots(name);
    const removed = await (isFailed ? removeFailed(manager, entry) : removeRunning(manager, entry));
    if (!isFailed) await handover.onRemoved(entry);
    await owners.onExportRemoved(name);
    await clients.forget(name, clients.listForwarders(name));
    attachments.forgetIoErrors(name);
    manager.devices.delete(name);
    manager.publish(name, { kind: 'device-removed', leg: null });
    return removed;
  });
  await Promise.all([manager.transfers.save(name, null), manager.incidents.save(name, null)]);
  const warnings = [...legWarnings, ...growthWarnings, ...clientWarnings];
  if ((await attachments.listExpectedDevices()).includes(name)) {
    warnings.push(
      `${name} is still set up to attach at boot, so the status lists it as FAILED. ` +
        `To end that setup, run: dmio detach ${name} --persistent`,
    );
  }
  return {
    name,
    notInSync: listOutOfSyncLegs(lastState),
    ...(warnings.length > 0 && { warnings }),
    ...(flushError !== null && { flushError }),
  };
}

/** An attached device may be mounted even if the kernel has no NBD connection at the moment. */
function checkNotAttached(name: string, attachments: Attachments): void {
  const [attached] = attachments.listWithSnapshots(name);
  if (attached === undefined) return;
  const hint = `To remove it anyway, use --force. To detach it first, run: dmio detach ${shellQuote(attached.name)} --unmount`;
  throw new ControlError(
    'busy',
    `cannot remove device ${name}: ${attached.name === name ? 'it' : attached.name} is attached as ${attached.path}. ${hint}`,
  );
}

async function removeRunning(manager: DeviceManager, device: Device): Promise<Removed> {
  const { name, currentLegs, recordWriter } = device;
  const flushError = await manager.stop(device);
  const record = recordWriter.current;
  const lastState = record.mirror;
  try {
    await recordWriter.remove();
  } catch (error) {
    manager.devices.set(name, new FailedDevice(name, error, record));
    throw error;
  }
  return { lastState, warnings: await currentLegs.releaseClaims(), flushError };
}

/**
 * Also releases the exports that the mirror claimed when it last ran. Does not contact a leg that is
 * known only from metadata.
 */
async function removeFailed(
  { context }: DeviceManager,
  { name, record }: FailedDevice,
): Promise<Removed> {
  await context.store.removeRecord(name);
  const lastState = record?.mirror ?? null;
  if (record?.writer === undefined) return { lastState, warnings: [], flushError: null };
  const paths = lastState?.legs.map(({ path }) => path) ?? [];
  const legs = paths.filter((path) => !isUnconfirmedKey(record.keys[path]));
  const warnings = await releaseLegs(legs, createWriter(record.writer), context.environment.log);
  return { lastState, warnings, flushError: null };
}
