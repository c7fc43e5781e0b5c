/*
 * Measures recent client latency, so that resync and scrub can slow down when they affect client
 * I/O.
 */

import { REQ_OP } from '../block/op.ts';
import { BUCKETS, computeQuantile } from './histogram.ts';
import type { IoStats } from './io-stats.ts';

/**
 * The read and write latencies recorded since the last `restart`. The window subtracts a saved
 * baseline from the cumulative counters, so it adds no work to the I/O path.
 */
export class StatsWindow {
  private readonly stats: IoStats;
  private readonly baseline = new Float64Array(BUCKETS);
  private readonly delta = new Float64Array(BUCKETS);
  private baselineTotal = 0;

  constructor(stats: IoStats) {
    this.stats = stats;
    this.restart();
  }

  /** The number of reads and writes that have completed in the window. */
  get requests(): number {
    return this.total() - this.baselineTotal;
  }

  /**
   * Returns the latency quantile `ratio` (0 to 1) of the window, in microseconds. Returns 0 if the
   * window is empty.
   */
  quantileUs(ratio: number): number {
    this.sumBuckets(this.delta);
    for (let i = 0; i < BUCKETS; i += 1) this.delta[i]! -= this.baseline[i]!;
    return computeQuantile(this.delta, this.requests, ratio);
  }

  /** Starts a new, empty window by saving the current counters as the baseline. */
  restart(): void {
    this.sumBuckets(this.baseline);
    this.baselineTotal = this.total();
  }

  /** Returns the cumulative number of reads and writes, including those before the window. */
  private total(): number {
    const { ops } = this.stats;
    return ops[REQ_OP.READ]!.latency.total + ops[REQ_OP.WRITE]!.latency.total;
  }

  /**
   * Stores the combined read and write histogram in `sums`. Flushes are excluded, because their
   * latency depends on the amount of dirty data.
   */
  private sumBuckets(sums: Float64Array): void {
    const reads = this.stats.ops[REQ_OP.READ]!.latency.counts;
    const writes = this.stats.ops[REQ_OP.WRITE]!.latency.counts;
    for (let i = 0; i < BUCKETS; i += 1) sums[i] = reads[i]! + writes[i]!;
  }
}
