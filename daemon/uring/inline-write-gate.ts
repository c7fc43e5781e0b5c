/*
 * Detects dirty-page throttling from the duration of inline writes. An inline write is a buffered
 * pwritev(2) on the event loop's own thread, and a batch is the inline writes between two
 * `endBatch` calls.
 */

import { elapsedUs, stopwatchUs } from './stopwatch.ts';

/**
 * A batch is slow if it exceeds its allowance of `PER_WRITE_US` per write by this much. A slow
 * batch was either preempted or throttled by the kernel.
 */
const SLOW_BATCH_US = 2000;
/**
 * The time allowed for an unthrottled write, which can be slow if it touches a large page cache
 * folio.
 */
const PER_WRITE_US = 300;
/** Two slow batches within this time are attributed to throttling instead of preemption. */
const REPEAT_WINDOW_US = 100_000;
const PAUSE_US = 50_000;

/**
 * Decides whether buffered writes may be done inline. The kernel blocks writers when too many pages
 * are dirty, which would stall every client of the thread. After detecting this, the gate closes
 * for `PAUSE_US`. Writes then go through the ring, where the kernel's worker threads block instead.
 */
export class InlineWriteGate {
  /** The number of writes in the current batch, or 0 if no batch is open. */
  private batchWrites = 0;
  private batchStartUs = 0;
  private lastSlowUs = -1;
  private pausedAtUs = -1;

  private readonly nowUs: () => number;

  constructor(nowUs: () => number = stopwatchUs) {
    this.nowUs = nowUs;
  }

  /**
   * Returns true if the next write may be done inline, and counts that write in the current batch.
   */
  mayWrite(): boolean {
    if (this.batchWrites > 0) {
      this.batchWrites += 1;
      return true;
    }
    const nowUs = this.nowUs();
    if (this.pausedAtUs >= 0) {
      if (elapsedUs(this.pausedAtUs, nowUs) < PAUSE_US) return false;
      this.pausedAtUs = -1;
    }
    this.batchWrites = 1;
    this.batchStartUs = nowUs;
    return true;
  }

  /**
   * Ends the batch, and closes the gate if this is the second slow batch within `REPEAT_WINDOW_US`.
   * Call this before sleeping, so that the sleep is not counted as write time.
   */
  endBatch(): void {
    if (this.batchWrites === 0) return;
    const limitUs = SLOW_BATCH_US + this.batchWrites * PER_WRITE_US;
    this.batchWrites = 0;
    const nowUs = this.nowUs();
    if (elapsedUs(this.batchStartUs, nowUs) < limitUs) return;
    const isRepeated = this.lastSlowUs >= 0 && elapsedUs(this.lastSlowUs, nowUs) < REPEAT_WINDOW_US;
    if (isRepeated) this.pausedAtUs = nowUs;
    this.lastSlowUs = nowUs;
  }
}
