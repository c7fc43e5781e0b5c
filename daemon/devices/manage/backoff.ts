/** When a leg that is out is tried again: each try makes the next pause twice as long, and after some it stays out. */
import type { ErrorInfo, LegStatus } from '../../../core/control/status.ts';
import { isActiveState } from '../../../core/mirror/legs/leg.ts';

/** Tries before a leg stays out: with the default delay some 40 minutes. */
export const MAX_RE_ADD_ATTEMPTS = 8;
/** A leg that has been in sync for so long starts afresh. */
const BACKOFF_RESET_MS = 3_600_000;

interface RetryState {
  attempts: number;
  nextAttemptMs: number;
  /** Since when it is in sync; null: it is not. */
  inSyncSinceMs: number | null;
  /** Why the last try was refused. */
  lastError: ErrorInfo | null;
  /** Clients are held until it is back: it is tried at every look, and never given up. */
  isBlockingIo: boolean;
}

/** All times are of one clock, in milliseconds. */
export class ReAddBackoff {
  private readonly delayMs: number;
  private readonly retries = new Map<string, RetryState>();

  /** `delayMs`: from the failure to the first try. */
  constructor(delayMs: number) {
    this.delayMs = delayMs;
  }

  get(leg: string): Readonly<RetryState> | undefined {
    return this.retries.get(leg);
  }

  /** Looks at a leg as it is now. True: it is out, and its turn has come. */
  isDue(
    { leg, state }: Pick<LegStatus, 'leg' | 'state'>,
    nowMs: number,
    isBlockingIo = false,
  ): boolean {
    const retry = this.retries.get(leg);
    if (isActiveState(state)) {
      if (retry === undefined) return false;
      retry.inSyncSinceMs = state === 'in-sync' ? (retry.inSyncSinceMs ?? nowMs) : null;
      const shouldReset =
        retry.inSyncSinceMs !== null && nowMs - retry.inSyncSinceMs > BACKOFF_RESET_MS;
      if (shouldReset) this.retries.delete(leg);
      return false;
    }
    if (retry === undefined) {
      const nextAttemptMs = nowMs + this.delayMs;
      this.retries.set(leg, {
        attempts: 0,
        nextAttemptMs,
        inSyncSinceMs: null,
        lastError: null,
        isBlockingIo,
      });
      return isBlockingIo;
    }
    if (isBlockingIo && !retry.isBlockingIo) retry.nextAttemptMs = nowMs;
    retry.isBlockingIo = isBlockingIo;
    retry.inSyncSinceMs = null;
    return (isBlockingIo || retry.attempts < MAX_RE_ADD_ATTEMPTS) && nowMs >= retry.nextAttemptMs;
  }

  /** It is not tried now, which costs no try. `why`: what somebody has to see to first. */
  postpone(leg: string, nowMs: number, reason?: ErrorInfo): void {
    const retry = this.retries.get(leg);
    if (retry === undefined) return;
    retry.lastError = reason ?? retry.lastError;
    retry.nextAttemptMs = nowMs + (retry.isBlockingIo ? 0 : this.delayMs);
  }

  /** It was tried; `refusal` null: it is in. `isBroken`: it answers, but cannot be written. */
  recordAttempt(
    leg: string,
    nowMs: number,
    lastError: ErrorInfo | null,
    countsAsAttempt = true,
    isUnwritable = false,
  ): void {
    const retry = this.retries.get(leg);
    if (retry === undefined) return;
    retry.lastError = lastError;
    if (retry.isBlockingIo) {
      retry.nextAttemptMs = nowMs + (isUnwritable ? this.delayMs : 0);
      return;
    }
    if (countsAsAttempt) retry.attempts += 1;
    retry.nextAttemptMs = nowMs + this.delayMs * 2 ** retry.attempts;
  }

  reset(leg: string): void {
    this.retries.delete(leg);
  }

  /** Legs that have been removed. */
  keepOnly(legs: readonly Pick<LegStatus, 'leg'>[]): void {
    for (const leg of this.retries.keys()) {
      if (!legs.some((item) => item.leg === leg)) this.retries.delete(leg);
    }
  }
}
