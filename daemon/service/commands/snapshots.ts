// The commands for snapshots, and those through which a backup, restore or replication uses them.
import { adviseOnFullStore, formatAdvice } from '../../../core/control/device-text.ts';
import { ControlError, escapeControlChars, getErrorMessage } from '../../../core/control/error.ts';
import { describeEvent } from '../../../core/control/events.ts';
import type { SnapshotListReport } from '../../../core/control/snapshots.ts';
import { checkNotForwarded } from '../../devices/gate.ts';
import type { DeviceManager } from '../../devices/manager.ts';
import { toStoreUsage } from '../../engine/running-device/rpc-snapshots.ts';
import {
  describeCheckpoint,
  createSnapshot,
  createSnapshotGroup,
  previewSnapshot,
} from '../../devices/snapshots/create.ts';
import { prepareToReplaceContent } from '../../devices/snapshots/incoming.ts';
import type { Handlers } from './handler.ts';
import { relayCommand } from './relay.ts';
import { growStore } from '../../devices/resize/auto-grow.ts';
import { reportOrphanJob } from './orphan-jobs.ts';

export const SNAPSHOT_HANDLERS = {
  'snapshot-create': (args, { manager, device, signal }) =>
    createSnapshot(manager, device, args, signal),
  'snapshot-preview': (args, { device }) => previewSnapshot(device, args),
  'snapshot-create-group': async (args, { manager }) => ({
    snapshots: await createSnapshotGroup(manager, args),
  }),
  'snapshot-failed': async (
    { name, label, error, errorCode, command, isFallback = false },
    { manager },
  ) => {
    reportOrphanJob(manager, 'snapshot', { name, errorCode, isFallback });
    if (!manager.has(name) || manager.devices.findRunning(name)?.forwarding) return null;
    const { failedSnapshots = [] } = manager.incidents.getHistory(name);
    if (isFallback && failedSnapshots.some((failed) => failed.label === label)) return null;
    const fields = { label: escapeControlChars(label), error: escapeControlChars(error) };
    const event = { kind: 'snapshot-failed', leg: null, ...fields } as const;
    const failure = {
      message: describeEvent(event, name),
      errorCode,
      command: command && escapeControlChars(command),
    };
    void manager.incidents.setSnapshotFailure(name, fields.label, failure);
    manager.publish(name, event);
    await manager.context.store.cache.flush();
    return null;
  },
  'snapshot-hold': async ({ name, snapshot: ref, isHeld, forMount }, { manager, device }) => {
    const changed = await (forMount === true
      ? device.runner.call('snapshot-set-mounted', { ref, isMounted: isHeld })
      : device.runner.call('snapshot-hold', { ref, isHeld }));
    const listed = (await device.getStoreStatus())?.checkpoints.find(({ id }) => id === changed.id);
    return { name, snapshot: describeCheckpoint(manager, name, { ...listed, ...changed }) };
  },
  'snapshot-ls': ({ name }, { manager, signal }) => {
    checkNotForwarded(
      manager.devices.findRunning(name ?? ''),
      `cannot list the snapshots of ${name}`,
    );
    return listSnapshots(manager, name, signal);
  },
  'snapshot-remove': async (args, { device }) => {
    const { name, snapshot: ref, keepBookmark = true, force = false, onlySnapshot } = args;
    const request = { ref, keepBookmark, force, onlySnapshot };
    const { id, kind, name: snapshot } = await device.runner.call('snapshot-remove', request);
    return { name, snapshot, id, kind, isBookmarkKept: keepBookmark && kind === 'snapshot' };
  },
  'snapshot-rollback': async (
    { name, snapshot: ref, acceptDataLoss = false },
    { manager, device },
  ) => {
    await prepareToReplaceContent(manager, device, 'roll back');
    const rollBack = () => device.runner.call('snapshot-rollback', { ref, acceptDataLoss });
    // The later snapshots may need a larger store to preserve what the rollback overwrites.
    const { checkpoint, unreadable } = await rollBack().catch(async (error: unknown) => {
      const refusal = error instanceof ControlError ? error.refusal : undefined;
      if (refusal?.code !== 'snapshot' || refusal.failure.code !== 'no-space') throw error;
      const { neededBytes, freeBytes } = refusal.failure;
      if (await growStore(manager, device, neededBytes - freeBytes)) return rollBack();
      const wanted = { size: 'SIZE', growthBytes: neededBytes - freeBytes };
      const advice = adviseOnFullStore(
        await device.status(null, 0),
        getErrorMessage(error),
        wanted,
      );
      throw new ControlError('no-space', formatAdvice(advice), refusal);
    });
    return { name, snapshot: describeCheckpoint(manager, name, checkpoint), unreadable };
  },
  'snapshot-abandon': async ({ name }, { device }) => {
    const wasPending = ((await device.getStoreStatus())?.intent ?? null) !== null;
    if (wasPending) await device.runner.call('snapshot-abandon', null);
    return { name, wasPending };
  },
  'snapshot-diff': ({ from, to, offsetBytes = 0 }, { device }) =>
    device.runner.call('snapshot-diff', { from, to: to ?? null, offsetBytes }),
  'transfer-report': async (report, { manager, signal }) => {
    if (report.isScheduled === true && report.outcome.code === 'failed')
      reportOrphanJob(manager, report.kind, { ...report, ...report.outcome });
    checkNotForwarded(
      manager.devices.findRunning(report.name),
      `cannot record a transfer of ${report.name}`,
    );
    for (const status of await manager.status(report.name))
      await manager.transfers.record(status, report, signal);
    return { name: report.name };
  },
  'incoming-open': (_, { incoming, device, signal }) => incoming.open(device, signal),
  'incoming-begin': (args, { incoming, signal }) =>
    incoming.run(args.name, signal, (transfer) => transfer.begin(args)),
  'incoming-grow-store': ({ name, bytes }, { incoming, signal }) =>
    incoming.run(name, signal, (transfer) => transfer.growStore(bytes)),
  'incoming-drop-snapshots': ({ name }, { incoming, signal }) =>
    incoming.run(name, signal, (transfer) => transfer.dropSnapshots()),
  'incoming-progress': (args, { incoming, signal }) =>
    incoming.run(args.name, signal, (transfer) => transfer.saveProgress(args)),
  'incoming-commit': (args, { incoming, signal }) =>
    incoming.run(args.name, signal, (transfer) => transfer.commit(args)),
  'incoming-preview': (args, { incoming, signal }) =>
    incoming.run(args.name, signal, (transfer) => transfer.preview(args)),
  'incoming-close': ({ name }, { incoming, signal }) => incoming.close(name, signal),
} satisfies Partial<Handlers>;

/** Lists the checkpoints of one device, or of all running devices, including those that other hosts serve. */
export async function listSnapshots(
  manager: DeviceManager,
  name: string | undefined,
  signal: AbortSignal,
): Promise<SnapshotListReport> {
  const devices =
    name === undefined ? manager.devices.listRunning() : [manager.devices.getRunning(name)];
  const unlisted = name === undefined ? [...manager.devices.keys()] : [];
  const warnings = unlisted
    .filter((one) => manager.isFailed(one))
    .map((one) => `cannot list the snapshots of ${one}, because the device has failed`);
  const found = devices.map(async (device) => {
    const { forwarding } = device;
    if (forwarding !== null) {
      const args = { name: device.name };
      const served = await relayCommand(forwarding, 'snapshot-ls', args, signal).catch(
        getErrorMessage,
      );
      if (served !== null && typeof served !== 'string') return served.devices;
      const why = served ?? `it is served by ${forwarding.servingHost}. Run the command there`;
      warnings.push(`cannot list the snapshots of ${device.name}: ${why}`);
      return [];
    }
    const status = await device.runner.call('snapshot-status', null);
    if (status === null) return [];
    const checkpoints = status.checkpoints.map((entry) =>
      describeCheckpoint(manager, device.name, entry),
    );
    return [{ name: device.name, ...toStoreUsage(status), checkpoints }];
  });
  return { devices: (await Promise.all(found)).flat(), ...(warnings.length > 0 && { warnings }) };
}
