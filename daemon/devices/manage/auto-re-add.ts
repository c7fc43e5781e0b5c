/** Legs that are out come back by themselves when their devices do. */
import { lstat } from 'node:fs/promises';
import type { Log } from '../../../core/base/ports.ts';
import { ControlError } from '../../../core/control/error.ts';
import { isLegUri, lowerNameOf } from '../../../core/control/leg-name.ts';
import type { LegRecovery, LegStatus } from '../../../core/control/status.ts';
import { isIn } from '../../../core/mirror/legs/leg.ts';
import { mayBeThere } from '../../remote/leg.ts';
import { reasonOf, toErrorInfo } from '../../os/system-error.ts';
import type { LegChanges } from './commands.ts';
import { isNowhere } from '../assemble/plan.ts';
import type { Runner } from '../../runtime/runner.ts';
import { ReturnTrials, TRIES } from './backoff.ts';
import { UnrecordedLeg } from './hot-add.ts';

export interface ReturnPolicy {
  /** False: only an operator takes a leg in again. */
  readonly isAutomatic: boolean;
  /** From the failure to the first try; each try that fails doubles it. */
  readonly delayMs: number;
}

export const DEFAULT_RETURN: ReturnPolicy = { isAutomatic: true, delayMs: 10_000 };

/**
 * Looks at the legs now and then; takes in again those that failed, were missing or are stale, but
 * none that an operator has failed. A leg whose file is not there, or which somebody has to free first, costs no try.
 */
export class LegReturn {
  private readonly name: string;
  private readonly runner: Runner;
  private readonly changes: LegChanges;
  private readonly policy: ReturnPolicy;
  private readonly log: Log;
  /** In performance.now()'s time. */
  private readonly trials: ReturnTrials;
  private timer: NodeJS.Timeout | null = null;
  private stopped = false;

  constructor(name: string, runner: Runner, changes: LegChanges, policy: ReturnPolicy, log: Log) {
    this.name = name;
    this.runner = runner;
    this.changes = changes;
    this.policy = policy;
    this.trials = new ReturnTrials(policy.delayMs);
    this.log = log;
  }

  /** A leg may be out: begins to look, if it does not yet. */
  wake(): void {
    if (this.stopped || !this.policy.isAutomatic) return;
    this.timer ??= setTimeout(() => void this.look(), this.pauseMs()).unref();
  }

  stop(): void {
    this.stopped = true;
    if (this.timer !== null) clearTimeout(this.timer);
  }

  /** Returns how a leg that left the mirror can return, or null if the leg is active or no retry is scheduled. */
  recoveryOf({ leg, state, failedByHand }: LegStatus): LegRecovery | null {
    if (isIn(state)) return null;
    if (failedByHand) return { code: 'needs-re-add' };
    if (isNowhere(leg)) return { code: 'needs-path' };
    if (this.changes.isUnnamed(leg)) return { code: 'needs-confirmation' };
    const trial = this.trials.get(leg);
    if (trial === undefined) return null;
    const failures = { attempts: trial.tries, lastError: trial.refusal };
    if (trial.tries >= TRIES && !trial.isWaitedFor) return { code: 'gave-up', ...failures };
    const inSeconds = Math.max(0, Math.ceil((trial.nextMs - performance.now()) / 1000));
    return { code: 'retrying', inSeconds, ...failures };
  }

  private pauseMs(): number {
    return Math.min(1000, Math.max(50, this.policy.delayMs / 4));
  }

  private async look(): Promise<void> {
    try {
      const { legs, waitsFor } = await this.runner.call('snapshot', null);
      this.trials.keepOnly(legs);
      for (const leg of legs)
        if (!this.stopped) await this.consider(leg, waitsFor.includes(leg.leg));
      this.timer = null;
      const isWaiting = legs.some(
        (leg) => !isIn(leg.state) || this.trials.get(leg.leg) !== undefined,
      );
      if (isWaiting) this.wake();
    } catch (error) {
      // The device is going away, or its thread has ended: there is nothing to look at.
      this.timer = null;
      this.log.warn(
        { device: this.name, why: reasonOf(error) },
        'stopped checking for failed legs to re-add',
      );
    }
  }

  private async consider(status: LegStatus, isWaitedFor: boolean): Promise<void> {
    const { leg, state, failedByHand, slow } = status;
    const isOperators = !isIn(state) && (failedByHand || this.changes.isUnnamed(leg));
    if (isOperators) this.trials.forget(leg);
    if (isOperators || !this.trials.isDue(status, performance.now(), isWaitedFor)) return;
    const obstacle =
      slow && !isWaitedFor ? 'the leg is still too slow' : await this.changes.obstacleAt(leg);
    if (obstacle !== null) {
      // Until an operator decides: no try would tell anything of the leg.
      this.trials.putOff(leg, performance.now(), { code: 'busy', message: obstacle });
      return;
    }
    // What has gone is tried once, too: till it is closed a dead file system is busy, and a deleted file takes room.
    if (this.changes.isOpen(leg) || (await this.isThere(leg))) await this.tryOnce(leg);
    else this.trials.putOff(leg, performance.now());
  }

  private async tryOnce(leg: string): Promise<void> {
    const device = this.name;
    try {
      await this.changes.readd(leg, 'itself');
      this.trials.tried(leg, performance.now(), null);
      this.log.info(
        { device, leg, tries: this.trials.get(leg)?.tries ?? 0 },
        'leg re-added automatically',
      );
    } catch (error) {
      const why = reasonOf(error);
      const isNews = this.trials.get(leg)?.refusal?.message !== why;
      if (isNews) this.log.warn({ device, leg, why }, 'cannot re-add the leg');
      // Its server is there, but not yet its export.
      const isAway = error instanceof ControlError && error.code === 'no-leg' && isLegUri(leg);
      // Each time the set takes it in and loses it again there are events, and somebody is told.
      const isBroken = error instanceof UnrecordedLeg;
      this.trials.tried(leg, performance.now(), toErrorInfo(error), !isAway, isBroken);
    }
  }

  private async isThere(path: string): Promise<boolean> {
    if (lowerNameOf(path) !== undefined) return this.changes.isServing(path);
    if (isLegUri(path)) return mayBeThere(path);
    try {
      await lstat(path);
      return true;
    } catch {
      return false;
    }
  }
}
