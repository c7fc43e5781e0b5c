/*
 * Schedules the background task that a RAID 1 mirror runs after writes have stopped:
 * clearing the write-intent bitmap (lazy-clear.ts).
 *
 * The timer ticks only while there is work. On each tick, the task decides whether a pass is due. A
 * pass is one execution of the task's I/O. After a write or flush has failed on all legs, the same
 * timer also probes the legs, which means testing whether they accept writes again.
 */

import { ERRNO } from '../../base/errno.ts';
import type { Timer } from '../../base/ports.ts';
import type { BitmapContext } from '../state.ts';

export const DEFAULT_IDLE_MS = 5000;
/** The number of ticks without a write after which a region counts as idle. */
export const IDLE_TICKS = 3;
/**
 * The upper limit of the backoff. The delay between ticks doubles after each failed pass or probe,
 * so that legs that cannot flush are not retried constantly.
 */
const MAX_BACKOFF_MS = 30_000;

export interface IdleTask {
  /** True if the task has work, either now or after further ticks. */
  readonly hasWork: boolean;
  tick(): boolean;
  /**
   * Runs one pass and calls `done` with 0 or an errno. `isFinal` is true when the mirror is
   * stopping or pausing: no writes will arrive, and the mirror is flushed after the pass.
   */
  runPass(isFinal: boolean, done: (errno: number) => void): void;
}

/**
 * Delivers the ticks of one `IdleTask` and runs its passes, one at a time. Client requests never
 * wait for a pass.
 */
export class IdleTimer {
  private readonly mirror: BitmapContext;
  private readonly task: IdleTask;
  private readonly tickMs: number;
  private timer: Timer | null = null;
  private isBusy = false;
  private isStopped = false;
  private isPaused = false;
  private consecutiveFailures = 0;
  private onPassDone: (() => void) | null = null;

  constructor(mirror: BitmapContext, task: IdleTask, idleMs: number) {
    this.mirror = mirror;
    this.task = task;
    this.tickMs = idleMs / IDLE_TICKS;
  }

  get isArmed(): boolean {
    return this.timer !== null;
  }

  /** False while the timer is paused or stopped. */
  get isEnabled(): boolean {
    return !this.isStopped && !this.isPaused;
  }

  arm(): void {
    if (this.timer !== null || this.isBusy || !this.isEnabled) return;
    this.timer = this.mirror.clock.after(this.computeDelayMs(), () => {
      this.timer = null;
      this.tick();
    });
  }

  private computeDelayMs(): number {
    const backoffMs = Math.min(MAX_BACKOFF_MS, this.tickMs * 2 ** this.consecutiveFailures);
    return Math.max(this.tickMs, backoffMs);
  }

  /** Stops the ticks until `resume`, and calls `done` as soon as no pass is running. */
  pause(done: () => void): void {
    this.isPaused = true;
    this.timer?.cancel();
    this.timer = null;
    if (this.isBusy) this.onPassDone = done;
    else done();
  }

  resume(): void {
    this.isPaused = false;
    this.armIfNeeded();
  }

  /**
   * Stops the ticks permanently, waits for a running pass, runs the final pass, and then calls
   * `done`. An error of the final pass is ignored. Clients must have stopped writing.
   */
  stop(done: () => void): void {
    this.isStopped = true;
    this.timer?.cancel();
    this.timer = null;
    if (this.isBusy) this.onPassDone = () => this.runFinalPass(done);
    else this.runFinalPass(done);
  }

  /**
   * Runs a pass that does not wait for regions to become idle, ignores its result, and calls
   * `done`. The timer must be paused or stopped, with no pass running.
   */
  runFinalPass(done: () => void): void {
    this.isBusy = true;
    this.task.runPass(true, () => {
      this.endPass();
      done();
    });
  }

  private endPass(): void {
    this.isBusy = false;
    const { onPassDone } = this;
    this.onPassDone = null;
    onPassDone?.();
  }

  private tick(): void {
    const isPassDue = this.task.tick();
    // Do not flush while the resync is rewriting writes that a failed flush may have lost. Each
    // further failed flush would force the resync to repeat that work, so it might never finish.
    if (!(isPassDue || this.mirror.needsProbe) || this.mirror.regionStates.hasLostWrites()) {
      this.armIfNeeded();
      return;
    }
    this.isBusy = true;
    const done = (errno: number): void => {
      this.consecutiveFailures = errno === ERRNO.OK ? 0 : this.consecutiveFailures + 1;
      this.endPass();
      this.armIfNeeded();
    };
    if (isPassDue) this.task.runPass(false, done);
    else this.probe(done);
  }

  /**
   * Tests whether the legs work again, so that an idle mirror stops being reported as failed
   * without waiting for a client request. The probe writes the superblock and, if that succeeds,
   * flushes the legs. A successful flush ends the failed state. The superblock write is needed
   * because a flush alone may succeed on legs that reject every write.
   */
  private probe(done: (errno: number) => void): void {
    const onCommitted = (errno: number): void => {
      if (errno === ERRNO.OK) this.mirror.flush(done);
      else done(errno);
    };
    this.mirror.updateQueue.requestBackgroundUpdate({ requiredVersion: 0, onCommitted });
  }

  private armIfNeeded(): void {
    if (this.task.hasWork || this.mirror.needsProbe) this.arm();
  }
}

/** The task of a read-only mirror, whose timer only probes the legs. */
export const NO_IDLE_TASK: IdleTask = {
  hasWork: false,
  tick: () => false,
  runPass: (_isFinal, done) => done(ERRNO.OK),
};
