/*
 * Detects request timeouts for a remote device (device.ts, an NBD client). To avoid one timer per
 * request, a single timer ticks while any request is outstanding, and each request records the tick
 * count at which it was submitted.
 */

import type { Clock, Timer } from '../base/ports.ts';
import type { RemoteRequest } from './request.ts';
import { assert } from '../base/assert.ts';

/**
 * The timer ticks this many times per timeout. A timeout is therefore detected up to an eighth of
 * its duration late.
 */
const TICKS_PER_TIMEOUT = 8;

/**
 * Marks the requests in an `AgeList` (the outstanding requests, oldest first) as overdue when they
 * exceed the timeout. The caller removes completed requests from the list.
 */
export class Deadlines {
  private readonly requests: AgeList;
  private readonly clock: Clock;
  private readonly tickMs: number;
  private readonly onOverdue: () => void;
  private ticks = 0;
  private connectedTick = 0;
  /** The timer for the next tick, or null while the timer is not running. */
  private timer: Timer | null = null;

  /**
   * `onOverdue` is called on every tick that finds overdue requests, after setting their
   * `isOverdue` flags.
   */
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

  isAnyOlderThan(timeouts: number): boolean {
    const { oldest } = this.requests;
    return oldest !== null && this.ticks - oldest.tick > timeouts * TICKS_PER_TIMEOUT;
  }

  onConnected(): void {
    this.connectedTick = this.ticks;
  }

  /**
   * True if the oldest request has waited longer since the last new connection than before it. The time
   * for each attempt thus doubles, so that a server that is merely slow can eventually answer.
   */
  get isReconnectDue(): boolean {
    const earlierTicks = this.connectedTick - (this.requests.oldest?.tick ?? this.ticks);
    return this.ticks - this.connectedTick > Math.max(TICKS_PER_TIMEOUT, earlierTicks);
  }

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

/*
 * Keeps the outstanding requests of a remote device (device.ts, an NBD client) in submission order,
 * so that the timeout check needs to look at only the oldest ones.
 */

/**
 * A doubly linked list of requests, from oldest to youngest. The list pointers are fields of the
 * requests, so adding and removing take constant time and allocate nothing. A request stays in the
 * list until it completes, whether it is queued, in flight, or waiting to be resent.
 */
export class AgeList {
  oldest: RemoteRequest | null = null;
  length = 0;
  private youngest: RemoteRequest | null = null;

  push(request: RemoteRequest): void {
    request.older = this.youngest;
    request.younger = null;
    if (this.youngest === null) this.oldest = request;
    else this.youngest.younger = request;
    this.youngest = request;
    this.length += 1;
  }

  remove(request: RemoteRequest): void {
    assert(this.length > 0, 'age list: removal from an empty list');
    if (request.older === null) this.oldest = request.younger;
    else request.older.younger = request.younger;
    if (request.younger === null) this.youngest = request.older;
    else request.younger.older = request.older;
    request.older = null;
    request.younger = null;
    this.length -= 1;
  }
}
