import type { Leg } from '../legs/leg.ts';
import type { Mirror } from '../state.ts';

/** A leg as it stands, in one of its lives. */
interface Due {
  readonly leg: Leg;
  readonly as: string;
}

/**
 * Before a superblock says that a leg is being filled, its lack bits must count: a start that finds it would take the
 * leg for whole where they say nothing.
 */
export class LacksFirst {
  /** How each leg stood when they were written last. */
  private readonly written = new Map<Leg, string>();

  /** Those whose bits the next superblock depends on. */
  dueOf(legs: readonly Leg[]): readonly Due[] {
    return legs.flatMap((leg) => {
      // One that is out and has lost what it was given lacks more than what is dirty.
      const isLacking = leg.state === 'resyncing' || (leg.isStranger && leg.state !== 'in-sync');
      const as = `${leg.state} ${leg.joins}`;
      if (!isLacking) this.written.delete(leg);
      return isLacking && this.written.get(leg) !== as ? [{ leg, as }] : [];
    });
  }

  /** `done` gets 0 when they are durable. */
  write({ dirtyLog }: Mirror, due: readonly Due[], done: (errno: number) => void): void {
    if (due.length === 0 || !dirtyLog.keepsLacks) {
      done(0);
      return;
    }
    const slots = due.map(({ leg }) => leg.slot);
    dirtyLog.writeLacks(slots, (errno) => {
      if (errno === 0) for (const { leg, as } of due) this.written.set(leg, as);
      done(errno);
    });
  }
}
