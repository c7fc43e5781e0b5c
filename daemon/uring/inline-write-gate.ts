import { elapsedUs, stopwatchUs } from './stopwatch.ts';

/** Writes in place that take longer together have waited: for a CPU, or because the kernel throttles. */
const SLOW_BATCH_US = 2000;
/** What a write may cost without waiting: the kernel's walk through a large folio, or splitting one. */
const PER_WRITE_US = 300;
/** When it happens again this soon, it is the kernel. */
const REPEAT_WINDOW_US = 100_000;
const PAUSE_US = 50_000;

/**
 * Whether writes to the page cache may be done in place, in the data plane's own thread. The kernel
 * makes writers wait when too much is dirty; then its helpers wait in our place, for a while.
 */
export class InlineWriteGate {
  /** Writes of this batch. */
  private batchWrites = 0;
  private batchStartUs = 0;
  private lastSlowUs = -1;
  private pausedAtUs = -1;

  private readonly nowUs: () => number;

  constructor(nowUs: () => number = stopwatchUs) {
    this.nowUs = nowUs;
  }

  /** Before a write in place. False: not now. */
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

  /** After a batch of them, before anything that may sleep. */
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
