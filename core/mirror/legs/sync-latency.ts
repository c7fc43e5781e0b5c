/*
 * Measures how long a leg of a RAID 1 mirror takes to make data durable, for slow-legs.ts.
 *
 * A moving average would not do for these operations. They can be rare, and their duration depends
 * on how much data is in the leg's cache: after a burst of writes, a healthy disk needs seconds for
 * a flush that takes no time on a tmpfs. An operation therefore counts as *long* only if it exceeds
 * what a healthy hard disk behind a network would need, and a leg is judged by the majority of its
 * latest operations of one kind.
 */

import { getItem, getByte } from '../../base/assert.ts';
import type { SlowOperation } from '../../base/reasons.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import type { InFlightBio } from '../../dm-io/client.ts';

export const SYNC_OPERATIONS = ['fua-write', 'metadata-write', 'flush'] as const;
export const OPERATIONS: readonly SlowOperation[] = ['read', 'write', ...SYNC_OPERATIONS];
export type SyncOperation = Exclude<SlowOperation, 'read' | 'write'>;

/** The time allowed for an operation with an empty cache: a few seeks and a network round trip. */
export const SYNC_ALLOWANCE_MS = 100;
/** The additional time for each cached write, and for each of its sectors (10 MiB/s). */
const ALLOWANCE_PER_WRITE_MS = 5;
export const ALLOWANCE_PER_SECTOR_MS = 100 / 2048;
const WINDOW = 9;
const MAJORITY = 5;

const sortBuffer = new Float64Array(WINDOW);

/** Returns an array whose type says that the elements at `Index`, all below `length`, exist. */
export function createFloats<Index extends number>(
  length: number,
): Float64Array & Record<Index, number> {
  return new Float64Array(length);
}

/** Returns the kind of a flush or of a write with FUA, and null for any other bio. */
export function classifySyncOperation(
  mirror: { readonly sectors: number },
  { request, tag }: InFlightBio,
): SyncOperation | null {
  if (request?.op === REQ_OP.FLUSH) return 'flush';
  if (request?.op !== REQ_OP.WRITE || (request.flags & REQ_FLAG.FUA) === 0) return null;
  const sector = getItem(request.regions, tag).sector;
  return sector >= mirror.sectors ? 'metadata-write' : 'fua-write';
}

/** The latest operations of one kind on one leg. */
class SyncSamples {
  /** The age of the oldest operation in flight if that operation has stalled, and otherwise 0. */
  stalledMs = 0;
  private readonly latenciesMs = new Float64Array(WINDOW);
  private readonly wasLong = new Uint8Array(WINDOW);
  private longCount = 0;
  private count = 0;

  add(latencyMs: number, isLong: boolean): void {
    const index = this.count % WINDOW;
    this.count += 1;
    this.latenciesMs[index] = latencyMs;
    this.longCount += Number(isLong) - getByte(this.wasLong, index);
    this.wasLong[index] = Number(isLong);
  }

  get isEmpty(): boolean {
    return this.count === 0;
  }

  /** True if most of the latest operations were long, or if one has stalled. */
  get isLong(): boolean {
    return this.longCount >= MAJORITY || this.stalledMs > 0;
  }

  /** The median latency, or the age of a stalled operation. 0 if nothing has been measured. */
  get typicalMs(): number {
    const count = Math.min(this.count, WINDOW);
    if (count === 0) return this.stalledMs;
    sortBuffer.set(this.latenciesMs);
    sortBuffer.fill(Infinity, count).sort();
    return Math.max(this.stalledMs, getItem(sortBuffer, count >> 1));
  }
}

/** The flushes, FUA writes and metadata writes of one leg. */
export class SyncLatency {
  readonly samples: Readonly<Record<SyncOperation, SyncSamples>> = {
    'fua-write': new SyncSamples(),
    'metadata-write': new SyncSamples(),
    flush: new SyncSamples(),
  };
  /**
   * The time allowed for the cached writes since the last flush completed, and for those of the
   * interval before, which that flush may have missed. A typed array avoids a heap allocation for
   * each stored value.
   */
  private readonly backlogMs = createFloats<0 | 1>(2);

  /** The time that an operation may take now without counting as long. */
  get allowanceMs(): number {
    return SYNC_ALLOWANCE_MS + this.backlogMs[0] + this.backlogMs[1];
  }

  /** Records a write without FUA, which a later operation may have to write back. */
  addCachedWrite(sectors: number): void {
    this.backlogMs[0] =
      this.backlogMs[0] + ALLOWANCE_PER_WRITE_MS + sectors * ALLOWANCE_PER_SECTOR_MS;
  }

  record(operation: SyncOperation, sectors: number, latencyMs: number): void {
    const isLong = latencyMs > this.allowanceMs + sectors * ALLOWANCE_PER_SECTOR_MS;
    this.samples[operation].add(latencyMs, isLong);
    const { backlogMs } = this;
    if (operation === 'flush') {
      backlogMs[1] = backlogMs[0];
      backlogMs[0] = 0;
      return;
    }
    // A slow write uses up the allowance, which would otherwise last forever without a flush.
    if (latencyMs <= SYNC_ALLOWANCE_MS) return;
    backlogMs[0] = Math.max(0, backlogMs[0] - latencyMs);
    backlogMs[1] = Math.max(0, backlogMs[1] - latencyMs);
  }
}
