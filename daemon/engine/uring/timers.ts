/*
 * The clock and timers of an io_uring I/O thread. The thread cannot use Node's timers, because it
 * runs its own event loop (event-loop.ts) and never returns to Node's.
 */

import type { Clock, Timer } from '../../../core/base/ports.ts';
import { readMonotonicMs } from './stopwatch.ts';

interface TimerEntry {
  readonly dueMs: number;
  readonly fire: () => void;
}

/**
 * A cached clock with a sorted list of timers. Timers are coarse, and are used only outside
 * the I/O path. The event loop checks them whenever it wakes.
 *
 * `nowMs` returns the time of the last `tick`, on the scale of performance.now(). Caching saves
 * many clock reads, because the start and end of each request are timed, and so are those of its
 * I/O on each copy of a mirror. The loop ticks twice per iteration: after returning from the
 * kernel, and before running the callbacks of completed I/O. The cached time is therefore refreshed
 * between the start and the completion of a request that had to wait. The time is stored in a typed
 * array, because an ordinary field would allocate a heap number for each value.
 */
export class DataPlaneClock implements Clock {
  private readonly entries: TimerEntry[] = [];
  private readonly time = new Float64Array(1);
  /** The difference between performance.now() and CLOCK_MONOTONIC. */
  private readonly offsetMs = new Float64Array(1);

  constructor() {
    readMonotonicMs(this.time);
    this.offsetMs[0] = performance.now() - (this.time[0] ?? 0);
    this.tick();
  }

  tick(): void {
    readMonotonicMs(this.time);
    this.time[0] = (this.time[0] ?? 0) + (this.offsetMs[0] ?? 0);
  }

  nowMs(): number {
    return this.time[0] ?? 0;
  }

  after(delayMs: number, fire: () => void): Timer {
    const entry: TimerEntry = { dueMs: this.nowMs() + delayMs, fire };
    this.entries.splice(this.countDueBy(entry.dueMs), 0, entry);
    const cancel = (): void => {
      const index = this.entries.lastIndexOf(entry, this.countDueBy(entry.dueMs) - 1);
      if (index >= 0) this.entries.splice(index, 1);
    };
    return { cancel };
  }

  private countDueBy(timeMs: number): number {
    let low = 0;
    for (let high = this.entries.length; low < high;) {
      const middle = (low + high) >>> 1;
      if ((this.entries[middle]?.dueMs ?? Infinity) <= timeMs) low = middle + 1;
      else high = middle;
    }
    return low;
  }

  get isEmpty(): boolean {
    return this.entries.length === 0;
  }

  /**
   * Returns the milliseconds until the next timer is due: 0 if it is overdue, Infinity if there is
   * none.
   */
  untilNextMs(): number {
    const next = this.entries[0];
    return next === undefined ? Infinity : Math.max(0, next.dueMs - this.nowMs());
  }

  fireDue(): void {
    const now = this.nowMs();
    for (;;) {
      const next = this.entries[0];
      if (next === undefined || next.dueMs > now) return;
      this.entries.shift();
      next.fire();
    }
  }
}
