/*
 * Updates a device from a snapshot of another dmiod.
 *
 * The two devices have no roles. They are related only through checkpoints with the same ID, and the
 * base of a transfer is the newest such checkpoint. The transfer copies every range that either side
 * has changed since the base. A routine update and a failback thus differ only in whether the target
 * has changes of its own, which are never overwritten without `force`.
 */

import { ControlError } from '../../core/control/error.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import type { ByteRange, CheckpointInfo } from '../../core/control/snapshots.ts';
import { REPLICA_LABEL, type ReplicationReport } from '../../core/control/transfers.ts';
import type { NbdSource } from './nbd-source.ts';
import {
  holdingState,
  planTransfer,
  UNKNOWN_STATE,
  type PlanOptions,
  type TransferSource,
  type TransferTarget,
} from './plan.ts';
import { alignRanges, countBytes, intersect, toRange } from './ranges.ts';
import { Receiver, type Control, type SavedProgress } from './receiver.ts';
import { transfer, type TransferOptions } from './transfer.ts';

/** The label of a snapshot that preserves what `force` overwrites. */
const OVERWRITTEN_LABEL = 'before-replicate';

interface ReplicateOptions extends Omit<TransferOptions, 'listTargetChanges'> {
  /** The device to update. */
  readonly name: string;
  /** Overwrites content that did not come from the source, after taking a snapshot of it. */
  readonly force: boolean;
  /** True if the device has just been created, so that its content is of no value. */
  readonly isNew: boolean;
  /** The number of received snapshots to keep. */
  readonly keep?: number | undefined;
  /** Called once the device is known to be a replica of this source, or is about to become one. */
  onAccepted(): Promise<void>;
}

type Report = Omit<ReplicationReport, 'created' | 'durationMs'>;

/** How a transfer begins. */
interface Start extends SavedProgress {
  /** `foreign` content is not known to the source, and `replicated` content has come from there. */
  readonly content: 'worthless' | 'replicated' | 'foreign';
}

/**
 * Makes the device hold the source's snapshot, and adds that snapshot to the device.
 * @throws ControlError with code `would-lose-data`, `no-space` or `busy` if the run is refused; with
 *   code `bad-argument` if the source is the device itself
 */
export function replicate(
  control: Control,
  snapshot: NbdSource,
  options: ReplicateOptions,
): Promise<Report> {
  return Receiver.run(control, options.name, (receiver) =>
    receiveSnapshot(receiver, snapshot, options),
  );
}

async function receiveSnapshot(
  receiver: Receiver,
  snapshot: NbdSource,
  options: ReplicateOptions,
): Promise<Report> {
  checkNotSameDevice(snapshot, receiver);
  const current = findCurrentCopy(snapshot, receiver, options);
  if (current !== undefined) {
    await options.onAccepted();
    return toReport(snapshot, receiver, current);
  }
  const resumed = receiver.savedProgress !== null;
  const start = await chooseStart(snapshot, receiver, options);
  await options.onAccepted();
  const hadSnapshots = receiver.device.checkpoints.some(({ kind }) => kind === 'snapshot');
  const label = start.content === 'replicated' ? REPLICA_LABEL : OVERWRITTEN_LABEL;
  const source = await receiver.begin(snapshot, start.content === 'worthless' ? null : label);
  const { baseId } = start;
  const target = await receiver.openTarget(start, (state) => ({ ...state, baseId }));
  const listTargetChanges = async (range: ByteRange): Promise<ByteRange[]> => {
    // An earlier run has already overwritten the device's own changes in the other ranges.
    const holdsBase = start.ranges.find(({ endBytes }) => endBytes > range.offsetBytes);
    if (baseId === null || holdsBase?.checkpointId !== baseId) return [];
    return receiver.listOwnChanges(baseId, range);
  };
  const neededBytes = await measureOverwritten(source, target, receiver, { listTargetChanges });
  await makeSpace(receiver, neededBytes, options.force && !hadSnapshots);
  const result = await transfer(source, target, { ...options, listTargetChanges });
  const retention = { label: REPLICA_LABEL, kind: 'snapshot', keep: options.keep } as const;
  const { snapshot: received, removed } = await receiver.commit(snapshot.checkpoint, retention);
  const { pinned } = receiver;
  const isOverwritten = start.content === 'foreign' || pinned?.label === OVERWRITTEN_LABEL;
  const { damagedBytes: _, ...counts } = result;
  return {
    ...toReport(snapshot, receiver, received),
    ...counts,
    upToDate: false,
    incremental: start.ranges.some(({ checkpointId: id }) => source.history.includes(id ?? '')),
    resumed,
    previous: isOverwritten ? (pinned?.name ?? null) : null,
    removed,
    warnings: receiver.warnIfLarger(snapshot),
  };
}

/** Compares addresses, because a real replica can have the same name and the same checkpoints. */
function checkNotSameDevice(source: NbdSource, receiver: Receiver): void {
  if (!source.isSameDevice(receiver.find(source.checkpoint.id)?.uri ?? '')) return;
  throw new ControlError(
    'bad-argument',
    `cannot replicate ${source.exportName} to ${receiver.name}: the source is the device itself. ` +
      'Name another device as the replica, or run the command on the host of the replica',
  );
}

/** Returns the checkpoint that the device holds, if that leaves nothing to do. */
function findCurrentCopy(
  source: NbdSource,
  { device }: Receiver,
  { compare, force }: ReplicateOptions,
): CheckpointInfo | undefined {
  if (compare === true || (device.store?.pending ?? null) !== null) return undefined;
  const held = device.checkpoints.filter(({ id }) => device.currentIds.includes(id));
  // The source's newest snapshot can be older than the replica, if a later one has been removed.
  const isAcceptable = ({ id }: CheckpointInfo): boolean =>
    id === source.checkpoint.id ||
    (source.isNewest &&
      !force &&
      source.checkpointIds.includes(id) &&
      !source.history.includes(id));
  return held.findLast(isAcceptable);
}

/** Finds out what the device holds, and refuses to overwrite foreign content without `force`. */
async function chooseStart(
  source: NbdSource,
  receiver: Receiver,
  { force, isNew }: ReplicateOptions,
): Promise<Start> {
  const { name, device, savedProgress: saved } = receiver;
  const check = (isReplicated: boolean, reason: string): Start['content'] => {
    if (isReplicated || force) return isReplicated ? 'replicated' : 'foreign';
    throw new ControlError(
      'would-lose-data',
      `cannot replicate ${source.exportName} to ${name}: ${reason}. To overwrite ${name} anyway, use --force`,
    );
  };
  if (saved !== null) {
    const ids = [saved.copyingId, saved.baseId];
    const isRelated = source.checkpointIds.some((id) => ids.includes(id));
    const content = check(isRelated, `${name} holds an unfinished transfer from another source`);
    // Without the base, the device's own changes since then are unknown.
    const isUsable = saved.baseId === null || receiver.find(saved.baseId) !== undefined;
    return { ...(isUsable ? saved : { ...UNKNOWN_STATE, baseId: null }), content };
  }
  const base = device.checkpoints.findLast(({ id }) => source.history.includes(id));
  if (base === undefined) {
    const start = { ...UNKNOWN_STATE, baseId: null };
    if (isNew || (await receiver.isBlank())) return { ...start, content: 'worthless' };
    const reason =
      `${name} is not empty and has no earlier snapshot or bookmark in common with the source, ` +
      'so it may be the replica of another device';
    return { ...start, content: check(false, reason) };
  }
  const reason = `${name} has changed since ${base.name}, the last state that it shares with this snapshot`;
  const content = check(device.currentIds.includes(base.id), reason);
  return { ...holdingState(base.id, base.sizeBytes), baseId: base.id, content };
}

/**
 * Returns the space that the pinned snapshot needs for the chunks that the transfer overwrites.
 * Ranges that have to be compared first are not included. Reads no data.
 */
async function measureOverwritten(
  source: TransferSource,
  target: TransferTarget,
  { pinned, store }: Receiver,
  options: PlanOptions,
): Promise<number> {
  if (pinned === undefined) return 0;
  const preserved = [toRange(0, pinned.sizeBytes)];
  let bytes = 0;
  for await (const steps of planTransfer(source, target, options)) {
    const overwritten = steps.filter(({ action }) => action === 'copy' || action === 'zero');
    bytes += countBytes(
      alignRanges(intersect(overwritten, preserved), store.chunkBytes, preserved),
    );
  }
  return bytes;
}

/**
 * Refuses a transfer that would not fit in the store. As for any writer, the store drops older
 * snapshots when it is full, because a replica would otherwise stop being updated.
 */
async function makeSpace(receiver: Receiver, neededBytes: number, mayDrop: boolean): Promise<void> {
  const { name, store } = receiver;
  if (neededBytes <= store.capacityBytes) return;
  if (mayDrop) return receiver.dropSnapshots();
  const alternative = `To do without an earlier state, remove all snapshots of ${shellQuote(name)} and use --force`;
  throw receiver.noSpaceError(`update ${name}`, neededBytes, store.capacityBytes, alternative);
}

/** Returns the report of a run that had nothing to do. */
function toReport(source: NbdSource, receiver: Receiver, held: CheckpointInfo): Report {
  return {
    name: receiver.name,
    source: source.exportName,
    snapshot: { id: held.id, name: held.name, timeMs: held.timeMs },
    sizeBytes: receiver.device.sizeBytes,
    upToDate: true,
    incremental: true,
    resumed: false,
    previous: null,
    readBytes: 0,
    writtenBytes: 0,
    zeroedBytes: 0,
    comparedBytes: 0,
    mismatchedBytes: 0,
    removed: [],
    warnings: [],
  };
}
