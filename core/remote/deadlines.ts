import type { Clock, Timer } from '../base/ports.ts';
import type { AgeList } from './age-list.ts';
import type { RemoteRequest } from './request.ts';

/** A request is overdue after so many ticks, and so late by less than one. */
const TICKS_PER_TIMEOUT = 8;

/** The clock of the requests in an age list: it ticks while there are any. */
export class Deadlines {
  private readonly requests: AgeList;
  private readonly clock: Clock;
  private readonly tickMs: number;
  private readonly onOverdue: () => void;
  private ticks = 0;
  /** Null: it does not tick. */
  private timer: Timer | null = null;

  /** `onOverdue`: some requests are overdue, and marked so. */
  constructor(requests: AgeList, clock: Clock, timeoutMs: number, onOverdue: () => void) {
    this.requests = requests;
    this.clock = clock;
    this.tickMs = timeoutMs / TICKS_PER_TIMEOUT;
    this.onOverdue = onOverdue;
  }

  add(request: RemoteRequest): void {
    request.isOverdue = false;
    request.tick = this.ticks;
    this.requests.push(request);
    if (this.timer === null) this.arm();
  }

  /** Some request is older than so many time-outs. */
  isAnyOlderThan(timeouts: number): boolean {
    const { oldest } = this.requests;
    return oldest !== null && this.ticks - oldest.tick > timeouts * TICKS_PER_TIMEOUT;
  }

  /** No request is left, and none will come. */
  stop(): void {
    this.timer?.cancel();
    this.timer = null;
  }

  private arm(): void {
    this.timer = this.clock.after(this.tickMs, this.tick);
  }

  private readonly tick = (): void => {
    this.timer = null;
    this.ticks += 1;
    let hasOverdue = false;
    for (let request = this.requests.oldest; request !== null; request = request.younger) {
      if (this.ticks - request.tick <= TICKS_PER_TIMEOUT) break;
      request.isOverdue = true;
      hasOverdue = true;
    }
    if (hasOverdue) this.onOverdue();
    if (this.requests.length > 0) this.arm();
  };
}
