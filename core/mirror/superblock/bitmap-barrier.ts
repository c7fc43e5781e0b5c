import type { Leg } from '../legs/leg.ts';
import type { Mirror } from '../state.ts';

/** A leg as it stands, in one of its lives. */
interface PendingLeg {
  readonly leg: Leg;
  readonly stateKey: string;
}

/**
 * Before a superblock says that a leg is being filled, its lack bits must count: a start that finds it would take the
 * leg for whole where they say nothing.
 */
export class BitmapBarrier {
  /** How each leg stood when they were written last. */
  private readonly writtenStateKeys = new Map<Leg, string>();

  /** Those whose bits the next superblock depends on. */
  findPendingLegs(legs: readonly Leg[]): readonly PendingLeg[] {
    return legs.flatMap((leg) => {
      // One that is out and has lost what it was given lacks more than what is dirty.
      const needsBitmap =
        leg.state === 'resyncing' || (leg.needsFullResync && leg.state !== 'in-sync');
      const stateKey = `${leg.state} ${leg.reAddCount}`;
      if (!needsBitmap) this.writtenStateKeys.delete(leg);
      return needsBitmap && this.writtenStateKeys.get(leg) !== stateKey ? [{ leg, stateKey }] : [];
    });
  }

  /** `done` gets 0 when they are durable. */
  write(
    { dirtyLog }: Mirror,
    pendingLegs: readonly PendingLeg[],
    done: (errno: number) => void,
  ): void {
    if (pendingLegs.length === 0 || !dirtyLog.storesOutOfSync) {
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
