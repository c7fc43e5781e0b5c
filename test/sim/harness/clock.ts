/*
 * Simulated time for the deterministic simulator. The clock's queue holds two kinds of entries:
 * timers, which the code under test arms, and events, which the simulated hardware schedules (an
 * I/O completion or a packet delivery).
 */

import type { Clock, Timer } from '../../../core/base/ports.ts';
import type { Prng } from '../../support/util/prng.ts';
import { Loop } from '../../../core/block/loop.ts';

/** A scheduled timer or event. */
interface SimEvent {
  readonly atUs: number;
  readonly isTimer: boolean;
  readonly fire: () => void;
}

/**
 * A virtual clock with a queue of scheduled callbacks. Callers draw latencies from seeded
 * generators, so the seed determines the order of execution. Callbacks with the same due time run
 * in the order in which they were scheduled.
 */
export class SimClock implements Clock {
  /** The number of scheduled events. It is 0 when only timers remain. */
  pendingEvents = 0;
  /**
   * The number of events that have run so far. Callers use this count to detect a livelock. Timers
   * do not count, because they keep firing while I/O waits for a stuck leg.
   */
  eventCount = 0;
  /**
   * Sorted with the earliest entry last, because most new entries are due soon and so need only a
   * short search.
   */
  private readonly queue: SimEvent[] = [];
  private nowUs = 0;

  nowMs(): number {
    return this.nowUs / 1000;
  }

  /** The number of armed timers. */
  get timers(): number {
    return this.queue.length - this.pendingEvents;
  }

  /** Arms a cancelable timer for the code under test. */
  after(delayMs: number, fire: () => void): Timer {
    const event = this.add(delayMs * 1000, true, fire);
    return {
      cancel: () => {
        const index = this.queue.indexOf(event);
        if (index >= 0) this.queue.splice(index, 1);
      },
    };
  }

  /** Schedules an event of the simulated hardware. */
  schedule(delayUs: number, fire: () => void): void {
    this.pendingEvents += 1;
    this.add(delayUs, false, fire);
  }

  /** Discards all scheduled events and timers, as a crash does. */
  cancelAll(): void {
    this.queue.length = 0;
    this.pendingEvents = 0;
  }

  /**
   * Advances the time to the next event or timer and runs it. Returns false, and leaves the time
   * unchanged, if none is due by `untilMs`.
   */
  step(untilMs = Infinity): boolean {
    const next = this.queue.at(-1);
    // Allow a nanosecond for rounding, so that an event at exactly `untilMs` always runs.
    if (next === undefined || next.atUs > untilMs * 1000 + 0.001) return false;
    this.queue.pop();
    this.nowUs = Math.max(this.nowUs, next.atUs);
    if (!next.isTimer) {
      this.pendingEvents -= 1;
      this.eventCount += 1;
    }
    next.fire();
    return true;
  }

  /**
   * Inserts an entry into the sorted queue, so that it runs after all entries with the same or an
   * earlier due time.
   */
  private add(delayUs: number, isTimer: boolean, fire: () => void): SimEvent {
    const event = { atUs: this.nowUs + delayUs, isTimer, fire };
    const { queue } = this;
    let index = queue.length;
    while (index > 0 && (queue[index - 1]?.atUs ?? Infinity) <= event.atUs) index -= 1;
    queue.splice(index, 0, event);
    return event;
  }
}

/**
 * Creates the loop that delivers I/O completions to the code under test. Each wakeup schedules a
 * pass of the loop 0 to 2 simulated microseconds later. The loop cannot block to wait for I/O.
 */
export function createSimLoop(clock: SimClock, prng: Prng): Loop {
  const loop: Loop = new Loop({
    wake: () => clock.schedule(prng.below(3), () => loop.run()),
    block: () => false,
  });
  return loop;
}
