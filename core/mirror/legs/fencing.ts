/*
 * Implements `--on-peer-loss wait-for-fence`, which prevents a split brain
 * when the legs of a RAID 1 mirror are on two hosts.
 *
 * If this host loses a leg that is on the other host (the peer), the superblock of that leg may
 * still list the leg as in-sync, and the peer could assemble the mirror from that leg
 * (`mayStartAlone` in leg.ts). Continuing here would make the copies diverge. While such a leg is
 * inactive (neither in sync nor resyncing), the mirror therefore suspends its superblock updates.
 * Client requests wait for the update that records the loss, so no further write is acknowledged
 * and no read is answered. The peer finds the leg as a crash of this host would have left it.
 *
 * I/O resumes when the leg is re-added, or when the mirror is told to continue without the leg
 * (`abandonLegs`), for example because the peer has been fenced or has marked its leg as outdated.
 *
 * The last in-sync leg is never ejected, so the rules above do not cover its loss. Under this
 * policy, requests to that leg wait for its server without a time limit instead (`mustWaitFor`).
 */

import type { Leg } from './leg.ts';
import type { MirrorOptions } from '../options.ts';
import type { OnPeerLoss } from '../settings.ts';
import type { SuperblockContext } from '../state.ts';

/**
 * Suspends a mirror's superblock updates, and with them client I/O, while a leg that the peer could
 * use is lost.
 */
export class PeerLossGate {
  /** Called from the event loop after each change that leaves I/O suspended. */
  onSuspend: (() => void) | null = null;
  private readonly mirror: SuperblockContext;
  private readonly isShared: (leg: string) => boolean;
  private reportedLegs: readonly Leg[] = [];
  private isShuttingDown = false;

  constructor(mirror: SuperblockContext, { isShared, legs }: MirrorOptions) {
    this.mirror = mirror;
    // A read-only mirror cannot cause a split brain, so the policy does not apply to it.
    this.isShared = (leg) =>
      this.policy !== 'continue' && mirror.dirtyLog.isPersistent && isShared?.(leg) === true;
    for (const [i, leg] of mirror.legs.entries()) {
      if (leg.state === 'in-sync' || legs[i]?.wasActive === true) this.onLegInSync(leg);
    }
  }

  get policy(): OnPeerLoss {
    return this.mirror.settings.onPeerLoss ?? 'continue';
  }

  /** Applies a new policy. A leg that was lost under `continue` is not waited for afterward. */
  onPolicyChanged(): void {
    for (const leg of this.mirror.legs) {
      if (leg.isActive || leg.metadata.mayStartAlone) this.onLegInSync(leg);
    }
    this.update();
  }

  /** The legs for which client I/O is waiting. Empty if I/O is not suspended. */
  get awaitedLegs(): readonly Leg[] {
    return this.mirror.takeoverMessage === null ? this.mirror.legs.filter(isAwaited) : [];
  }

  /** The in-sync legs if none of them responds and requests wait for them. Otherwise empty. */
  get awaitedLastLegs(): readonly Leg[] {
    const inSyncLegs = this.mirror.legs.filter(({ state }) => state === 'in-sync');
    return inSyncLegs.filter(
      (leg) =>
        leg.health.isUnreachable && leg.device?.remote?.isFailed === false && this.mustWaitFor(leg),
    );
  }

  /** Returns true if the policy requires waiting for this leg, because no other in-sync leg works. */
  private mustWaitFor(leg: Leg): boolean {
    return this.policy !== 'continue' && this.isLastLeg(leg);
  }

  private isLastLeg(leg: Leg): boolean {
    if (this.isShuttingDown || leg.state !== 'in-sync') return false;
    return this.mirror.legs.every(
      (other) =>
        other === leg ||
        other.state !== 'in-sync' ||
        other.health.isUnreachable ||
        other.device?.remote?.isFailed === true,
    );
  }

  /**
   * Records that the leg may from now on receive a superblock that lists it as in-sync. If the leg
   * is shared with another host and the policy is not `continue`, losing the leg will then suspend
   * I/O.
   */
  onLegInSync(leg: Leg): void {
    leg.metadata.onListedInSync(this.isShared(leg.name));
  }

  /**
   * Suspends or resumes I/O after a leg has failed or returned. Call this before requesting the
   * superblock update for that change.
   */
  update(): void {
    const { updateQueue, legs, loop } = this.mirror;
    for (const leg of legs) {
      const remote = leg.device?.remote;
      if (remote === undefined) continue;
      remote.mustWait = () => this.mustWaitFor(leg);
      remote.isLastLeg = () => this.isLastLeg(leg);
    }
    const mustSuspend = legs.some(isAwaited);
    if (!mustSuspend && !updateQueue.isSuspended) return;
    if (mustSuspend) updateQueue.suspend();
    else updateQueue.resume();
    loop.defer({ complete: () => this.emitEvents() });
  }

  /**
   * Stops waiting for these legs, and requests the superblock update that records their loss. I/O
   * resumes unless another leg is still awaited. The caller vouches that no other host will
   * assemble the mirror from these legs.
   */
  abandonLegs(legs: readonly Leg[]): void {
    if (legs.length === 0) return;
    for (const leg of legs) leg.metadata.ruleOutStartAlone();
    this.update();
    this.mirror.updateQueue.requestUpdate();
  }

  /** Returns what to report to the host of a leg, or null while that depends on a superblock update. */
  getStanding(leg: Leg): 'awaited' | 'abandoned' | 'active' | null {
    if (!leg.isActive) return isAwaited(leg) ? 'awaited' : 'abandoned';
    const { blocksWrites, lastCommitted } = this.mirror.updateQueue;
    return blocksWrites || lastCommitted === null || leg.membership.phase === 'evacuating'
      ? null
      : 'active';
  }

  /**
   * Stops waiting for a leg that its host has marked as outdated. `transitionCount` is that of the leg
   * when it was reported, because the mark does not cover a leg that has returned since.
   */
  onLegOutdated(leg: Leg, transitionCount: number): void {
    if (leg.transitionCount === transitionCount && isAwaited(leg) && !this.isShuttingDown)
      this.abandonLegs([leg]);
  }

  /**
   * Makes requests fail instead of waiting for a lost leg, permanently. Used when the mirror stops
   * or has been taken over.
   */
  shutdown(): void {
    this.isShuttingDown = true;
    this.mirror.updateQueue.setFailWhileSuspended(true);
  }

  /**
   * Makes requests fail instead of waiting for a lost leg while the device itself is suspended, as
   * by `dmio suspend`. No client request is in the mirror then, and a management command must not
   * block.
   */
  setDeviceSuspended(isSuspended: boolean): void {
    this.mirror.updateQueue.setFailWhileSuspended(isSuspended || this.isShuttingDown);
  }

  private emitEvents(): void {
    const { mirror, reportedLegs, awaitedLegs } = this;
    this.reportedLegs = awaitedLegs;
    if (this.isShuttingDown) return;
    for (const leg of awaitedLegs.filter((awaited) => !reportedLegs.includes(awaited))) {
      mirror.emit({ kind: 'device-io-suspended', leg: leg.name });
    }
    if (awaitedLegs.length > 0) this.onSuspend?.();
    else if (reportedLegs.length > 0) mirror.emit({ kind: 'device-io-resumed', leg: null });
  }
}

/** Returns true for an inactive leg from which another host could still assemble the mirror. */
function isAwaited(leg: Leg): boolean {
  return leg.metadata.mayStartAlone && !leg.isActive;
}
