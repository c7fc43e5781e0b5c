// A fake Clock for unit tests of timeouts and periodic work.

import type { Clock, Timer } from '../../../core/base/ports.ts';

interface PendingTimer {
  readonly atMs: number;
  /** The callback, or null once the timer has fired or was canceled. */
  fire: (() => void) | null;
}

/** A clock that starts at 0 and moves only when the test advances it. */
export class ManualClock implements Clock {
  private now = 0;
  private pending: PendingTimer[] = [];

  nowMs(): number {
    return this.now;
  }

  /** The number of timers that have neither fired nor been canceled. */
  get armedCount(): number {
    return this.pending.filter(({ fire }) => fire !== null).length;
  }

  /** Starts a one-shot timer. The timer fires only during `advance`, even if `delayMs` is 0. */
  after(delayMs: number, fire: () => void): Timer {
    const timer: PendingTimer = { atMs: this.now + delayMs, fire };
    this.pending.push(timer);
    return {
      cancel: () => {
        timer.fire = null;
      },
    };
  }

  /**
   * Moves the time forward without firing timers, as if the process had been paused. Overdue timers
   * fire at the next `advance`.
   */
  skipWithoutFiring(ms: number): void {
    this.now += ms;
  }

  /**
   * Moves the time forward by `ms` and fires the timers that become due, earliest first, including
   * timers that the callbacks start. Each callback sees the clock at its due time, or at the
   * current time if it was already overdue.
   */
  advance(ms: number): void {
    const endMs = this.now + ms;
    for (;;) {
      const due = this.pending.filter(({ fire, atMs }) => fire !== null && atMs <= endMs);
      const next = due.sort((a, b) => a.atMs - b.atMs)[0];
      if (next === undefined) break;
      const { fire } = next;
      next.fire = null;
      this.now = Math.max(this.now, next.atMs);
      fire?.();
    }
    this.now = endMs;
    this.pending = this.pending.filter(({ fire }) => fire !== null);
  }
}
