import type { Clock, Timer } from '../../../core/base/ports.ts';
import type { Prng } from '../../../core/base/prng.ts';
import { Loop } from '../../../core/block/loop.ts';

/** Something that will happen. */
interface SimEvent {
  readonly atUs: number;
  readonly isTimer: boolean;
  readonly fire: () => void;
}

/**
 * Simulated time in microseconds and a line of what will happen. Latencies are drawn by the seed, so
 * the order in the line is the seed's choice. The end of a life (a crash) forgets all of it.
 */
export class SimClock implements Clock {
  /** Events of the world that will happen: 0 when only timers are left. */
  pendingEvents = 0;
  /** Events of the world so far: timers that fire while all wait for a stuck leg are none. */
  eventCount = 0;
  /** What comes next is the last: most of what is new comes soon, too, and finds its place at once. */
  private readonly queue: SimEvent[] = [];
  private nowUs = 0;

  nowMs(): number {
    return this.nowUs / 1000;
  }

  /** Timers of the core that are armed. */
  get timers(): number {
    return this.queue.length - this.pendingEvents;
  }

  after(delayMs: number, fire: () => void): Timer {
    const event = this.add(delayMs * 1000, true, fire);
    return {
      cancel: () => {
        const index = this.queue.indexOf(event);
        if (index >= 0) this.queue.splice(index, 1);
      },
    };
  }

  /** An event of the simulated world. */
  schedule(delayUs: number, fire: () => void): void {
    this.pendingEvents += 1;
    this.add(delayUs, false, fire);
  }

  /** All that was under way will not happen. */
  cancelAll(): void {
    this.queue.length = 0;
    this.pendingEvents = 0;
  }

  /** Runs the next event. False: nothing will ever happen, or nothing before `untilMs`. */
  step(untilMs = Infinity): boolean {
    const next = this.queue.at(-1);
    if (next === undefined || next.atUs > untilMs * 1000) return false;
    this.queue.pop();
    this.nowUs = Math.max(this.nowUs, next.atUs);
    if (!next.isTimer) {
      this.pendingEvents -= 1;
      this.eventCount += 1;
    }
    next.fire();
    return true;
  }

  private add(delayUs: number, isTimer: boolean, fire: () => void): SimEvent {
    const event = { atUs: this.nowUs + delayUs, isTimer, fire };
    const { queue } = this;
    let index = queue.length;
    while (index > 0 && (queue[index - 1]?.atUs ?? Infinity) <= event.atUs) index -= 1;
    queue.splice(index, 0, event);
    return event;
  }
}

/** A loop that runs a moment after it was woken. */
export function createSimLoop(clock: SimClock, prng: Prng): Loop {
  const loop: Loop = new Loop({
    wake: () => clock.schedule(prng.below(3), () => loop.run()),
    block: () => false,
  });
  return loop;
}
