/*
 * Applies the effects that a change of one leg's state has on the rest of the mirror. leg-state.ts
 * says which changes are permitted, and errors.ts, membership.ts and the resync decide on them.
 */

import { assert } from '../../base/assert.ts';
import {
  finishPromotions,
  finishAbortedAdds,
  finishReplacements,
  commitPromotions,
} from './membership.ts';
import type { Leg } from './leg.ts';
import type { SuperblockUpdate } from '../superblock/update.ts';
import type { LegReason } from '../../base/reasons.ts';
import type { LegTransitionContext } from '../state.ts';

/** Each change takes effect in memory at once, and requests the superblock update that records it. */
export class LegTransitions {
  private readonly mirror: LegTransitionContext;

  constructor(mirror: LegTransitionContext) {
    this.mirror = mirror;
  }

  /**
   * Marks an active leg as failed and requests a superblock update. All unflushed regions become
   * out of sync on the leg, or the whole leg if its device was truncated. Returns false and changes
   * nothing if the leg is the last in-sync leg. The method does not check whether the leg has the
   * only good copy of some region.
   *
   * If the reason is an operator's command, the leg is recorded as failed manually, and client I/O
   * is not suspended to wait for the leg (fencing.ts). A removal emits no `leg-failed` event.
   */
  ejectLeg(leg: Leg, reason: LegReason): boolean {
    const { mirror } = this;
    assert(leg.isActive, 'cannot fail a leg that is not active');
    const hasOtherInSyncLeg = mirror.legs.some(
      (other) => other !== leg && other.state === 'in-sync',
    );
    if (leg.state === 'in-sync' && !hasOtherInSyncLeg) return false;
    const isRemoval = reason.code === 'being-removed';
    const isManual = isRemoval || reason.code === 'failed-manually';
    if (isManual) leg.metadata.ruleOutStartAlone();
    leg.health.onFailure(reason);
    mirror.regionStates.onCacheLost(leg);
    if (leg.health.isTruncated) mirror.regionStates.onContentUnknown(leg);
    const checksums = isRemoval && leg.hasChecksums ? mirror.checksums : null;
    leg.metadata.onEjected(
      mirror.updateQueue.clearedGeneration,
      checksums?.listOutdatedRegions() ?? null,
    );
    this.downgradeLeg(leg, isManual ? 'fail-manually' : 'fail');
    if (!isRemoval)
      mirror.emit({ kind: 'leg-failed', leg: leg.name, cause: reason, isKept: false });
    mirror.resync.kick();
    return true;
  }

  /**
   * Demotes or evacuates a leg, as an alternative to ejection. This is for a leg that has missed a
   * write but holds the only readable copy of some region (invariant I10). The leg continues to
   * serve that region, but a restart no longer trusts the leg as in-sync.
   */
  keepFailingLeg(leg: Leg, event: 'demote' | 'evacuate'): void {
    const { mirror } = this;
    const logFields = { device: mirror.name, leg: leg.name, reason: leg.health.reason?.code ?? '' };
    mirror.log.warn(
      logFields,
      'keeping the failing leg, because some regions are readable only from this leg',
    );
    this.downgradeLeg(leg, event);
    mirror.resync.kick();
  }

  /** Records an active leg as resyncing, and keeps it from being promoted (`demoteAndEjectStoppingLeg`). */
  beginDeparture(leg: Leg): void {
    this.downgradeLeg(leg, 'depart');
  }

  /**
   * Stops trusting the leg. If the leg was in sync, reads wait for the update too, because a crash
   * could otherwise bring back that leg's data after a client has seen other data (invariant I6).
   */
  private downgradeLeg(
    leg: Leg,
    event: 'fail' | 'fail-manually' | 'demote' | 'evacuate' | 'depart',
  ): void {
    const { mirror } = this;
    const wasInSync = leg.state === 'in-sync';
    leg.transition(event);
    assert(
      mirror.findFirstInSyncLeg() !== null,
      'I10: the last in-sync leg was taken out of service',
    );
    leg.invalidateChecksums();
    mirror.scrub.revokeVote(leg);
    mirror.regionStates.onLegDowngraded(leg);
    mirror.updateQueue.advanceGeneration();
    mirror.clearInconsistentIfSingleLeg();
    mirror.peerLossGate.update();
    if (wasInSync) mirror.updateQueue.requestBarrierUpdate();
    else mirror.updateQueue.requestUpdate();
    mirror.dirtyLog.scheduleCleaner();
  }

  /**
   * Changes a fully resynced and flushed leg to in-sync, and requests a superblock update. The leg
   * is reported as in-sync only after that update has committed (`finishPromotions`). Regions that
   * other legs could not read are marked as out of sync on those legs, so that the resync repairs
   * them from this leg.
   */
  promoteToInSync(leg: Leg): void {
    const { mirror } = this;
    assert(leg.outOfSync.count === 0, 'a leg with out-of-sync regions cannot become in sync');
    leg.transition('promote', mirror.updateQueue.advanceGeneration());
    mirror.checksums?.onPromoted(leg);
    mirror.peerLossGate.onLegInSync(leg);
    // Retry the skipped and the bad blocks, because the promoted leg may hold data that the others could not read.
    if (mirror.skippedBlocks.count > 0)
      mirror.loop.defer({ complete: () => mirror.resync.retryNow() });
    mirror.skippedBlocks.clearAll();
    for (const other of mirror.legs.filter((candidate) => candidate !== leg)) {
      for (const { firstSector, sectors } of mirror.checksums === null
        ? []
        : mirror.badBlocks.ranges) {
        const last = mirror.sectorToRegion(firstSector + sectors - 1);
        mirror.regionStates.onLastCopyUnreadable(other, mirror.sectorToRegion(firstSector), last);
      }
    }
    mirror.regionStates.onLegPromoted();
    mirror.updateQueue.requestUpdate();
    mirror.dirtyLog.scheduleCleaner();
    this.markRecovered(leg);
    commitPromotions(mirror);
  }

  /**
   * Clears the error status of a leg and emits `leg-in-sync`. If the leg's promotion has not
   * committed yet, `finishPromotions` emits the event later. Also starts to remove a leg whose
   * replacement is in sync.
   */
  markRecovered(leg: Leg): void {
    const { mirror } = this;
    leg.health.clearErrorStatus();
    mirror.scrub.required.kick();
    if (leg.membership.phase !== 'promoting') mirror.emit({ kind: 'leg-in-sync', leg: leg.name });
    this.finishReplacementsIfRunning();
  }

  /**
   * Recomputes the queue limits, suspends or resumes I/O according to `--on-peer-loss`, requests a
   * superblock update with a new generation, and schedules the cleaner and the heartbeat. Call this
   * after adding, re-adding or removing a leg, or after changing other persistent properties of a
   * leg.
   */
  onLegsChanged(): void {
    const { mirror } = this;
    mirror.updateLimits();
    mirror.updateQueue.advanceGeneration();
    mirror.peerLossGate.update();
    mirror.updateQueue.requestUpdate();
    mirror.dirtyLog.scheduleCleaner();
    mirror.heartbeat.arm();
  }

  /** Completes the changes that were waiting for this update. */
  onCommitted(update: SuperblockUpdate): void {
    const { mirror } = this;
    finishAbortedAdds(mirror, update);
    finishPromotions(mirror, update);
    this.finishReplacementsIfRunning();
  }

  private finishReplacementsIfRunning(): void {
    const { mirror } = this;
    const { lastCommitted } = mirror.updateQueue;
    if (lastCommitted !== null && !mirror.lifecycle.isStopping)
      finishReplacements(mirror, lastCommitted);
  }
}
