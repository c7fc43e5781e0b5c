/** A leg that is out is closed before it comes back: what was known of it then is what it has to match. */
import { setTimeout as sleep } from 'node:timers/promises';

import { ControlError } from '../../../core/control/error.ts';
import { parseStackedDeviceName } from '../../../core/control/leg-name.ts';
import type { LegLineage } from '../../../core/mirror/assemble/lineage.ts';
import { NO_REMOTE_STATE, type DetachedRemoteState } from '../../runtime/rpc-legs.ts';
import type { LegContext } from './context.ts';
import type { LegBaseline, ExternalWriteDetector } from '../checks/external-writes.ts';
import type { LegKey } from '../../state/leg-keys.ts';

/** Requests of a leg's earlier life get this long to end; an answer does not wait longer for them. */
export const LEG_DRAIN_TIMEOUT_MS = 5000;
const DRAIN_POLL_MS = 50;

export interface DetachedLeg {
  /** As the set calls it. */
  readonly leg: string;
  /** What told its file or disk from others; empty: nothing. */
  readonly key: LegKey;
  /** Null: legs of this mirror carry no metadata. */
  readonly history: LegLineage | null;
  readonly remoteState: DetachedRemoteState;
  /** Null: it is a device of this daemon, which is not closed. */
  readonly baseline: LegBaseline | null;
}

export class LegDetacher {
  private readonly context: LegContext;
  private readonly externalWrites: ExternalWriteDetector;
  /** What was known of a leg when the set last let go of its device. */
  private readonly remoteStates = new Map<string, DetachedRemoteState>();

  constructor(context: LegContext, externalWrites: ExternalWriteDetector) {
    this.context = context;
    this.externalWrites = externalWrites;
  }

  /** @throws ControlError busy: requests of its earlier life are under way */
  async detachAndClose(leg: string): Promise<DetachedLeg> {
    const { runner, getCurrentLegs } = this.context;
    const history = await runner.call('leg-history', { leg });
    const known = { leg, key: getCurrentLegs.keys.get(leg) ?? '', history };
    if (parseStackedDeviceName(leg) !== undefined)
      return { ...known, remoteState: NO_REMOTE_STATE, baseline: null };
    return {
      ...known,
      remoteState: await this.detach(leg),
      baseline: await this.externalWrites.close(leg),
    };
  }

  private async detach(leg: string): Promise<DetachedRemoteState> {
    const deadlineMs = performance.now() + LEG_DRAIN_TIMEOUT_MS;
    for (;;) {
      try {
        const found = await this.context.runner.call('detach-leg', { leg });
        // A try that was refused has taken it from the set: the next one must know it too. What was known of
        // an earlier life is worth nothing once the leg has had a device again: it may have been written.
        const remoteStates = found ?? this.remoteStates.get(leg) ?? NO_REMOTE_STATE;
        this.remoteStates.set(leg, remoteStates);
        return remoteStates;
      } catch (error) {
        const isBusy = error instanceof ControlError && error.code === 'busy';
        if (!isBusy || performance.now() > deadlineMs) throw error;
        await sleep(DRAIN_POLL_MS);
      }
    }
  }
}
