/*
 * Decides what a transfer has to do, from what the target is known to hold.
 *
 * The target records a checkpoint ID for each of a few ranges, and the source keeps no state about
 * any target. A range whose checkpoint the source knows needs only the blocks that have changed
 * since then. Any other range is compared.
 *
 * An interrupted transfer of snapshot S1 can leave fragments of S1 anywhere in a range that is
 * recorded as holding the earlier checkpoint B. The changes from B to a later snapshot S2 include
 * those fragments, but only if S1 lies between B and S2 in the source's history. That is not so
 * after the source has been assembled from a stale leg that knows B but not S1. The target therefore
 * also records the ID of S1, and everything is compared unless the source knows that ID. B can also
 * come after S1, because restoring B on the source moves B to the end of the history.
 */

import { NH_BYTES } from '../../../core/base/nh.ts';
import type { CheckpointIdentity } from '../../../core/base/snapshots.ts';
import type { ByteRange } from '../../../core/control/snapshots.ts';
import {
  alignRanges,
  coarsen,
  getEnd,
  intersect,
  splitRange,
  subtract,
  toRange,
  unite,
} from './ranges.ts';

/** The alignment of all transferred ranges, and the unit of comparisons and checksums. */
export const BLOCK_BYTES = NH_BYTES;
/** The range that is planned at a time. It bounds the memory use, and fits in one NBD request. */
export const WINDOW_BYTES = 2 ** 30;
/** This many windows share their round trips to a remote source. */
const CONCURRENT_WINDOWS = 8;
const MAX_STATE_RANGES = 32;
/** A longer list of unreadable ranges is coarsened, so that it fits in a manifest. */
export const MAX_UNREADABLE_RANGES = 512;

/** One unchanging state of a device: a snapshot or a backup image. */
export interface TransferSource {
  readonly checkpoint: CheckpointIdentity;
  readonly sizeBytes: number;
  /** The IDs that `listChanges` accepts, oldest first. The last is that of `checkpoint`. */
  readonly history: readonly string[];
  /** Returns the parts of `range` that may have changed since the checkpoint `sinceId`. */
  listChanges(sinceId: string, range: ByteRange): Promise<ByteRange[]>;
  /** Returns the parts of `ranges` that may contain something other than zeros. */
  listData(ranges: readonly ByteRange[]): Promise<ByteRange[]>;
  /** Fills the buffer, and returns the ranges that are corrupt or unreadable. */
  read(buffer: Uint8Array, offsetBytes: number): Promise<readonly ByteRange[]>;
  /** Where the source can be read but does not hold the checkpoint, because it is an incomplete copy. */
  readonly missing?: readonly ByteRange[] | undefined;
}

export interface TargetState {
  /**
   * From the previous entry's end up to `endBytes`, the target holds the checkpoint with this ID.
   * The content is unknown where the ID is null, and beyond the last entry.
   */
  readonly ranges: readonly { readonly endBytes: number; readonly checkpointId: string | null }[];
  /** The checkpoint that an unfinished transfer was copying, or null. */
  readonly copyingId: string | null;
}

/** The destination of a transfer. Calls are concurrent, but their ranges never overlap. */
export interface TransferTarget {
  readonly state: TargetState;
  /**
   * True if zeros must be written even where the target reads as zeros. A mirror that is still zeroing its legs
   * only pretends those zeros, so a file that contains zeros would be wrong on a leg alone.
   */
  readonly needsZeros?: boolean | undefined;
  /** Returns the parts of `ranges` that may contain something other than zeros. */
  listData(ranges: readonly ByteRange[]): Promise<ByteRange[]>;
  /** Fills the buffer, and returns the ranges that do not match the target's own checksums. */
  read(buffer: Uint8Array, offsetBytes: number): Promise<readonly ByteRange[]>;
  write(buffer: Uint8Array, offsetBytes: number): Promise<void>;
  zero(range: ByteRange): Promise<void>;
  /** Makes the completed writes durable, and only then stores `state` durably. */
  saveState(state: TargetState): Promise<void>;
}

export interface PlanOptions {
  /** Also compares the ranges that have not changed according to the tracking data. */
  readonly compare?: boolean | undefined;
  /** Returns where the target itself has changed since the checkpoint that its state names. */
  readonly listTargetChanges?: ((range: ByteRange) => Promise<ByteRange[]>) | undefined;
}

/**
 * One step of a transfer. `compare` and `check` both write only the blocks that differ, but `check`
 * expects to find none.
 */
export interface Step extends ByteRange {
  readonly action: 'copy' | 'zero' | 'compare' | 'check';
}

export const UNKNOWN_STATE: TargetState = { ranges: [], copyingId: null };

/**
 * Returns the state of a target that holds one checkpoint. The content of the `missing` ranges counts
 * as unknown, so that the next transfer reads them even if they have not changed.
 */
export function holdingState(
  checkpointId: string,
  sizeBytes: number,
  missing: readonly ByteRange[] = [],
): TargetState {
  const unknown = coarsen(
    alignRanges(missing, BLOCK_BYTES, [toRange(0, sizeBytes)]),
    MAX_STATE_RANGES / 4,
  );
  const entries = unknown.flatMap((range) => [
    { endBytes: range.offsetBytes, checkpointId },
    { endBytes: getEnd(range), checkpointId: null },
  ]);
  const ranges = [...entries, { endBytes: sizeBytes, checkpointId }].filter(
    ({ endBytes }, index) => endBytes > (entries[index - 1]?.endBytes ?? 0),
  );
  return { ranges, copyingId: null };
}

/**
 * Returns `state` as a transfer from `source` has to record it before the first write. The result
 * covers exactly the size of the source, and names only checkpoints that the source knows.
 */
export function beginState(state: TargetState, source: TransferSource): TargetState {
  const { history, sizeBytes, checkpoint } = source;
  const usable =
    state.copyingId === null ? history : history.slice(0, history.indexOf(state.copyingId) + 1);
  const ranges: TargetState['ranges'][number][] = [];
  const rest = { endBytes: sizeBytes, checkpointId: null };
  for (const { endBytes: end, checkpointId: id } of [...state.ranges, rest]) {
    const endBytes = end >= sizeBytes ? sizeBytes : end - (end % BLOCK_BYTES);
    const checkpointId = id !== null && usable.includes(id) ? id : null;
    if (endBytes <= (ranges.at(-1)?.endBytes ?? 0)) continue;
    if (ranges.at(-1)?.checkpointId === checkpointId) ranges.pop();
    ranges.push({ endBytes, checkpointId });
  }
  // Each interrupted transfer can add one entry. Forgetting the first entries makes space.
  const excess = ranges.length - (MAX_STATE_RANGES - 1);
  const forgotten = { endBytes: ranges[excess]?.endBytes ?? 0, checkpointId: null };
  if (excess > 0) ranges.splice(0, excess + 1, forgotten);
  return { ranges, copyingId: checkpoint.id };
}

/** Returns the result of `beginState` after the transfer has completed [0, doneBytes). */
export function advanceState(state: TargetState, doneBytes: number): TargetState {
  if (doneBytes === 0) return state;
  const rest = state.ranges.filter(({ endBytes }) => endBytes > doneBytes);
  return { ...state, ranges: [{ endBytes: doneBytes, checkpointId: state.copyingId }, ...rest] };
}

/** Yields the steps that make the target equal to the source, in ascending order and in batches. */
export async function* planTransfer(
  source: TransferSource,
  target: Pick<TransferTarget, 'state' | 'needsZeros' | 'listData'>,
  { compare = false, listTargetChanges }: PlanOptions,
): AsyncGenerator<Step[]> {
  const listData = async (side: Pick<TransferSource, 'listData'>, ranges: ByteRange[]) =>
    alignRanges(await side.listData(ranges), BLOCK_BYTES, ranges);

  async function planUnknown(window: ByteRange): Promise<Step[]> {
    const wanted = await listData(source, [window]);
    const present = await listData(target, [window]);
    return [
      ...toSteps('copy', subtract(wanted, present)),
      ...toSteps('zero', subtract(target.needsZeros === true ? [window] : present, wanted)),
      ...toSteps('compare', intersect(wanted, present)),
    ];
  }

  async function planKnown(window: ByteRange, sinceId: string): Promise<Step[]> {
    const own = (await listTargetChanges?.(window)) ?? [];
    const either = unite(await source.listChanges(sinceId, window), own);
    const changed = alignRanges(either, BLOCK_BYTES, [window]);
    const data = await listData(source, changed);
    const steps = [...toSteps('copy', data), ...toSteps('zero', subtract(changed, data))];
    if (!compare) return steps;
    const rest = subtract([window], changed);
    const checked = unite(await listData(source, rest), await listData(target, rest));
    const holes = target.needsZeros === true ? subtract(rest, checked) : [];
    return [...steps, ...toSteps('check', checked), ...toSteps('zero', holes)];
  }

  let start = 0;
  for (const { endBytes, checkpointId } of beginState(target.state, source).ranges) {
    for (const batch of splitRange(toRange(start, endBytes), CONCURRENT_WINDOWS * WINDOW_BYTES)) {
      const plans = [...splitRange(batch, WINDOW_BYTES)].map((window) =>
        checkpointId === null ? planUnknown(window) : planKnown(window, checkpointId),
      );
      for (const steps of await Promise.all(plans))
        yield steps.sort((a, b) => a.offsetBytes - b.offsetBytes);
    }
    start = endBytes;
  }
}

function toSteps(action: Step['action'], ranges: readonly ByteRange[]): Step[] {
  return ranges.map((range) => ({ ...range, action }));
}
