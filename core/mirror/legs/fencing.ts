import type { Leg } from './leg.ts';
import type { MirrorOptions, OnPeerLoss } from '../options.ts';
import type { Mirror } from '../state.ts';

/**
 * Implements `--on-peer-loss wait-for-fence|wait`.
 * A leg that another host could start from is not left behind while it may call itself in
 * sync (`Leg.mayStartAlone`). While such a leg is out nothing is recorded, so nothing is acknowledged or read: the
 * other host finds it as a crash would have left it. The hold ends when the leg is back, or an operator gives it up.
 */
export class Hold {
  readonly rule: OnPeerLoss;
  /** Called from the loop when a hold has begun. */
  onBegin: (() => void) | null = null;
  private readonly set: Mirror;
  private readonly isShared: (leg: string) => boolean;
  /** Of these was said that they are waited for. */
  private told: readonly Leg[] = [];
  private isEnding = false;

  constructor(set: Mirror, { onPeerLoss = 'continue', isShared, legs }: MirrorOptions) {
    this.set = set;
    this.rule = onPeerLoss;
    // Only legs that carry the metadata can be started elsewhere.
    const applies = onPeerLoss !== 'continue' && set.dirtyLog.isOnLegs;
    this.isShared = (leg) => applies && isShared?.(leg) === true;
    for (const [i, leg] of set.legs.entries()) {
      if (leg.state === 'in-sync' || legs[i]?.wasIn === true) this.noteMember(leg);
    }
  }

  /** Empty: clients are not held. */
  get waitsFor(): readonly Leg[] {
    return this.set.otherHost === null ? this.set.legs.filter(isWaitedFor) : [];
  }

  /** A superblock that calls it in sync may reach it from now on. */
  noteMember(leg: Leg): void {
    leg.mayStartAlone = this.isShared(leg.name);
  }

  /** A leg has left or come back; to be called before that is recorded. */
  update(): void {
    const { commits, legs, loop } = this.set;
    const isHeld = legs.some(isWaitedFor);
    if (!isHeld && !commits.isHeld) return;
    if (isHeld) commits.hold();
    else commits.release();
    loop.defer({ complete: () => this.tell() });
  }

  /** An operator's word that no other host will start from these legs. */
  giveUp(legs: readonly Leg[]): void {
    if (legs.length === 0) return;
    for (const leg of legs) leg.mayStartAlone = false;
    this.update();
    this.set.commits.changed();
  }

  /** The set is stopped, or another host's: whoever is held, now or later, gets an error. */
  end(): void {
    this.isEnding = true;
    this.set.commits.failHeld(true);
  }

  /** The same while it is suspended: no client waits then, and a command must not. */
  noteSuspended(isSuspended: boolean): void {
    this.set.commits.failHeld(isSuspended || this.isEnding);
  }

  private tell(): void {
    const { set, told, waitsFor } = this;
    this.told = waitsFor;
    if (this.isEnding) return;
    for (const leg of waitsFor.filter((one) => !told.includes(one))) {
      set.emit({ kind: 'device-io-suspended', leg: leg.name });
    }
    if (waitsFor.length > 0) this.onBegin?.();
    else if (told.length > 0) set.emit({ kind: 'device-io-resumed', leg: null });
  }
}

function isWaitedFor(leg: Leg): boolean {
  return leg.mayStartAlone && !leg.isActive;
}
