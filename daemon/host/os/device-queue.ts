/** Starts, stops or repairs hundreds of devices a few at a time, without letting slow ones delay the rest. */
import { performance } from 'node:perf_hooks';

/** More actions than this at once are no faster, and would compete for memory and descriptors. */
const MIN_LIMIT = 4;
/** If no action has finished for this long, those in progress are assumed to be waiting for a leg. */
const STALL_MS = 500;
/** The same while this thread is busy, in which case more actions would only make connections time out. */
const BUSY_STALL_MS = 5000;

/**
 * Limits the number of actions that are making progress. After each stall, the actions in progress no
 * longer count, and the limit doubles. Even 500 mirrors whose server is silent therefore delay the
 * next device by only six stalls. Each finished action halves the limit again.
 */
export class DeviceQueue {
  private readonly waiting: (() => void)[] = [];
  private readonly counted = new Set<() => void>();
  private limit = MIN_LIMIT;
  private stallTimer: NodeJS.Timeout | undefined;

  async run(action: () => Promise<void>): Promise<void> {
    let admit = (): void => undefined;
    await new Promise<void>((resolve) => {
      admit = resolve;
      this.waiting.push(admit);
      this.admitNext();
    });
    try {
      await action();
    } finally {
      this.counted.delete(admit);
      this.limit = Math.max(MIN_LIMIT, this.limit / 2);
      this.admitNext();
    }
  }

  private admitNext(): void {
    for (const admit of this.waiting.splice(0, Math.max(0, this.limit - this.counted.size))) {
      this.counted.add(admit);
      admit();
    }
    clearTimeout(this.stallTimer);
    if (this.waiting.length > 0) this.watchForStall(performance.now());
  }

  private watchForStall(sinceMs: number): void {
    const before = performance.eventLoopUtilization();
    this.stallTimer = setTimeout(() => {
      const isBusy = performance.eventLoopUtilization(before).utilization > 0.5;
      if (isBusy && performance.now() - sinceMs < BUSY_STALL_MS) {
        this.watchForStall(sinceMs);
        return;
      }
      this.counted.clear();
      this.limit *= 2;
      this.admitNext();
    }, STALL_MS);
  }
}
