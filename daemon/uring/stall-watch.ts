import type { Clock, Timer } from '../../core/base/ports.ts';
import type { Arena } from '../../core/block/arena.ts';
import type { UringStream } from './stream.ts';

/** Looks per time-out at who holds others up. */
const CHECKS_PER_TIMEOUT = 4;

interface StallWatchHost {
  readonly arena: Pick<Arena, 'waiters' | 'spareAllocations'>;
  readonly clock: Clock;
  readonly streams: ReadonlySet<UringStream>;
}

/**
 * Drops clients that hold memory others wait for, and neither read nor send: one after the other,
 * until nobody waits, or had to make do with a spare slot. While nobody does a client may stand still for ever,
 * and nothing is watched.
 */
export class StallWatch {
  private readonly plane: StallWatchHost;
  private intervalMs: number;
  private readonly stallStates = new Map<UringStream, { activity: number; checks: number }>();
  /** While somebody waits. */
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

  /** Once a turn: begins to watch when somebody waits for memory. */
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
        // Perhaps that is enough for those who wait.
        break;
      }
    }
    this.scheduleCheck();
  }
}
