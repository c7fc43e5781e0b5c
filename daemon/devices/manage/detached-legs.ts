/** A leg that is out is closed before it comes back: what was known of it then is what it has to match. */
import { setTimeout as sleep } from 'node:timers/promises';

import { ControlError } from '../../../core/control/error.ts';
import { lowerNameOf } from '../../../core/control/leg-name.ts';
import type { LegHistory } from '../../../core/mirror/assemble/lineage.ts';
import { NOTHING, type Detached } from '../../runtime/rpc-legs.ts';
import type { LegWork } from './context.ts';
import type { Before, OutsideWrites } from '../checks/external-writes.ts';
import type { LegKey } from '../../state/leg-keys.ts';

/** Requests of a leg's earlier life get this long to end; an answer does not wait longer for them. */
export const DRAIN_MS = 5000;
const DRAIN_PAUSE_MS = 50;

export interface Former {
  /** As the set calls it. */
  readonly leg: string;
  /** What told its file or disk from others; empty: nothing. */
  readonly key: LegKey;
  /** Null: legs of this mirror carry no metadata. */
  readonly history: LegHistory | null;
  readonly detached: Detached;
  /** Null: it is a device of this daemon, which is not closed. */
  readonly before: Before | null;
}

export class FormerLegs {
  private readonly work: LegWork;
  private readonly outsideWrites: OutsideWrites;
  /** What was known of a leg when the set last let go of its device. */
  private readonly detached = new Map<string, Detached>();

  constructor(work: LegWork, outsideWrites: OutsideWrites) {
    this.work = work;
    this.outsideWrites = outsideWrites;
  }

  /** @throws ControlError busy: requests of its earlier life are under way */
  async letGo(leg: string): Promise<Former> {
    const { runner, legs } = this.work;
    const history = await runner.call('leg-history', { leg });
    const known = { leg, key: legs.keys.get(leg) ?? '', history };
    if (lowerNameOf(leg) !== undefined) return { ...known, detached: NOTHING, before: null };
    return {
      ...known,
      detached: await this.detach(leg),
      before: await this.outsideWrites.close(leg),
    };
  }

  private async detach(leg: string): Promise<Detached> {
    const endMs = performance.now() + DRAIN_MS;
    for (;;) {
      try {
        const found = await this.work.runner.call('detach-leg', { leg });
        // A try that was refused has taken it from the set: the next one must know it too. What was known of
        // an earlier life is worth nothing once the leg has had a device again: it may have been written.
        const detached = found ?? this.detached.get(leg) ?? NOTHING;
        this.detached.set(leg, detached);
        return detached;
      } catch (error) {
        const isBusy = error instanceof ControlError && error.code === 'busy';
        if (!isBusy || performance.now() > endMs) throw error;
        await sleep(DRAIN_PAUSE_MS);
      }
    }
  }
}
