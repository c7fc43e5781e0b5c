import type { Loop } from '../../block/loop.ts';
import type { Leg } from '../legs/leg.ts';
import type { SuperblockUpdate } from './update.ts';
import type { Mirror } from '../state.ts';
import type { LegMetadata } from '../format/superblock.ts';
import type { StateFileUnwritable } from '../../base/reasons.ts';

/**
 * Where the record is kept: the daemon's state directory, or the legs themselves. `done` is called
 * once, never from inside `record`, with 0 when this record or a newer one is durable.
 */
export interface SuperblockStore {
  commit(update: SuperblockUpdate, done: (errno: number) => void): void;
  /** `done` when nothing of it is under way any more; left out: nothing ever is after `record` ended. */
  drain?(done: () => void): void;
  /** Where the record is on the legs: why a leg that comes back may hold anything; null: it is as it left. */
  checkReturningLeg?(leg: Leg, metadata: LegMetadata): string | null;
  /** What cannot be written now, and what comes of it; null, or left out: nothing. */
  readonly errorMessage?: StateFileUnwritable | null;
  /** Told once which set it keeps the record of, if it wants to know. */
  attach?(mirror: Mirror): void;
}

/** The `core` log without a state directory: nothing survives, and nothing pretends to. */
export class NullSuperblockStore implements SuperblockStore {
  private loop: Loop | null = null;

  attach({ loop }: Mirror): void {
    this.loop = loop;
  }

  commit(_update: SuperblockUpdate, done: (errno: number) => void): void {
    const onCommitted = (): void => {
      done(0);
    };
    this.loop?.defer({ complete: onCommitted });
  }
}
