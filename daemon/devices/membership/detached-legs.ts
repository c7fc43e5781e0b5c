// Detaches and closes an inactive leg of a running mirror, as the first step of a re-add.
import type { FormerLeg } from '../../legs/inspect/added-leg.ts';
import { setTimeout as sleep } from 'node:timers/promises';
import { ControlError } from '../../../core/control/error.ts';
import { NO_REMOTE_STATE, type DetachedRemoteState } from '../../engine/running-device/rpc-legs.ts';
import type { LegContext } from './context.ts';

/** How long a command waits for the old requests on a leg to complete. */
export const LEG_DRAIN_TIMEOUT_MS = 5000;
const DRAIN_POLL_MS = 50;

export interface DetachedLeg extends FormerLeg {
  /** For an NBD export, fingerprints of data that the export must still contain. */
  readonly remoteState: DetachedRemoteState;
}

/** Detaches the inactive legs of one mirror. */
export class LegDetacher {
  private readonly context: LegContext;
  private readonly remoteStates = new Map<string, DetachedRemoteState>();

  constructor(context: LegContext) {
    this.context = context;
  }

  /**
   * Detaches an inactive leg from the mirror, closes the leg, and returns its last known state.
   * @throws ControlError with code `busy` if requests are still in flight on the leg after
   *   LEG_DRAIN_TIMEOUT_MS
   */
  async detachAndClose(leg: string): Promise<DetachedLeg> {
    const { runner, currentLegs } = this.context;
    const history = await runner.call('leg-history', { leg });
    const remoteState = await this.detach(leg);
    await currentLegs.closeOne(leg);
    return { leg, history, remoteState };
  }

  /**
   * Makes the mirror stop using the leg's device, retrying for up to LEG_DRAIN_TIMEOUT_MS while
   * requests are in flight. Returns the fingerprints of an NBD export's data, which are empty for
   * other legs.
   */
  private async detach(leg: string): Promise<DetachedRemoteState> {
    const deadlineMs = performance.now() + LEG_DRAIN_TIMEOUT_MS;
    for (;;) {
      try {
        const found = await this.context.runner.call('detach-leg', { leg });
        // The mirror returns null if an earlier, refused re-add already detached the leg, so reuse
        // the state saved then. A new result always replaces the saved one, because the leg may
        // have been written since.
        const remoteState = found ?? this.remoteStates.get(leg) ?? NO_REMOTE_STATE;
        this.remoteStates.set(leg, remoteState);
        return remoteState;
      } catch (error) {
        const isBusy = error instanceof ControlError && error.code === 'busy';
        if (!isBusy || performance.now() > deadlineMs) throw error;
        await sleep(DRAIN_POLL_MS);
      }
    }
  }
}
