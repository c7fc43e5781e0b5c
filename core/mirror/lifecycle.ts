import { assert } from '../base/assert.ts';
import type { Hold } from './legs/fencing.ts';
import type { LegReach } from './legs/heartbeat.ts';
import type { LegWatch } from './legs/io-accounting.ts';
import type { MirrorRecord } from './superblock/update.ts';
import type { MirrorRecorder } from './superblock/store.ts';
import type { Resync } from './resync/resync.ts';
import type { DirtyLog } from './bitmap/write-intent.ts';
import type { Scrub } from './scrub/scrub.ts';
import { settleRecord } from './mirror-init.ts';
import type { Mirror } from './state.ts';

/** The mirror, and all whose work is to be halted. */
interface WholeSet extends Mirror {
  readonly dirtyLog: DirtyLog;
  readonly resync: Resync;
  readonly scrub: Scrub;
  readonly reach: LegReach;
  readonly hold: Hold;
  noteClean(): void;
  record(): MirrorRecord;
}

/**
 * How a set pauses, ends, and gives way to another. No request of a client may be under way, and none
 * may come: that is the caller's to see to.
 *
 *   quiesce -> settle -> resume             a suspension
 *   quiesce -> settle -> freeze -> retire   another set takes its place; `thaw`: it does not after all
 *   stop                                    the end
 */
export class Lifecycle {
  private readonly set: WholeSet;
  private readonly recorder: MirrorRecorder;
  private readonly watch: LegWatch;
  private stopping = false;

  constructor(set: WholeSet, recorder: MirrorRecorder, watch: LegWatch) {
    this.set = set;
    this.recorder = recorder;
    this.watch = watch;
  }

  get isStopping(): boolean {
    return this.stopping;
  }

  /**
   * Stops healing, flushes, and records the set as clean if its members are equal. `done` gets 0, or
   * the errno because of which the next start will treat the stop as unclean.
   */
  stop(done: (errno: number) => void): void {
    const { set } = this;
    this.stopping = true;
    set.hold.end();
    set.scrub.quit(() => {
      set.resync.pause(() => {
        assert(set.lock.length === 0, 'a mirror was stopped with requests in flight');
        set.dirtyLog.stop(() => {
          set.flush((errno) => {
            this.recordStop(errno, (result) => {
              this.watch.stop();
              done(result);
            });
          });
        });
      });
    });
  }

  /** Suspended: nothing is copied any more until `resume`. */
  quiesce(done: () => void): void {
    const { scrub, resync: recovery, dirtyLog: regionLog, reach } = this.set;
    this.set.hold.noteSuspended(true);
    scrub.pause(() => {
      recovery.pause(() => {
        regionLog.pause(() => reach.pause(done));
      });
    });
  }

  /** Quiet and flushed: records the set as clean, if its members are equal. */
  settle(done: (errno: number) => void): void {
    this.recordStop(0, done);
  }

  resume(): void {
    // The end has waited for a change only so long: its legs may be closed.
    if (this.stopping) return;
    this.set.hold.noteSuspended(false);
    this.set.dirtyLog.resume();
    this.set.resync.resume();
    this.set.scrub.resume();
    this.set.reach.resume();
  }

  /**
   * A quiet set gives way to another: from now on it records nothing, and nothing is on its way to
   * a log on the legs. What it would have recorded.
   */
  freeze(done: (record: MirrorRecord) => void): void {
    const settled = (): void => {
      done(this.set.record());
    };
    this.set.commits.freeze(() => {
      if (this.recorder.settle === undefined) settled();
      else this.recorder.settle(settled);
    });
  }

  /** It does not give way after all. */
  thaw(): void {
    this.set.commits.thaw();
  }

  /** Frozen, and another has taken its place. */
  retire(): void {
    this.watch.stop();
  }

  private recordStop(flushErrno: number, done: (errno: number) => void): void {
    const { commits: journal, lostWrites: losses, doubt } = this.set;
    if (flushErrno === 0 && this.set.hasLost()) flushErrno = losses.errno;
    if (flushErrno === 0 && doubt.count === 0) this.set.noteClean();
    journal.changed();
    journal.wait({
      needVersion: 0,
      recorded: (errno) => {
        settleRecord(journal, this.recorder, errno === 0 ? flushErrno : errno, done);
      },
    });
  }
}
