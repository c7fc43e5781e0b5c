/*
 * Protects the arena, the payload memory that all NBD clients of an I/O thread share, from stalled
 * clients. When the arena is full, a request either waits or uses one of a few small spare slots.
 */

import type { Clock, Timer } from '../../../core/base/ports.ts';
import type { Arena } from '../../../core/block/arena.ts';
import type { UringStream } from './stream.ts';

/**
 * The number of checks per stall timeout, which is how long a client may hold scarce memory without
 * making progress. A client is disconnected after this many checks without activity.
 */
const CHECKS_PER_TIMEOUT = 4;

interface StallWatchHost {
  readonly arena: Pick<Arena, 'waiters' | 'spareAllocations'>;
  readonly clock: Clock;
  readonly streams: ReadonlySet<UringStream>;
}

/**
 * Drops clients that hold arena memory and neither read nor send while memory is scarce. Each check
 * drops at most one client, and the checks continue until the shortage ends. While memory is
 * plentiful no timer runs, and a client may stall indefinitely.
 */
export class StallWatch {
  private readonly plane: StallWatchHost;
  private intervalMs: number;
  private readonly stallStates = new Map<UringStream, { activity: number; checks: number }>();
  /** The timer of the next check, or null while no shortage is being watched. */
  private timer: Timer | null = null;

  constructor(plane: StallWatchHost, timeoutMs: number) {
    this.plane = plane;
    this.intervalMs = timeoutMs / CHECKS_PER_TIMEOUT;
  }

  setTimeout(timeoutMs: number): void {
    this.intervalMs = timeoutMs / CHECKS_PER_TIMEOUT;
    this.timer?.cancel();
    this.timer = null;
  }

  /** Starts the checks if memory is scarce. The event loop calls this once per iteration. */
  armIfNeeded(): void {
    if (this.timer !== null || !this.isMemoryScarce) return;
    this.scheduleCheck();
  }

  private get isMemoryScarce(): boolean {
    const { waiters, spareAllocations } = this.plane.arena;
    return waiters > 0 || spareAllocations > 0;
  }

  private scheduleCheck(): void {
    this.timer = this.plane.clock.after(this.intervalMs, () => this.dropStalled());
  }

  private dropStalled(): void {
    this.timer = null;
    const { arena, streams } = this.plane;
    if (!this.isMemoryScarce) {
      this.stallStates.clear();
      return;
    }
    arena.spareAllocations = 0;
    for (const stream of this.stallStates.keys())
      if (!streams.has(stream)) this.stallStates.delete(stream);
    for (const stream of streams) {
      const previous = this.stallStates.get(stream);
      const { activity } = stream;
      if (!stream.isPinningMemory || previous?.activity !== activity) {
        this.stallStates.set(stream, { activity, checks: 0 });
      } else if (previous.checks + 1 < CHECKS_PER_TIMEOUT) {
        previous.checks += 1;
      } else {
        stream.drop('the client stalled while holding buffer memory that other clients need');
        // Drop at most one client per check, because that may already free enough memory.
        break;
      }
    }
    this.scheduleCheck();
  }
}
