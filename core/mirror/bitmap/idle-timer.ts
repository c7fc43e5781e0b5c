import { ERRNO } from '../../base/errno.ts';
import type { Timer } from '../../base/ports.ts';
import type { Mirror } from '../state.ts';

const QUIET_MS = 5000;
/** Who is left alone for so many turns is quiet. */
export const TURNS = 3;
/** A pass that failed is tried again later and later: legs that cannot flush are not to be hammered. */
const MOST_PATIENCE_MS = 30_000;

/** What is done for a set when its clients leave it alone. */
export interface Chore {
  /** There is something to do, now or in some turns. */
  readonly isDue: boolean;
  /** One more turn has passed. True: it is time for a pass. */
  turn(): boolean;
  /** `isLast`: nobody writes any more, and the set is flushed when it is done. */
  pass(isLast: boolean, done: (errno: number) => void): void;
}

/** When a chore has its turns, and when it has none. Nothing a client waits for stands behind it. */
export class Upkeep {
  private readonly set: Mirror;
  private readonly chore: Chore;
  private readonly turnMs: number;
  private timer: Timer | null = null;
  private isBusy = false;
  private isStopped = false;
  private isPaused = false;
  /** Passes that failed, one after the other. */
  private failures = 0;
  private whenDone: (() => void) | null = null;

  constructor(set: Mirror, chore: Chore, quietMs = QUIET_MS) {
    this.set = set;
    this.chore = chore;
    this.turnMs = quietMs / TURNS;
  }

  get isArmed(): boolean {
    return this.timer !== null;
  }

  arm(): void {
    if (this.timer !== null || this.isBusy || this.isStopped || this.isPaused) return;
    this.timer = this.set.clock.after(this.nextTurnMs(), () => {
      this.timer = null;
      this.turn();
    });
  }

  private nextTurnMs(): number {
    const later = Math.min(MOST_PATIENCE_MS, this.turnMs * 2 ** this.failures);
    return Math.max(this.turnMs, later);
  }

  /** `done` when the pass under way has ended; no other begins until `resume`. */
  pause(done: () => void): void {
    this.isPaused = true;
    this.timer?.cancel();
    this.timer = null;
    if (this.isBusy) this.whenDone = done;
    else done();
  }

  resume(): void {
    this.isPaused = false;
    this.armIfDue();
  }

  /** A last pass over all there is: nobody writes any more. */
  stop(done: () => void): void {
    this.isStopped = true;
    this.timer?.cancel();
    this.timer = null;
    const last = (): void => {
      this.chore.pass(true, () => {
        done();
      });
    };
    if (this.isBusy) this.whenDone = last;
    else last();
  }

  private turn(): void {
    const isPassDue = this.chore.turn();
    // One more flush that fails would spoil what is being written once more, and that without end.
    if (!(isPassDue || this.set.needsProbe) || this.set.hasLost()) {
      this.armIfDue();
      return;
    }
    this.isBusy = true;
    const done = (errno: number): void => {
      this.isBusy = false;
      this.failures = errno === ERRNO.OK ? 0 : this.failures + 1;
      const { whenDone } = this;
      this.whenDone = null;
      whenDone?.();
      this.armIfDue();
    };
    if (isPassDue) this.chore.pass(false, done);
    else this.probe(done);
  }

  /**
   * Tests whether the legs work again, so that an idle mirror leaves the failed state without a client request. A
   * successful flush ends that state. The superblock goes first, because a flush alone may succeed on legs that
   * reject every write.
   */
  private probe(done: (errno: number) => void): void {
    const recorded = (errno: number): void => {
      if (errno === ERRNO.OK) this.set.flush(done);
      else done(errno);
    };
    this.set.commits.changedQuietly({ needVersion: 0, recorded });
  }

  private armIfDue(): void {
    if (this.chore.isDue || this.set.needsProbe) this.arm();
  }
}
