/*
 * The results of the snapshot commands, and the texts for the snapshot layer's failures.
 * docs/tasks/snapshots.md defines the terms. As in status.ts, the keys are a stable interface.
 */

import type {
  Checkpoint,
  KeptSnapshot,
  SnapshotDropCause,
  SnapshotEvent,
  SnapshotFailure,
  SnapshotIntent,
  UnreadableRanges,
} from '../base/snapshots.ts';
import { errnoName, ERRNO } from '../base/errno.ts';
import { formatBytes, sectorsToBytes } from '../base/units.ts';
import { ControlError, type ErrorCode } from './error.ts';
import { shellQuote } from './shell-quote.ts';

/** A snapshot or a bookmark. */
export interface CheckpointInfo {
  readonly id: string;
  readonly name: string;
  readonly label: string | null;
  readonly kind: Checkpoint['kind'];
  readonly timeMs: number;
  /** The size of the device at that time. */
  readonly sizeBytes: number;
  /** The space of the chunks that were overwritten between this snapshot and the next. */
  readonly usedBytes: number;
  /** True for a snapshot that neither a command nor retention may remove. */
  readonly isHeld: boolean;
  /** Present if a full store may drop the snapshot, and says why dmiod has taken it. */
  readonly droppableAs?: Checkpoint['purpose'];
  /** Set on a bookmark that was a snapshot until dmiod had to drop it, until that is acknowledged. */
  readonly dropCause: SnapshotDropCause | null;
  /** The NBD URI of a snapshot. Null for a bookmark, and on a forwarding host. */
  readonly uri: string | null;
}

export interface StoreUsage {
  readonly chunkBytes: number;
  /** The size of the store, including its metadata. */
  readonly storeBytes: number;
  /** The size up to which a store on leg files grows automatically. */
  readonly limitBytes: number;
  /** The space for old data. */
  readonly capacityBytes: number;
  readonly usedBytes: number;
  /** The amount of old data that has been preserved since the device was started. */
  readonly copiedBytes: number;
  /** An unfinished rollback or transfer, during which clients cannot use the device. */
  readonly pending: SnapshotIntent | null;
}

/** A snapshot that `dmio snapshot mount` has mounted at `path` on the serving host. It is never dropped. */
export interface SnapshotMount {
  readonly snapshot: string;
  readonly path: string;
}

export interface SnapshotSummary extends StoreUsage {
  readonly count: number;
  readonly bookmarks: number;
  /** The time of the newest checkpoint, or null if there is none. */
  readonly newestTimeMs: number | null;
  /** The time of the newest checkpoint that `dmio backup` has created, or null. */
  readonly newestBackupTimeMs: number | null;
  /** The age of the newest snapshot, apart from that of a running backup. Absent if there is none. */
  readonly ageSeconds?: number | undefined;
  /** The names of the snapshots that dmiod had to drop, and whose loss nobody has acknowledged. */
  readonly dropped: readonly string[];
  /** The number of snapshots that dmiod had to drop since the device was started. */
  readonly droppedCount: number;
  /** Oldest snapshot first. Absent if none is mounted. */
  readonly mounts?: readonly SnapshotMount[] | undefined;
  /** With `mounts`, the snapshots after the newest mounted one. */
  readonly afterMounts?: readonly Pick<CheckpointInfo, 'name' | 'isHeld'>[] | undefined;
  /** True while the store is being enlarged automatically, and otherwise absent. */
  readonly isGrowing?: boolean | undefined;
  /** The names of the held snapshots. Absent if there are none. */
  readonly held?: readonly string[] | undefined;
  /** The snapshots that are never dropped, oldest first. Absent if there are none, or below 80% of the capacity. */
  readonly kept?: readonly KeptSnapshot[] | undefined;
  /** With `kept`, the names of the snapshots after `findRollbackTarget`, which a rollback needs space to preserve. */
  readonly afterKept?: readonly string[] | undefined;
}

export interface SnapshotListReport {
  /** The devices that have a store. Checkpoints are listed oldest first. */
  readonly devices: readonly (StoreUsage & {
    readonly name: string;
    readonly checkpoints: readonly CheckpointInfo[];
  })[];
  /** Present if volumes are left out, because their serving hosts have not listed them. */
  readonly warnings?: readonly string[];
}

export interface SnapshotReport {
  readonly name: string;
  readonly snapshot: CheckpointInfo;
}

export interface SnapshotRollbackReport extends SnapshotReport {
  /** What `acceptDataLoss` has skipped. The device keeps its earlier content there. */
  readonly unreadable: UnreadableRanges;
}

export interface SnapshotCreateReport extends SnapshotReport {
  /** True if a scheduled run has created nothing, because the device still equals the earlier `snapshot`. */
  readonly isUnchanged: boolean;
  /** The size of the store if the command had to add one, and otherwise null. */
  readonly addedStoreBytes: number | null;
  /** The names of the snapshots that `keep` has turned into bookmarks. */
  readonly removed: readonly string[];
  readonly warnings: readonly string[];
}

export interface SnapshotRemoveReport {
  readonly name: string;
  readonly snapshot: string;
  readonly id: string;
  /** What the checkpoint was before the command. */
  readonly kind: Checkpoint['kind'];
  readonly isBookmarkKept: boolean;
}

/** The state of a device that a restore or replication has reserved. */
export interface IncomingReport {
  /** The state of the legs, and `DeviceStatus.spareBytes`, which decide whether the store can grow. */
  readonly legs: readonly { readonly leg: string; readonly state: string }[];
  readonly spareBytes?: number;
  /** True while the legs have space that is not zeroed yet. */
  readonly isZeroing: boolean;
  /** The Unix socket on which the transfer can open `NAME@incoming` and the other exports. */
  readonly socket: string;
  readonly sizeBytes: number;
  readonly blockBytes: number;
  /** Null if the device has no store. */
  readonly store: StoreUsage | null;
  /** The snapshots whose space the transfer cannot take. */
  readonly kept: readonly KeptSnapshot[];
  /** Oldest first. */
  readonly checkpoints: readonly CheckpointInfo[];
  /** The IDs of the checkpoints since which the device has not been written. */
  readonly currentIds: readonly string[];
}

export const DEFAULT_STORE_PERCENT = 20;
export const MAX_STORE_PERCENT = 1000;
export const MIN_STORE_BYTES = 4 * 2 ** 20;

/** Returns the size of a store that has `percent` of the device, in whole MiB, but at least 4 MiB. */
export function chooseStoreBytes(sizeBytes: number, percent = DEFAULT_STORE_PERCENT): number {
  return Math.max(MIN_STORE_BYTES, Math.ceil((sizeBytes * percent) / 100 / 2 ** 20) * 2 ** 20);
}

/** Holds the tables of any device, which take at most 133 MiB with the default chunk size, and some slots. */
const BASE_STORE_BYTES = 2 ** 28;

/** Returns the first size of a store that can grow, for a device of `sizeBytes` that holds `dataBytes`. */
export function chooseThinStoreBytes(sizeBytes: number, dataBytes: number): number {
  return Math.min(chooseStoreBytes(sizeBytes), chooseStoreBytes(dataBytes) + BASE_STORE_BYTES);
}

export interface ByteRange {
  readonly offsetBytes: number;
  readonly lengthBytes: number;
}

/** Appends a range to an ascending list, and merges it with the last range if the two touch. */
export function appendRange(ranges: ByteRange[], range: ByteRange): void {
  const last = ranges.at(-1);
  if (last === undefined || last.offsetBytes + last.lengthBytes < range.offsetBytes)
    ranges.push(range);
  else ranges[ranges.length - 1] = { ...last, lengthBytes: last.lengthBytes + range.lengthBytes };
}

/** One page of the ranges that differ between two states of a device. */
export interface SnapshotDiffReport {
  readonly name: string;
  readonly from: string;
  /** Null stands for the live device. */
  readonly to: string | null;
  /** The size of the later state. */
  readonly sizeBytes: number;
  readonly ranges: readonly ByteRange[];
  /** The offset at which the next page starts, or null if this page is the last. */
  readonly nextOffsetBytes: number | null;
}

const MAX_LISTED_KEPT = 8;

/** Returns the space that no drop can free. */
export function sumKeptBytes(kept: readonly KeptSnapshot[]): number {
  return kept.reduce((sum, { usedBytes }) => sum + usedBytes, 0);
}

/** Returns the name of the newest of these snapshots that takes space, and to which a rollback therefore frees some. */
export function findRollbackTarget(kept: readonly KeptSnapshot[]): string | undefined {
  return kept.findLast(({ usedBytes }) => usedBytes > 0)?.name;
}

/** Returns a clause such as "dmiod never drops data@mon (2 GiB)", with the largest snapshots first. */
export function describeKept(device: string, kept: readonly KeptSnapshot[]): string {
  const listed = kept
    .toSorted((a, b) => b.usedBytes - a.usedBytes)
    .slice(0, MAX_LISTED_KEPT)
    .map(({ name, usedBytes }) => `${device}@${name} (${formatBytes(usedBytes)})`);
  const others = kept.length - listed.length;
  return `dmiod never drops ${listed.join(', ')}${others > 0 ? ` and ${others} more` : ''}`;
}

/** Returns a sentence without a period that says what happens when the store is full. */
export function describeFullStore(device: string, kept: readonly KeptSnapshot[] = []): string {
  return kept.length === 0
    ? 'When it is full, dmiod drops the snapshots that it has taken itself'
    : `When it is full, writes will fail, because ${describeKept(device, kept)}`;
}

/**
 * Returns the refusal of a command that would destroy the `held` snapshots of `device`.
 * @param action completes "cannot ..."
 * @param before the commands that must precede the release
 */
export function heldError(
  action: string,
  device: string,
  held: readonly string[],
  before: readonly string[] = [],
): ControlError {
  const refs = held.map((name) => `${device}@${name}`);
  const commands = [...before, ...refs.map((ref) => `dmio snapshot release ${shellQuote(ref)}`)];
  return new ControlError(
    'would-lose-data',
    `cannot ${action}: that would destroy the held ${refs.length === 1 ? 'snapshot' : 'snapshots'} ${refs.join(', ')}. ` +
      `To end the hold, run: ${commands.join(' && ')}`,
    { code: 'snapshot', failure: { code: 'held', checkpoint: held[0] ?? '' } },
  );
}

/** Returns a clause such as "data@mon is mounted at /mnt/old". */
export function describeMounts(device: string, mounts: readonly SnapshotMount[]): string {
  return mounts
    .map(({ snapshot, path }) => `${device}@${snapshot} is mounted at ${path}`)
    .join(' and ');
}

/** An event of the snapshot layer, or of a command that has changed the checkpoints. */
export type SnapshotEventData = { readonly leg: null } & (
  | SnapshotEvent
  | { readonly kind: 'checkpoints-dropped'; readonly cause: 'external-write' }
  | { readonly kind: 'checkpoints-suspect' }
  /** A run of the schedule that takes the snapshots with this label has failed. */
  | { readonly kind: 'snapshot-failed'; readonly label: string; readonly error: string }
  /** dmiod has enlarged the store automatically. */
  | { readonly kind: 'snapshot-store-grown'; readonly storeBytes: number }
  | {
      readonly kind: 'snapshot-created' | 'snapshot-removed' | 'snapshot-rolled-back';
      readonly id: string;
      readonly name: string;
      readonly label: string;
      readonly checkpoint: Checkpoint['kind'];
    }
);

/**
 * Converts a failure of the snapshot layer to the error for a command on `device`.
 * @param action completes "cannot ...", for example "create snapshot data@mon"
 */
export function snapshotError(
  action: string,
  device: string,
  failure: SnapshotFailure,
): ControlError {
  const [code, reason] = explainFailure(failure, shellQuote(device));
  return new ControlError(code, `cannot ${action}: ${reason}`, { code: 'snapshot', failure });
}

export const RANGES_IN_ERROR = 4;

/** Returns a sentence without a period that names the unreadable bytes, in at most `maxRanges` ranges. */
export function describeUnreadable(unreadable: UnreadableRanges, maxRanges = Infinity): string {
  return `${formatBytes(unreadable.totalBytes)} of the snapshot cannot be read (${formatRanges(unreadable, maxRanges)})`;
}

/** Returns a phrase such as "bytes 0-4095, 8192-12287 and others". */
export function formatRanges(
  { ranges, totalBytes }: UnreadableRanges,
  maxRanges = Infinity,
): string {
  const listed = ranges.slice(0, maxRanges);
  const texts = listed.map(
    ({ offsetBytes, lengthBytes }) => `${offsetBytes}-${offsetBytes + lengthBytes - 1}`,
  );
  const isComplete = listed.reduce((sum, { lengthBytes }) => sum + lengthBytes, 0) === totalBytes;
  return `bytes ${texts.join(', ')}${isComplete ? '' : ' and others'}`;
}

function explainFailure(failure: SnapshotFailure, device: string): readonly [ErrorCode, string] {
  const list = `To list the snapshots, run: dmio snapshot ls ${device}`;
  switch (failure.code) {
    case 'invalid-argument':
      return ['bad-argument', `invalid ${failure.argument}: expected ${failure.rule}`];
    case 'not-found':
      return ['no-snapshot', `there is no snapshot named ${failure.checkpoint}. ${list}`];
    case 'is-bookmark':
      return ['no-snapshot', `${failure.checkpoint} is a bookmark, which has no data. ${list}`];
    case 'pinned':
      return ['busy', `an unfinished rollback or transfer needs ${failure.checkpoint}. ${list}`];
    case 'held':
      return [
        'would-lose-data',
        `${failure.checkpoint} is held. To release it, run: dmio snapshot release ${device}@${failure.checkpoint}`,
      ];
    case 'exists':
      return [
        'exists',
        `the snapshot already exists. Choose another name, or first run: dmio snapshot remove ${device}@${failure.checkpoint}`,
      ];
    case 'origin-written':
      return ['would-lose-data', `the device has been written since ${failure.checkpoint}`];
    case 'unreadable':
      return [
        'io',
        `${describeUnreadable(failure, RANGES_IN_ERROR)}. A failed leg may have a good copy, so re-add it first. ` +
          `To restore everything else, run: dmio snapshot rollback ${device}@${failure.checkpoint} --accept-data-loss`,
      ];
    case 'too-many-snapshots':
      return ['no-space', `a device can have ${failure.limit} snapshots. Remove some first`];
    case 'no-space':
      return [
        'no-space',
        `preserving the snapshots takes ${formatBytes(failure.neededBytes)}, but the store has only ` +
          `${formatBytes(failure.freeBytes)} free`,
      ];
    case 'dropped':
      return ['no-space', 'the store filled up meanwhile'];
    case 'intent-pending':
      return ['busy', `a rollback or an incoming transfer has not finished. ${list}`];
    case 'no-transfer':
      return ['busy', 'no incoming transfer is in progress'];
    case 'store-too-small':
    case 'growth-too-small':
    case 'too-many-chunks':
    case 'chunk-size-fixed':
    case 'unsupported-block-size':
      return explainGeometryFailure(failure);
    case 'has-snapshots':
      return ['would-lose-data', `the store cannot shrink while it has snapshots. ${list}`];
    case 'has-checkpoints':
      return ['would-lose-data', `first remove its snapshots and bookmarks. ${list}`];
    case 'unsupported-version':
      return ['unsupported', `the snapshot store has version ${failure.version}. Upgrade dmiod`];
    case 'restart-required':
      return ['io', 'the new size could not be recorded. Check the legs, and then restart dmiod'];
    case 'read-only':
      return ['unsupported', 'the device is read-only'];
    case 'closed':
      return ['busy', 'the device is being stopped'];
    case 'io-error':
      return [
        failure.errno === ERRNO.ENOSPC ? 'no-space' : 'io',
        `I/O failed with ${errnoName(failure.errno)}. To check the legs, run: dmio status ${device}`,
      ];
  }
}

type GeometryFailure = Extract<
  SnapshotFailure,
  {
    code:
      | 'store-too-small'
      | 'growth-too-small'
      | 'too-many-chunks'
      | 'chunk-size-fixed'
      | 'unsupported-block-size';
  }
>;

function explainGeometryFailure(failure: GeometryFailure): readonly [ErrorCode, string] {
  switch (failure.code) {
    case 'store-too-small':
      return ['bad-argument', 'the snapshot space is too small for the metadata and one chunk'];
    case 'growth-too-small':
      return [
        'bad-argument',
        `the device has a snapshot store, so its new size must be at least ${sectorsToBytes(failure.minSectors)} bytes`,
      ];
    case 'too-many-chunks':
      return [
        'unsupported',
        `the chunk size is too small: the limit is ${failure.limit} chunks. Use a larger --chunk-size, ` +
          'which requires that the device has no snapshots',
      ];
    case 'chunk-size-fixed':
      return [
        'unsupported',
        `the chunk size of its store is fixed at ${formatBytes(failure.chunkBytes)} while it has snapshots. ` +
          'Remove them first, or omit --chunk-size',
      ];
    case 'unsupported-block-size':
      return ['unsupported', `snapshots need a block size of at most ${failure.maxBytes} bytes`];
  }
}
