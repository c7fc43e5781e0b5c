/** Legs that are out come back by themselves when their devices do. */
import { lstat } from 'node:fs/promises';
import type { Log } from '../../../core/base/ports.ts';
import { ControlError } from '../../../core/control/error.ts';
import { isLegUri, parseStackedDeviceName } from '../../../core/control/leg-name.ts';
import type { LegRecovery, LegStatus } from '../../../core/control/status.ts';
import { isActiveState } from '../../../core/mirror/legs/leg.ts';
import { isExportAvailable } from '../../remote/leg.ts';
import { describeError, toErrorInfo } from '../../os/system-error.ts';
import type { LegManager } from './commands.ts';
import { isUnknownPath } from '../assemble/plan.ts';
import type { Runner } from '../../runtime/runner.ts';
import { ReAddBackoff, MAX_RE_ADD_ATTEMPTS } from './backoff.ts';
import { LegNotPersistedError } from './hot-add.ts';

export interface ReAddPolicy {
  /** False: only an operator takes a leg in again. */
  readonly isAutomatic: boolean;
  /** From the failure to the first try; each try that fails doubles it. */
  readonly delayMs: number;
}

export const DEFAULT_RE_ADD_POLICY: ReAddPolicy = { isAutomatic: true, delayMs: 10_000 };

/**
 * Looks at the legs now and then; takes in again those that failed, were missing or are stale, but
 * none that an operator has failed. A leg whose file is not there, or which somebody has to free first, costs no try.
 */
export class AutoReAdd {
  private readonly name: string;
  private readonly runner: Runner;
  private readonly legManager: LegManager;
  private readonly policy: ReAddPolicy;
  private readonly log: Log;
  /** In performance.now()'s time. */
  private readonly backoff: ReAddBackoff;
  private timer: NodeJS.Timeout | null = null;
  private stopped = false;

  constructor(name: string, runner: Runner, legManager: LegManager, policy: ReAddPolicy, log: Log) {
    this.name = name;
    this.runner = runner;
    this.legManager = legManager;
    this.policy = policy;
    this.backoff = new ReAddBackoff(policy.delayMs);
    this.log = log;
  }

  /** A leg may be out: begins to look, if it does not yet. */
  schedule(): void {
    if (this.stopped || !this.policy.isAutomatic) return;
    this.timer ??= setTimeout(() => void this.poll(), this.pollIntervalMs()).unref();
  }

  stop(): void {
    this.stopped = true;
    if (this.timer !== null) clearTimeout(this.timer);
  }

  /** Returns how a leg that left the mirror can return, or null if the leg is active or no retry is scheduled. */
  recoveryOf({ leg, state, failedByHand }: LegStatus): LegRecovery | null {
    if (isActiveState(state)) return null;
    if (failedByHand) return { code: 'needs-re-add' };
    if (isUnknownPath(leg)) return { code: 'needs-path' };
    if (this.legManager.isUnconfirmed(leg)) return { code: 'needs-confirmation' };
    const retry = this.backoff.get(leg);
    if (retry === undefined) return null;
    const failures = { attempts: retry.attempts, lastError: retry.lastError };
    if (retry.attempts >= MAX_RE_ADD_ATTEMPTS && !retry.isBlockingIo)
      return { code: 'gave-up', ...failures };
    const inSeconds = Math.max(0, Math.ceil((retry.nextAttemptMs - performance.now()) / 1000));
    return { code: 'retrying', inSeconds, ...failures };
  }

  private pollIntervalMs(): number {
    return Math.min(1000, Math.max(50, this.policy.delayMs / 4));
  }

  private async poll(): Promise<void> {
    try {
      const { legs, waitsFor } = await this.runner.call('status', null);
      this.backoff.keepOnly(legs);
      for (const leg of legs)
        if (!this.stopped) await this.pollLeg(leg, waitsFor.includes(leg.leg));
      this.timer = null;
      const isWaiting = legs.some(
        (leg) => !isActiveState(leg.state) || this.backoff.get(leg.leg) !== undefined,
      );
      if (isWaiting) this.schedule();
    } catch (error) {
      // The device is going away, or its thread has ended: there is nothing to look at.
      this.timer = null;
      this.log.warn(
        { device: this.name, why: describeError(error) },
        'stopped checking for failed legs to re-add',
      );
    }
  }

  private async pollLeg(status: LegStatus, isWaitedFor: boolean): Promise<void> {
    const { leg, state, failedByHand, slow } = status;
    const needsOperator =
      !isActiveState(state) && (failedByHand || this.legManager.isUnconfirmed(leg));
    if (needsOperator) this.backoff.reset(leg);
    if (needsOperator || !this.backoff.isDue(status, performance.now(), isWaitedFor)) return;
    const blocker =
      slow && !isWaitedFor ? 'the leg is still too slow' : await this.legManager.findBlocker(leg);
    if (blocker !== null) {
      // Until an operator decides: no try would tell anything of the leg.
      this.backoff.postpone(leg, performance.now(), { code: 'busy', message: blocker });
      return;
    }
    // What has gone is tried once, too: till it is closed a dead file system is busy, and a deleted file takes room.
    if (this.legManager.isOpen(leg) || (await this.isAvailable(leg))) await this.tryReAdd(leg);
    else this.backoff.postpone(leg, performance.now());
  }

  private async tryReAdd(leg: string): Promise<void> {
    const device = this.name;
    try {
      await this.legManager.reAdd(leg, 'itself');
      this.backoff.recordAttempt(leg, performance.now(), null);
      this.log.info(
        { device, leg, tries: this.backoff.get(leg)?.attempts ?? 0 },
        'leg re-added automatically',
      );
    } catch (error) {
      const why = describeError(error);
      const isNewError = this.backoff.get(leg)?.lastError?.message !== why;
      if (isNewError) this.log.warn({ device, leg, why }, 'cannot re-add the leg');
      // Its server is there, but not yet its export.
      const isUnreachable =
        error instanceof ControlError && error.code === 'no-leg' && isLegUri(leg);
      // Each time the set takes it in and loses it again there are events, and somebody is told.
      const isUnwritable = error instanceof LegNotPersistedError;
      this.backoff.recordAttempt(
        leg,
        performance.now(),
        toErrorInfo(error),
        !isUnreachable,
        isUnwritable,
      );
    }
  }

  private async isAvailable(path: string): Promise<boolean> {
    if (parseStackedDeviceName(path) !== undefined) return this.legManager.isServing(path);
    if (isLegUri(path)) return isExportAvailable(path);
    try {
      await lstat(path);
      return true;
    } catch {
      return false;
    }
  }
}
