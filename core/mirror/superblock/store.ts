import type { Loop } from '../../block/loop.ts';
import type { Leg } from '../legs/leg.ts';
import type { MirrorRecord } from './update.ts';
import type { Mirror } from '../state.ts';
import type { LegMetadata } from '../format/superblock.ts';
import type { StateFileUnwritable } from '../../base/reasons.ts';

/**
 * Where the record is kept: the daemon's state directory, or the legs themselves. `done` is called
 * once, never from inside `record`, with 0 when this record or a newer one is durable.
 */
export interface MirrorRecorder {
  record(state: MirrorRecord, done: (errno: number) => void): void;
  /** `done` when nothing of it is under way any more; left out: nothing ever is after `record` ended. */
  settle?(done: () => void): void;
  /** Where the record is on the legs: why a leg that comes back may hold anything; null: it is as it left. */
  strangeness?(leg: Leg, found: LegMetadata): string | null;
  /** What cannot be written now, and what comes of it; null, or left out: nothing. */
  readonly problem?: StateFileUnwritable | null;
  /** Told once which set it keeps the record of, if it wants to know. */
  attach?(set: Mirror): void;
}

/** The `core` log without a state directory: nothing survives, and nothing pretends to. */
export class NoRecorder implements MirrorRecorder {
  private loop: Loop | null = null;

  attach({ loop }: Mirror): void {
    this.loop = loop;
  }

  record(_state: MirrorRecord, done: (errno: number) => void): void {
    const recorded = (): void => {
      done(0);
    };
    this.loop?.defer({ complete: recorded });
  }
}
