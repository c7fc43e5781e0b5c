import type { Clock, Timer } from '../../../core/base/ports.ts';

interface PendingTimer {
  readonly atMs: number;
  fire: (() => void) | null;
}

/** Time that stands still until a test moves it. */
export class ManualClock implements Clock {
  private now = 0;
  private pending: PendingTimer[] = [];

  nowMs(): number {
    return this.now;
  }

  /** Timers that are armed. */
  get armedCount(): number {
    return this.pending.filter(({ fire }) => fire !== null).length;
  }

  after(delayMs: number, fire: () => void): Timer {
    const timer: PendingTimer = { atMs: this.now + delayMs, fire };
    this.pending.push(timer);
    return {
      cancel: () => {
        timer.fire = null;
      },
    };
  }

  /** Nobody looks at it for so long: what is due fires at the next `advance`. */
  skipWithoutFiring(ms: number): void {
    this.now += ms;
  }

  /** Fires what is due on the way, in order. */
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
