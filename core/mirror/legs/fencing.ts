import type { Leg } from './leg.ts';
import type { MirrorOptions, OnPeerLoss } from '../options.ts';
import type { Mirror } from '../state.ts';

/**
 * Implements `--on-peer-loss wait-for-fence|wait`.
 * A leg that another host could start from is not left behind while it may call itself in
 * sync (`Leg.mayStartAlone`). While such a leg is out nothing is recorded, so nothing is acknowledged or read: the
 * other host finds it as a crash would have left it. The hold ends when the leg is back, or an operator gives it up.
 */
export class PeerLossGate {
  readonly policy: OnPeerLoss;
  /** Called from the loop when a hold has begun. */
  onSuspend: (() => void) | null = null;
  private readonly mirror: Mirror;
  private readonly isShared: (leg: string) => boolean;
  /** Of these was said that they are waited for. */
  private reportedLegs: readonly Leg[] = [];
  private isShuttingDown = false;

  constructor(mirror: Mirror, { onPeerLoss = 'continue', isShared, legs }: MirrorOptions) {
    this.mirror = mirror;
    this.policy = onPeerLoss;
    // Only legs that carry the metadata can be started elsewhere.
    const applies = onPeerLoss !== 'continue' && mirror.dirtyLog.isOnLegs;
    this.isShared = (leg) => applies && isShared?.(leg) === true;
    for (const [i, leg] of mirror.legs.entries()) {
      if (leg.state === 'in-sync' || legs[i]?.wasActive === true) this.onLegInSync(leg);
    }
  }

  /** Empty: clients are not held. */
  get awaitedLegs(): readonly Leg[] {
    return this.mirror.takeoverMessage === null ? this.mirror.legs.filter(isAwaited) : [];
  }

  /** A superblock that calls it in sync may reach it from now on. */
  onLegInSync(leg: Leg): void {
    leg.mayStartAlone = this.isShared(leg.name);
  }

  /** A leg has left or come back; to be called before that is recorded. */
  update(): void {
    const { updateQueue, legs, loop } = this.mirror;
    const mustSuspend = legs.some(isAwaited);
    if (!mustSuspend && !updateQueue.isSuspended) return;
    if (mustSuspend) updateQueue.suspend();
    else updateQueue.resume();
    loop.defer({ complete: () => this.emitEvents() });
  }

  /** An operator's word that no other host will start from these legs. */
  abandonLegs(legs: readonly Leg[]): void {
    if (legs.length === 0) return;
    for (const leg of legs) leg.mayStartAlone = false;
    this.update();
    this.mirror.updateQueue.requestUpdate();
  }

  /** The set is stopped, or another host's: whoever is held, now or later, gets an error. */
  shutdown(): void {
    this.isShuttingDown = true;
    this.mirror.updateQueue.setFailWhileSuspended(true);
  }

  /** The same while it is suspended: no client waits then, and a command must not. */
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

function isAwaited(leg: Leg): boolean {
  return leg.mayStartAlone && !leg.isActive;
}
