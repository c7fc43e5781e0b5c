/** When a leg that is out is tried again: each try makes the next pause twice as long, and after some it stays out. */
import type { ErrorInfo, LegStatus } from '../../../core/control/status.ts';
import { isIn } from '../../../core/mirror/legs/leg.ts';

/** Tries before a leg stays out: with the default delay some 40 minutes. */
export const TRIES = 8;
/** A leg that has been in sync for so long starts afresh. */
const FORGIVEN_MS = 3_600_000;

interface Trial {
  tries: number;
  nextMs: number;
  /** Since when it is in sync; null: it is not. */
  goodSinceMs: number | null;
  /** Why the last try was refused. */
  refusal: ErrorInfo | null;
  /** Clients are held until it is back: it is tried at every look, and never given up. */
  isWaitedFor: boolean;
}

/** All times are of one clock, in milliseconds. */
export class ReturnTrials {
  private readonly delayMs: number;
  private readonly trials = new Map<string, Trial>();

  /** `delayMs`: from the failure to the first try. */
  constructor(delayMs: number) {
    this.delayMs = delayMs;
  }

  get(leg: string): Readonly<Trial> | undefined {
    return this.trials.get(leg);
  }

  /** Looks at a leg as it is now. True: it is out, and its turn has come. */
  isDue(
    { leg, state }: Pick<LegStatus, 'leg' | 'state'>,
    nowMs: number,
    isWaitedFor = false,
  ): boolean {
    const trial = this.trials.get(leg);
    if (isIn(state)) {
      if (trial === undefined) return false;
      trial.goodSinceMs = state === 'in-sync' ? (trial.goodSinceMs ?? nowMs) : null;
      const isForgiven = trial.goodSinceMs !== null && nowMs - trial.goodSinceMs > FORGIVEN_MS;
      if (isForgiven) this.trials.delete(leg);
      return false;
    }
    if (trial === undefined) {
      const nextMs = nowMs + this.delayMs;
      this.trials.set(leg, { tries: 0, nextMs, goodSinceMs: null, refusal: null, isWaitedFor });
      return isWaitedFor;
    }
    if (isWaitedFor && !trial.isWaitedFor) trial.nextMs = nowMs;
    trial.isWaitedFor = isWaitedFor;
    trial.goodSinceMs = null;
    return (isWaitedFor || trial.tries < TRIES) && nowMs >= trial.nextMs;
  }

  /** It is not tried now, which costs no try. `why`: what somebody has to see to first. */
  putOff(leg: string, nowMs: number, why?: ErrorInfo): void {
    const trial = this.trials.get(leg);
    if (trial === undefined) return;
    trial.refusal = why ?? trial.refusal;
    trial.nextMs = nowMs + (trial.isWaitedFor ? 0 : this.delayMs);
  }

  /** It was tried; `refusal` null: it is in. `isBroken`: it answers, but cannot be written. */
  tried(
    leg: string,
    nowMs: number,
    refusal: ErrorInfo | null,
    costsTry = true,
    isBroken = false,
  ): void {
    const trial = this.trials.get(leg);
    if (trial === undefined) return;
    trial.refusal = refusal;
    if (trial.isWaitedFor) {
      trial.nextMs = nowMs + (isBroken ? this.delayMs : 0);
      return;
    }
    if (costsTry) trial.tries += 1;
    trial.nextMs = nowMs + this.delayMs * 2 ** trial.tries;
  }

  forget(leg: string): void {
    this.trials.delete(leg);
  }

  /** Legs that have been removed. */
  keepOnly(legs: readonly Pick<LegStatus, 'leg'>[]): void {
    for (const leg of this.trials.keys()) {
      if (!legs.some((one) => one.leg === leg)) this.trials.delete(leg);
    }
  }
}
