import { ERRNO } from '../../base/errno.ts';
import type { Timer } from '../../base/ports.ts';
import type { Mirror } from '../state.ts';

const DEFAULT_IDLE_MS = 5000;
/** Who is left alone for so many turns is quiet. */
export const IDLE_TICKS = 3;
/** A pass that failed is tried again later and later: legs that cannot flush are not to be hammered. */
const MAX_BACKOFF_MS = 30_000;

/** What is done for a set when its clients leave it alone. */
export interface IdleTask {
  /** There is something to do, now or in some turns. */
  readonly hasWork: boolean;
  /** One more turn has passed. True: it is time for a pass. */
  tick(): boolean;
  /** `isLast`: nobody writes any more, and the set is flushed when it is done. */
  runPass(isFinal: boolean, done: (errno: number) => void): void;
}

/** When a chore has its turns, and when it has none. Nothing a client waits for stands behind it. */
export class IdleTimer {
  private readonly mirror: Mirror;
  private readonly task: IdleTask;
  private readonly tickMs: number;
  private timer: Timer | null = null;
  private isBusy = false;
  private isStopped = false;
  private isPaused = false;
  /** Passes that failed, one after the other. */
  private consecutiveFailures = 0;
  private onPassDone: (() => void) | null = null;

  constructor(mirror: Mirror, task: IdleTask, idleMs = DEFAULT_IDLE_MS) {
    this.mirror = mirror;
    this.task = task;
    this.tickMs = idleMs / IDLE_TICKS;
  }

  get isArmed(): boolean {
    return this.timer !== null;
  }

  arm(): void {
    if (this.timer !== null || this.isBusy || this.isStopped || this.isPaused) return;
    this.timer = this.mirror.clock.after(this.computeDelayMs(), () => {
      this.timer = null;
      this.tick();
    });
  }

  private computeDelayMs(): number {
    const backoffMs = Math.min(MAX_BACKOFF_MS, this.tickMs * 2 ** this.consecutiveFailures);
    return Math.max(this.tickMs, backoffMs);
  }

  /** `done` when the pass under way has ended; no other begins until `resume`. */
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

  /** A last pass over all there is: nobody writes any more. */
  stop(done: () => void): void {
    this.isStopped = true;
    this.timer?.cancel();
    this.timer = null;
    const runFinalPass = (): void => {
      this.task.runPass(true, () => {
        done();
      });
    };
    if (this.isBusy) this.onPassDone = runFinalPass;
    else runFinalPass();
  }

  private tick(): void {
    const isPassDue = this.task.tick();
    // One more flush that fails would spoil what is being written once more, and that without end.
    if (!(isPassDue || this.mirror.needsProbe) || this.mirror.hasLostWrites()) {
      this.armIfNeeded();
      return;
    }
    this.isBusy = true;
    const done = (errno: number): void => {
      this.isBusy = false;
      this.consecutiveFailures = errno === ERRNO.OK ? 0 : this.consecutiveFailures + 1;
      const { onPassDone } = this;
      this.onPassDone = null;
      onPassDone?.();
      this.armIfNeeded();
    };
    if (isPassDue) this.task.runPass(false, done);
    else this.probe(done);
  }

  /**
   * Tests whether the legs work again, so that an idle mirror leaves the failed state without a client request. A
   * successful flush ends that state. The superblock goes first, because a flush alone may succeed on legs that
   * reject every write.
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
