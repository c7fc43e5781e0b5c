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
  busy = 0;
  /** Events of the world so far: timers that fire while all wait for a stuck leg are none. */
  happened = 0;
  /** What comes next is the last: most of what is new comes soon, too, and finds its place at once. */
  private readonly line: SimEvent[] = [];
  private nowUs = 0;

  nowMs(): number {
    return this.nowUs / 1000;
  }

  /** Timers of the core that are armed. */
  get timers(): number {
    return this.line.length - this.busy;
  }

  after(delayMs: number, fire: () => void): Timer {
    const event = this.add(delayMs * 1000, true, fire);
    return {
      cancel: () => {
        const place = this.line.indexOf(event);
        if (place >= 0) this.line.splice(place, 1);
      },
    };
  }

  /** An event of the simulated world. */
  in(delayUs: number, fire: () => void): void {
    this.busy += 1;
    this.add(delayUs, false, fire);
  }

  /** All that was under way will not happen. */
  endLife(): void {
    this.line.length = 0;
    this.busy = 0;
  }

  /** Runs the next event. False: nothing will ever happen, or nothing before `untilMs`. */
  step(untilMs = Infinity): boolean {
    const next = this.line.at(-1);
    if (next === undefined || next.atUs > untilMs * 1000) return false;
    this.line.pop();
    this.nowUs = Math.max(this.nowUs, next.atUs);
    if (!next.isTimer) {
      this.busy -= 1;
      this.happened += 1;
    }
    next.fire();
    return true;
  }

  private add(delayUs: number, isTimer: boolean, fire: () => void): SimEvent {
    const event = { atUs: this.nowUs + delayUs, isTimer, fire };
    const { line } = this;
    let place = line.length;
    while (place > 0 && (line[place - 1]?.atUs ?? Infinity) <= event.atUs) place -= 1;
    line.splice(place, 0, event);
    return event;
  }
}

/** A loop that runs a moment after it was woken. */
export function simLoop(clock: SimClock, prng: Prng): Loop {
  const loop: Loop = new Loop({
    wake: () => clock.in(prng.below(3), () => loop.run()),
    block: () => false,
  });
  return loop;
}
