// Orders bitmap writes before superblock writes in a RAID 1 mirror.

import type { Leg } from '../legs/leg.ts';
import type { SuperblockContext } from '../state.ts';

/**
 * A leg whose out-of-sync bitmap must be written. `stateKey` combines the leg's state and re-add
 * count, so that the bitmap is written again when either changes.
 */
export interface PendingLeg {
  readonly leg: Leg;
  readonly stateKey: string;
}

/**
 * Writes a leg's out-of-sync bitmap before a superblock lists the leg as resyncing, or lists a
 * failed, missing or stale leg that needs a full resync. Otherwise an assembly after a crash could
 * find that superblock with an outdated bitmap, and would skip regions that the leg still needs.
 */
export class BitmapBarrier {
  /** The `stateKey` of each leg when its bitmap was last written. */
  private readonly writtenStateKeys = new Map<Leg, string>();

  /** Forgets the writes for legs that need no bitmap now, so that a later need causes a new write. */
  forgetFinishedLegs(legs: readonly Leg[]): void {
    for (const leg of legs) if (!needsBitmap(leg)) this.writtenStateKeys.delete(leg);
  }

  /** Returns the legs whose out-of-sync bitmaps must be written before the next superblock. */
  findPendingLegs(legs: readonly Leg[]): readonly PendingLeg[] {
    return legs
      .filter(needsBitmap)
      .map((leg) => ({ leg, stateKey: `${leg.state} ${leg.reAddCount}` }))
      .filter(({ leg, stateKey }) => this.writtenStateKeys.get(leg) !== stateKey);
  }

  /**
   * Writes the out-of-sync bitmaps of `pendingLegs`, and after a success records their `stateKey`.
   * `done` receives 0 once the bitmaps are durable, or an errno. If there is nothing to write,
   * `done` is called synchronously with 0.
   */
  write(
    { dirtyLog }: SuperblockContext,
    pendingLegs: readonly PendingLeg[],
    done: (errno: number) => void,
  ): void {
    if (pendingLegs.length === 0) {
      done(0);
      return;
    }
    const slots = pendingLegs.map(({ leg }) => leg.slot);
    dirtyLog.writeOutOfSyncBitmaps(slots, (errno) => {
      if (errno === 0)
        for (const { leg, stateKey } of pendingLegs) this.writtenStateKeys.set(leg, stateKey);
      done(errno);
    });
  }
}

/**
 * Returns true for a resyncing leg, and for an inactive leg that needs a full resync, because the
 * write-intent bitmap does not cover everything that such a leg is missing.
 */
function needsBitmap({ state, metadata }: Leg): boolean {
  return state === 'resyncing' || (metadata.needsWipe && state !== 'in-sync');
}
