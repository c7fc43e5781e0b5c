/**
 * Schedules the automatic re-add attempts (auto-re-add.ts) for the inactive legs of a mirror.
 * The delay doubles after each attempt, even a
 * successful one, so that a leg that keeps failing eventually stays out of the mirror.
 *
 * A resync that gets further than all earlier attempts resets the count (invariant I21). A leg that
 * fails with 900, 700 and 500 GB left therefore starts again at zero attempts each time. A leg that fails
 * with 500 GB left, misses another 10 GB, and fails again at the same sector has made no progress.
 */
import type { ErrorInfo, LegStatus } from '../../../core/control/status.ts';
import { isActiveState } from '../../../core/mirror/legs/leg.ts';

/**
 * The number of attempts after which a leg is given up. With the default delay, they span about 40
 * minutes.
 */
export const MAX_RE_ADD_ATTEMPTS = 8;
/** A leg that stays in sync for this long has its attempt count reset. */
const BACKOFF_RESET_MS = 3_600_000;

interface RetryState {
  attempts: number;
  nextAttemptMs: number;
  /** The time since which the leg has been in sync, or null while the leg is not in sync. */
  inSyncSinceMs: number | null;
  /** True if the leg has been re-added since it was last in sync. */
  hasResyncStarted: boolean;
  /** The least that was left to copy, at the start of the resync or at any failure since. */
  leastOutOfSyncBytes: number;
  /** Why the last attempt failed, or null. */
  lastError: ErrorInfo | null;
  /**
   * True if client I/O is suspended until the leg returns. Such a leg is never given up, and is
   * retried at every poll unless it has proved unwritable.
   */
  isBlockingIo: boolean;
}

/**
 * The retry state of each leg, by name. All times are in milliseconds on one clock that the caller
 * chooses.
 */
export class ReAddBackoff {
  private readonly delayMs: number;
  private readonly retries = new Map<string, RetryState>();

  /** @param delayMs the delay between a failure and the first attempt */
  constructor(delayMs: number) {
    this.delayMs = delayMs;
  }

  get(leg: string): Readonly<RetryState> | undefined {
    return this.retries.get(leg);
  }

  /**
   * Updates the retry state from the leg's current state. The first call for an inactive leg starts the
   * delay. A leg that has been in sync for BACKOFF_RESET_MS loses its retry state.
   * @param isBlockingIo client I/O is suspended until the leg returns, so neither the initial delay
   *   nor the limit on attempts applies
   */
  observe(
    status: Pick<LegStatus, 'leg' | 'state' | 'outOfSyncBytes'>,
    nowMs: number,
    isBlockingIo = false,
  ): void {
    const { leg, state } = status;
    const outOfSyncBytes = status.outOfSyncBytes ?? Infinity;
    const retry = this.retries.get(leg);
    if (isActiveState(state)) {
      if (retry === undefined) return;
      retry.inSyncSinceMs = state === 'in-sync' ? (retry.inSyncSinceMs ?? nowMs) : null;
      if (state === 'in-sync') {
        retry.hasResyncStarted = false;
        retry.leastOutOfSyncBytes = 0;
      }
      const shouldReset =
        retry.inSyncSinceMs !== null && nowMs - retry.inSyncSinceMs > BACKOFF_RESET_MS;
      if (shouldReset) this.retries.delete(leg);
      return;
    }
    if (retry === undefined) {
      const nextAttemptMs = nowMs + (isBlockingIo ? 0 : this.delayMs);
      this.retries.set(leg, {
        attempts: 0,
        nextAttemptMs,
        inSyncSinceMs: null,
        hasResyncStarted: false,
        leastOutOfSyncBytes: outOfSyncBytes,
        lastError: null,
        isBlockingIo,
      });
      return;
    }
    const hasProgressed = outOfSyncBytes < retry.leastOutOfSyncBytes;
    if (hasProgressed || !retry.hasResyncStarted) retry.leastOutOfSyncBytes = outOfSyncBytes;
    if (hasProgressed) {
      retry.attempts = 0;
      retry.nextAttemptMs = Math.min(retry.nextAttemptMs, nowMs + this.delayMs);
    }
    if (isBlockingIo && !retry.isBlockingIo) retry.nextAttemptMs = nowMs;
    retry.isBlockingIo = isBlockingIo;
    retry.inSyncSinceMs = null;
  }

  /** Returns true if the leg is inactive and an attempt is due. Call `observe` first. */
  isDue({ leg, state }: Pick<LegStatus, 'leg' | 'state'>, nowMs: number): boolean {
    const retry = this.retries.get(leg);
    if (retry === undefined || isActiveState(state)) return false;
    return (
      (retry.isBlockingIo || retry.attempts < MAX_RE_ADD_ATTEMPTS) && nowMs >= retry.nextAttemptMs
    );
  }

  /**
   * Schedules the next attempt one base delay from now, or at once if client I/O is waiting for the
   * leg. No attempt is counted.
   */
  postpone(leg: string, nowMs: number): void {
    const retry = this.retries.get(leg);
    if (retry === undefined) return;
    retry.nextAttemptMs = nowMs + (retry.isBlockingIo ? 0 : this.delayMs);
  }

  /**
   * Records an attempt, and schedules the next one after `delayMs * 2 ** attempts`. `attempts` is
   * first incremented unless `countsAsAttempt` is false. If client I/O is waiting for the leg, the
   * attempt is not counted and the next one is due at once. Does nothing for a leg without retry
   * state.
   * @param lastError the error with which the attempt failed, or null if the leg was re-added
   * @param isUnwritable the leg responds but cannot be written, so the next attempt waits for one
   *   base delay even if client I/O is waiting
   */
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

  /**
   * Records how much a re-added leg has to receive, which in a full resync is more than it has missed.
   * Only the first re-add counts, because a resync that starts over has made no progress.
   */
  recordResyncStart(leg: string, outOfSyncBytes: number): void {
    const retry = this.retries.get(leg);
    if (retry === undefined || retry.hasResyncStarted) return;
    retry.hasResyncStarted = true;
    retry.leastOutOfSyncBytes = Math.max(retry.leastOutOfSyncBytes, outOfSyncBytes);
  }

  /** Forgets the attempts, and makes the next one due at once, because the leg's disk is new. */
  restart(leg: string): void {
    const retry = this.retries.get(leg);
    if (retry !== undefined)
      Object.assign(retry, {
        attempts: 0,
        nextAttemptMs: 0,
        lastError: null,
        hasResyncStarted: false,
      });
  }

  reset(leg: string): void {
    this.retries.delete(leg);
  }

  keepOnly(legs: readonly Pick<LegStatus, 'leg'>[]): void {
    for (const leg of this.retries.keys()) {
      if (!legs.some((item) => item.leg === leg)) this.retries.delete(leg);
    }
  }
}
