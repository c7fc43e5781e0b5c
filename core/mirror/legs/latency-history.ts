/*
 * Compares the current speed of a leg of a RAID 1 mirror with the leg's own past, for slow-warnings.ts.
 *
 * The latency of a healthy disk varies by orders of magnitude with the load, so the comparison gives
 * the leg the benefit of every doubt:
 *
 * - Queue depth: a request is charged only its *service time*, which starts at the leg's previous
 *   response if that is later than the submission. The past is measured by the whole latency.
 * - Request size: requests that are n times as large as usual may take n times as long.
 * - Seeks and caches: no time is too long if a healthy hard disk could need it.
 *
 * For example, a leg has usually written 4 KiB in 10 ms. If 32 such writes at once take 320 ms, their
 * service time is still 10 ms. A write of 64 KiB may take 160 ms.
 */

import type { SlowOperation } from '../../base/reasons.ts';
import {
  ALLOWANCE_PER_SECTOR_MS,
  SYNC_ALLOWANCE_MS,
  type SyncLatency,
  createFloats,
} from './sync-latency.ts';

/** One time is much longer than another if it exceeds the other by this factor. */
export const SLOW_FACTOR = 4;
/** The time allowed for the seek of a read or a plain write. */
const SEEK_ALLOWANCE_MS = 20;
/** Changes below this time say more about the CPU than about the leg. */
const NOISE_MS = 2;
/** The usual values are an average over about this many intervals. */
const MAX_LEARNED_INTERVALS = 360;

/** The indexes of the sums of one interval. The size of a request is expressed as its transfer time. */
const SUM = { COUNT: 0, LATENCY_MS: 1, SERVICE_MS: 2, SIZE_MS: 3, LENGTH: 4 } as const;

interface MeasuredBio {
  readonly sectors: number;
  readonly submittedMs: number;
}

/** The state of the leg just before a bio completes. */
interface LegLoad {
  readonly lastResponseMs: number;
  readonly sync: SyncLatency;
}

/** How a leg performed one kind of operation during one interval. */
export interface Pace {
  /** The average service time. */
  readonly serviceMs: number;
  /** The service time as a multiple of the time that the leg's past predicts, but at least 1. */
  readonly growth: number;
  /** True if the leg was much slower than usual, and slower than a healthy hard disk. */
  readonly isUnusual: boolean;
}

/** The speed of one kind of operation on one leg. */
export class LatencyHistory {
  /** The result of the latest interval that had such an operation. */
  latest: Pace | null = null;
  private readonly isSync: boolean;
  /** A typed array avoids a heap allocation for each stored value. */
  private readonly sums = createFloats<(typeof SUM)[keyof typeof SUM]>(SUM.LENGTH);
  private isStalled = false;
  private learnedIntervals = 0;
  private usualLatencyMs = 0;
  private usualSizeMs = 0;
  private latestEndMs = -Infinity;

  constructor(operation: SlowOperation) {
    this.isSync = operation !== 'read' && operation !== 'write';
  }

  /** The number of bios in the current interval. */
  get count(): number {
    return this.sums[SUM.COUNT];
  }

  /** Adds a completed bio to the current interval. Does not allocate. */
  record(bio: MeasuredBio, latencyMs: number, leg: LegLoad): void {
    const { sums } = this;
    const backlogMs = this.isSync ? leg.sync.allowanceMs - SYNC_ALLOWANCE_MS : 0;
    sums[SUM.COUNT] += 1;
    sums[SUM.LATENCY_MS] += latencyMs;
    sums[SUM.SERVICE_MS] += latencyMs - Math.max(0, leg.lastResponseMs - bio.submittedMs);
    sums[SUM.SIZE_MS] += Math.max(1, bio.sectors) * ALLOWANCE_PER_SECTOR_MS + backlogMs;
  }

  /** Adds a bio that is still in flight on a leg that has not responded during the whole interval. */
  recordStall(bio: MeasuredBio, ageMs: number, leg: LegLoad): void {
    this.isStalled = true;
    this.record(bio, ageMs, leg);
  }

  /** Returns true if the leg may have completed such an operation since `sinceMs`. */
  isMeasuredSince(sinceMs: number): boolean {
    return this.count > 0 || this.latestEndMs >= sinceMs;
  }

  /**
   * Ends the current interval, and returns its result, or null if it had no such operation. An unusual
   * interval does not become part of the past, so a leg that stays slow never counts as normal.
   */
  endInterval(nowMs: number): Pace | null {
    const { sums, isStalled, count } = this;
    if (count === 0) return null;
    const latencyMs = sums[SUM.LATENCY_MS] / count;
    const serviceMs = sums[SUM.SERVICE_MS] / count;
    const sizeMs = sums[SUM.SIZE_MS] / count;
    sums.fill(0);
    this.isStalled = false;
    const allowanceMs = (this.isSync ? SYNC_ALLOWANCE_MS : SEEK_ALLOWANCE_MS) + sizeMs;
    const withoutPastMs = isStalled ? allowanceMs : Infinity;
    const expectedMs =
      this.learnedIntervals === 0
        ? withoutPastMs
        : Math.max(NOISE_MS, this.usualLatencyMs * Math.max(1, sizeMs / this.usualSizeMs));
    const growth = Math.max(1, serviceMs / expectedMs);
    const isUnusual = growth > SLOW_FACTOR && serviceMs > allowanceMs;
    if (!isUnusual && !isStalled) this.learn(latencyMs, sizeMs);
    this.latestEndMs = nowMs;
    this.latest = { serviceMs, growth, isUnusual };
    return this.latest;
  }

  private learn(latencyMs: number, sizeMs: number): void {
    this.learnedIntervals = Math.min(MAX_LEARNED_INTERVALS, this.learnedIntervals + 1);
    this.usualLatencyMs += (latencyMs - this.usualLatencyMs) / this.learnedIntervals;
    this.usualSizeMs += (sizeMs - this.usualSizeMs) / this.learnedIntervals;
  }
}

/** Returns an empty history for each kind of operation. */
export function createLatencyHistories(): Readonly<Record<SlowOperation, LatencyHistory>> {
  return {
    read: new LatencyHistory('read'),
    write: new LatencyHistory('write'),
    'fua-write': new LatencyHistory('fua-write'),
    'metadata-write': new LatencyHistory('metadata-write'),
    flush: new LatencyHistory('flush'),
  };
}
