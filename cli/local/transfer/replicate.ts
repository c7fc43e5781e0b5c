/*
 * Updates a device from a snapshot of another dmiod.
 *
 * The two devices have no roles. They are related only through checkpoints with the same ID, and the
 * base of a transfer is the newest such checkpoint. The transfer copies every range that either side
 * has changed since the base. A routine update and a failback thus differ only in whether the target
 * has changes of its own, which are never overwritten without `force`.
 *
 * The source is not trusted, because a replica is what people restore from after an attack. It can
 * add a snapshot, but can never supply the content of a snapshot that the device already has.
 *
 * If `acceptDataLoss` has skipped unreadable ranges, the result is not the source's snapshot, and gets an ID
 * and a label of its own. It is therefore never a base, so the next run reads those ranges again,
 * and its retention never removes a complete snapshot. The ranges are probably still unreadable then, so
 * that run reads all it needs before it writes. Otherwise its failure would leave the device closed.
 */

import { randomUUID } from 'node:crypto';
import { fallBackOn } from '../../../core/base/expected-errors.ts';
import { pickRetention, type RetentionPolicy } from '../../../core/base/retention.ts';
import type { CheckpointIdentity } from '../../../core/base/snapshots.ts';
import { formatBytes, pluralize } from '../../../core/base/units.ts';
import { ControlError, isControlError } from '../../../core/control/error.ts';
import { splitSnapshotName } from '../../../core/control/name.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import type { ByteRange, CheckpointInfo } from '../../../core/control/snapshots.ts';
import {
  DISCARDED_LABELS,
  INCOMPLETE_LABEL,
  REPLICA_LABEL,
  type ReplicationReport,
} from '../../../core/control/transfers.ts';
import type { NbdSource } from './nbd-source.ts';
import { ChunkSet, measurePreserved, selectAllocated, toDryRun } from './overwritten.ts';
import {
  holdingState,
  planTransfer,
  UNKNOWN_STATE,
  type TargetState,
  type TransferSource,
  type TransferTarget,
} from './plan.ts';
import {
  extendWithZeros,
  Receiver,
  toReadable,
  type Control,
  type SavedProgress,
} from './receiver.ts';
import {
  toUnreadable,
  transfer,
  UnreadableError,
  type TransferOptions,
  type TransferResult,
} from './transfer.ts';

/** A smaller correction of a snapshot's time is not reported. */
const CLOCK_TOLERANCE_MS = 60_000;
/** The ID of an incomplete snapshot shares this many characters with the ID on the source. */
const SHARED_ID_LENGTH = 18;

interface ReplicateOptions
  extends Pick<TransferOptions, 'compare' | 'bytesPerSecond' | 'onProgress'>, RetentionPolicy {
  readonly name: string;
  /** Overwrites content that did not come from the source, after taking a snapshot of it. */
  readonly force: boolean;
  /** Skips what the source cannot read. */
  readonly acceptDataLoss: boolean;
  /** True if the device has just been created, so that its content is of no value. */
  readonly isNew: boolean;
  /** Called once the device is known to be a replica of this source, or is about to become one. */
  onAccepted(): Promise<void>;
}

type Report = Omit<ReplicationReport, 'created' | 'durationMs'>;
type Outcome = Omit<Report, 'newerBytes' | 'sourceWriters'>;

interface Start extends SavedProgress {
  /** `foreign` content is not known to the source, and `replicated` content has come from there. */
  readonly content: 'worthless' | 'replicated' | 'foreign';
  /** True if the device holds the result of a run that has skipped unreadable ranges. */
  readonly isIncomplete?: boolean;
}

/**
 * Makes the device hold the source's snapshot, and adds that snapshot to the device.
 * @throws ControlError with code `would-lose-data`, `no-space` or `busy` if the run is refused; with
 *   code `bad-argument` if the source is the device itself
 */
export async function replicate(
  control: Control,
  snapshot: NbdSource,
  options: ReplicateOptions,
): Promise<Report> {
  const receive = async (receiver: Receiver): Promise<Outcome> => {
    checkNotSameDevice(snapshot, receiver);
    receiver.checkBlockSize(snapshot.settings);
    const own = receiver.find(snapshot.checkpoint.id);
    if (own?.kind !== 'snapshot') return receiveSnapshot(receiver, snapshot, undefined, options);
    const counts =
      options.compare === true && (await compareWith(own, receiver, snapshot, options));
    const received = await receiveSnapshot(receiver, snapshot, own, { ...options, compare: false });
    return { ...received, ...counts };
  };
  const outcome = await Receiver.run(control, options.name, (receiver) =>
    receive(receiver).catch((error: unknown) => {
      if (!(error instanceof UnreadableError)) throw error;
      throw new ControlError(
        'io',
        `cannot replicate ${snapshot.exportName} to ${options.name}: ${error.message}. A failed leg of the source ` +
          'may have a good copy, so re-add it first. To receive everything else, use --accept-data-loss',
      );
    }),
  );
  // The writers are counted first, so that one that writes and leaves meanwhile shows in `newerBytes`.
  const sourceWriters = await snapshot.countWriters().catch(fallBackOn(isControlError, null));
  // The source cannot tell if the device holds a later snapshot, which the source has removed.
  const isSame = !outcome.upToDate || outcome.snapshot.id === snapshot.checkpoint.id;
  const newerBytes = isSame
    ? await snapshot.countNewerBytes().catch(fallBackOn(isControlError, null))
    : null;
  const warnings = [
    ...outcome.warnings,
    ...warnIfNewer(outcome, newerBytes),
    ...warnIfWritable(outcome, sourceWriters),
  ];
  return { ...outcome, newerBytes, sourceWriters, warnings };
}

/**
 * Returns the names of the snapshots that a successful `replicate` would remove now, and changes nothing.
 * @throws ControlError if the source does not fit the device
 */
export function previewReplication(
  control: Control,
  snapshot: NbdSource,
  options: Pick<ReplicateOptions, 'name' | 'force' | 'compare' | keyof RetentionPolicy>,
): Promise<readonly string[]> {
  return Receiver.run(control, options.name, async (receiver) => {
    checkNotSameDevice(snapshot, receiver);
    receiver.checkBlockSize(snapshot.settings);
    if (findCurrentCopy(snapshot, receiver, options) !== undefined) return [];
    const start = await chooseStart(snapshot, receiver, { ...options, isNew: false });
    // Receiving a snapshot again adds none, so none expires.
    if (receiver.find(snapshot.checkpoint.id)?.kind === 'snapshot') return [];
    return receiver.preview({
      preserveAs: choosePreservedLabel(start),
      label: REPLICA_LABEL,
      timeMs: chooseTime(snapshot, receiver, options),
      ...pickRetention(options),
    });
  });
}

/** Returns the label for a snapshot of the device's present content, or null if it needs none. */
function choosePreservedLabel({ content }: Start): string | null {
  if (content === 'worthless') return null;
  return content === 'replicated' ? REPLICA_LABEL : DISCARDED_LABELS.REPLICATE;
}

/** @param own the device's snapshot with the ID of the source's snapshot, if there is one */
async function receiveSnapshot(
  receiver: Receiver,
  snapshot: NbdSource,
  own: CheckpointInfo | undefined,
  options: ReplicateOptions,
): Promise<Outcome> {
  const current = findCurrentCopy(snapshot, receiver, options);
  if (current !== undefined) {
    await options.onAccepted();
    return toOutcome(snapshot, receiver, current);
  }
  const resumed = receiver.savedProgress !== null;
  const start = await chooseStart(snapshot, receiver, options);
  await options.onAccepted();
  const { damagedBytes: _, ...counts } =
    own === undefined
      ? await copyFromSource(receiver, snapshot, start, options)
      : await copyFromOwn(receiver, own, start, options);
  const timeMs = chooseTime(snapshot, receiver, options);
  const complete = { ...snapshot.checkpoint, timeMs, label: REPLICA_LABEL };
  const checkpoint = counts.unreadable.totalBytes === 0 ? complete : toIncomplete(complete);
  const report = await receiver.commit(checkpoint, checkpoint.label, 'snapshot', options);
  const { pinned } = receiver;
  const isOverwritten = start.content === 'foreign' || pinned?.label === DISCARDED_LABELS.REPLICATE;
  return {
    ...toOutcome(snapshot, receiver, report.snapshot),
    ...counts,
    upToDate: false,
    incremental: start.ranges.some(({ checkpointId: id }) => snapshot.history.includes(id ?? '')),
    resumed,
    previous: isOverwritten ? (pinned?.name ?? null) : null,
    removed: report.removed,
    warnings: [...receiver.warnIfLarger(snapshot), ...warnIfRedated(snapshot, report.snapshot)],
  };
}

/** The ID is partly random, so that a repeated run cannot replace the snapshot. */
function toIncomplete({ id, name, timeMs }: CheckpointIdentity): CheckpointIdentity {
  return {
    id: id.slice(0, SHARED_ID_LENGTH) + randomUUID().slice(SHARED_ID_LENGTH),
    name: `${name.slice(0, 50)}.${INCOMPLETE_LABEL}`,
    label: INCOMPLETE_LABEL,
    timeMs,
  };
}

function holdsIncompleteCopy({ history }: NbdSource, { device }: Receiver): boolean {
  return device.checkpoints.some(
    ({ id, label }) =>
      label === INCOMPLETE_LABEL &&
      device.currentIds.includes(id) &&
      history.some((sourceId) => sourceId.startsWith(id.slice(0, SHARED_ID_LENGTH))),
  );
}

async function copyFromSource(
  receiver: Receiver,
  snapshot: NbdSource,
  start: Start,
  options: ReplicateOptions,
): Promise<TransferResult> {
  const { baseId } = start;
  const listTargetChanges = async (range: ByteRange): Promise<ByteRange[]> => {
    // An earlier run has already overwritten the device's own changes in the other ranges.
    const holdsBase = start.ranges.find(({ endBytes }) => endBytes > range.offsetBytes);
    if (baseId === null || holdsBase?.checkpointId !== baseId) return [];
    return receiver.listOwnChanges(baseId, receiver.pinned?.id, range);
  };
  return copy(receiver, snapshot, start, { ...options, listTargetChanges });
}

function copyFromOwn(
  receiver: Receiver,
  { id, name, timeMs, sizeBytes }: CheckpointInfo,
  { content }: Start,
  options: ReplicateOptions,
): Promise<TransferResult> {
  return receiver.readSnapshot(id, (client) => {
    const source: TransferSource = {
      checkpoint: { id, name, timeMs, label: '' },
      sizeBytes,
      history: [id],
      listChanges: () => Promise.resolve([]),
      listData: (ranges) => client.listData(ranges),
      read: (buffer, offsetBytes) => client.read(buffer, offsetBytes).then(() => []),
    };
    const listTargetChanges = (range: ByteRange) => receiver.listOwnChanges(id, undefined, range);
    const start = { ...holdingState(id, sizeBytes), baseId: null, content };
    // A later run cannot reconstruct these changes, so the saved progress must not rely on them.
    const unknown = { ranges: [], copyingId: id, baseId: null };
    return copy(receiver, source, start, { ...options, listTargetChanges }, () => unknown);
  });
}

async function copy(
  receiver: Receiver,
  snapshot: TransferSource,
  start: Start,
  options: ReplicateOptions & TransferOptions,
  toSaved = (state: TargetState): SavedProgress => ({ ...state, baseId: start.baseId }),
): Promise<TransferResult> {
  const hadSnapshots = receiver.device.checkpoints.some(({ kind }) => kind === 'snapshot');
  const mustReadFirst = start.isIncomplete === true && !options.acceptDataLoss;
  const source = await receiver.begin(snapshot, choosePreservedLabel(start));
  const target = await receiver.openTarget(start, toSaved);
  if (mustReadFirst) {
    const dryRun = { ...toDryRun(source, target, () => undefined), state: target.state };
    await transfer(source, dryRun, options);
  }
  const skipping = { ...options, skipsUnreadable: options.acceptDataLoss };
  const neededBytes = await measureOverwritten(source, target, receiver, skipping);
  await makeSpace(receiver, neededBytes, options.force && !hadSnapshots);
  return transfer(source, target, { ...skipping, skipsEqual: receiver.pinned !== undefined });
}

function compareWith(
  own: CheckpointInfo,
  receiver: Receiver,
  snapshot: NbdSource,
  options: ReplicateOptions,
) {
  return receiver.readSnapshot(own.id, async (client) => {
    const source = extendWithZeros(snapshot, own.sizeBytes);
    const dryRun = toDryRun(source, toReadable(client), () => undefined);
    const result = await transfer(source, dryRun, {
      ...options,
      skipsUnreadable: options.acceptDataLoss,
    });
    const { readBytes, comparedBytes, mismatchedBytes, unreadable } = result;
    return { readBytes, comparedBytes, mismatchedBytes, unreadable };
  });
}

/**
 * Returns the time for a received snapshot, which lies between that of the earlier ones and now.
 * Retention and the lag alert depend on this time, so the source must not choose it freely.
 */
function chooseTime(
  source: NbdSource,
  { device }: Receiver,
  { force }: Pick<ReplicateOptions, 'force'>,
): number {
  const nowMs = Date.now();
  const claimedMs = source.checkpoint.timeMs;
  const earlier = device.checkpoints
    .filter(({ label, timeMs }) => !force && label === REPLICA_LABEL && timeMs <= nowMs)
    .map(({ timeMs }) => timeMs);
  const newestMs = Math.max(0, ...earlier);
  if (claimedMs >= newestMs) return Math.min(nowMs, claimedMs);
  // With `newestMs`, all snapshots of a source whose clock was set back would fall into one period of
  // retention. The start of the run precedes the source's next snapshot, so a correct time is accepted.
  return Math.min(nowMs, Math.max(newestMs, source.openedMs));
}

function warnIfRedated(
  { exportName, checkpoint }: NbdSource,
  { timeMs }: CheckpointInfo,
): string[] {
  if (Math.abs(checkpoint.timeMs - timeMs) <= CLOCK_TOLERANCE_MS) return [];
  const [claimed, used] = [checkpoint.timeMs, timeMs].map((ms) => new Date(ms).toISOString());
  return [
    `the source dates ${exportName} ${claimed}, but its copy is dated ${used}. Check the clocks of both hosts`,
  ];
}

function warnIfNewer({ name, snapshot }: Outcome, newerBytes: number | null): string[] {
  if (newerBytes === 0) return [];
  const amount = newerBytes === null ? 'any data' : `the ${formatBytes(newerBytes)}`;
  return [
    `${name} lacks ${amount} written on the source since snapshot ${snapshot.name}. Before a switchover, ` +
      'stop the clients, take another snapshot on the source, and replicate again',
  ];
}

function warnIfWritable({ name, source }: Outcome, count: number | null): string[] {
  if (count === 0) return [];
  const writers =
    count === null ? 'may still have writers' : `still has ${pluralize(count, 'writer')}`;
  return [
    `the source ${writers}, whose next write ${name} will lack. Before a switchover, stop all writers. ` +
      `To list them, run on the source: dmio clients ${shellQuote(splitSnapshotName(source).device)}`,
  ];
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

function findCurrentCopy(
  source: NbdSource,
  { device }: Receiver,
  { compare, force }: Pick<ReplicateOptions, 'compare' | 'force'>,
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
  { force, isNew }: Pick<ReplicateOptions, 'force' | 'isNew'>,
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
    // An unfinished first run has nothing to lose, because any earlier content remains pinned.
    const isFirstRun =
      saved.copyingId !== null &&
      saved.baseId === null &&
      !device.checkpoints.some(({ label }) => label === REPLICA_LABEL);
    const reason = `${name} holds an unfinished restore, or an unfinished transfer of snapshots that the source does not know`;
    const content = check(isRelated || isFirstRun, reason);
    // Without the base, the device's own changes since then are unknown.
    const isUsable = saved.baseId === null || receiver.find(saved.baseId) !== undefined;
    return { ...(isUsable ? saved : { ...UNKNOWN_STATE, baseId: null }), content };
  }
  const base = device.checkpoints.findLast(({ id }) => source.history.includes(id));
  const isIncomplete = holdsIncompleteCopy(source, receiver);
  if (base === undefined) {
    const start = { ...UNKNOWN_STATE, baseId: null };
    if (isIncomplete) return { ...start, content: 'replicated', isIncomplete };
    if (isNew || (await receiver.isBlank())) return { ...start, content: 'worthless' };
    const reason =
      `${name} is not empty and has no earlier snapshot or bookmark in common with the source, ` +
      'so it may be the replica of another device, unless the shared ones have been deleted';
    return { ...start, content: check(false, reason) };
  }
  const reason = explainDivergence(source, receiver, base);
  const content = check(isIncomplete || device.currentIds.includes(base.id), reason);
  return { ...holdingState(base.id, base.sizeBytes), baseId: base.id, content, isIncomplete };
}

function explainDivergence(
  source: NbdSource,
  { name, device }: Receiver,
  base: CheckpointInfo,
): string {
  const held = device.checkpoints.findLast(
    ({ id, label }) => label === REPLICA_LABEL && device.currentIds.includes(id),
  );
  if (held === undefined) {
    return (
      `${name} has changed since ${base.name}, the last state that it shares with this snapshot. ` +
      `Either ${name} has been written, or a later snapshot of it was deleted together with its bookmark`
    );
  }
  if (source.checkpointIds.includes(held.id))
    return `${name} holds ${held.name}, which is newer than this snapshot`;
  return (
    `the source no longer knows ${held.name}, which ${name} holds unchanged. Either that snapshot was deleted there ` +
    'together with its bookmark, or the source has lost its latest writes, of which this may be the only copy'
  );
}

/**
 * Returns the space that the pinned snapshot needs for the chunks that the transfer overwrites, or
 * an upper bound if that fits in the store. Ranges that the source cannot list changes for are not
 * included, and a resumed transfer is not measured again.
 */
async function measureOverwritten(
  source: TransferSource,
  target: TransferTarget,
  { pinned, store, reclaimableBytes, savedProgress }: Receiver,
  { listTargetChanges, skipsUnreadable, bytesPerSecond, onProgress }: TransferOptions,
): Promise<number> {
  if (pinned === undefined || savedProgress !== null) return 0;
  const changed = new ChunkSet(store.chunkBytes, source.sizeBytes);
  for await (const steps of planTransfer(source, target, { listTargetChanges }))
    for (const step of steps) if (step.action !== 'compare') changed.add(step);
  const { allocated, allocatedBytes } = await selectAllocated(changed, target, pinned.sizeBytes);
  if (allocatedBytes <= store.capacityBytes) return allocatedBytes;
  // After a crash, the source reports far more than has changed, so look at the data.
  const differing = new ChunkSet(store.chunkBytes, source.sizeBytes);
  await transfer(
    source,
    toDryRun(source, target, (range) => differing.add(range)),
    {
      listTargetChanges: (range) => Promise.resolve(allocated.list(range)),
      skipsEqual: true,
      skipsUnreadable,
      bytesPerSecond,
      onProgress,
    },
  );
  return measurePreserved(differing, target, pinned.sizeBytes, reclaimableBytes);
}

/**
 * Enlarges the store for a transfer that would not fit, or else refuses the transfer. As for any
 * writer, a full store drops the older snapshots that are under a retention policy.
 */
async function makeSpace(receiver: Receiver, neededBytes: number, mayDrop: boolean): Promise<void> {
  if (neededBytes <= receiver.reclaimableBytes) return;
  await receiver.growStore(neededBytes, receiver.store.capacityBytes - receiver.store.usedBytes);
  await receiver.growStore(neededBytes, receiver.reclaimableBytes);
  const { name, reclaimableBytes } = receiver;
  if (neededBytes <= reclaimableBytes) return;
  if (mayDrop) return receiver.dropSnapshots();
  const alternative =
    receiver.describeKept() ??
    `To do without an earlier state, remove all snapshots of ${shellQuote(name)} and use --force`;
  throw receiver.noSpaceError(`update ${name}`, neededBytes, reclaimableBytes, alternative);
}

function toOutcome(source: NbdSource, receiver: Receiver, held: CheckpointInfo): Outcome {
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
    unreadable: toUnreadable([]),
    removed: [],
    warnings: [],
  };
}
