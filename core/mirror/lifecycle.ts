import { assert } from '../base/assert.ts';
import type { PeerLossGate } from './legs/fencing.ts';
import type { LegHeartbeat } from './legs/heartbeat.ts';
import type { LegIoAccounting } from './legs/io-accounting.ts';
import type { SuperblockUpdate } from './superblock/update.ts';
import type { SuperblockStore } from './superblock/store.ts';
import type { Resync } from './resync/resync.ts';
import type { DirtyLog } from './bitmap/write-intent.ts';
import type { Scrub } from './scrub/scrub.ts';
import { drainUpdates } from './mirror-init.ts';
import type { Mirror } from './state.ts';

/** The mirror, and all whose work is to be halted. */
interface LifecycleTarget extends Mirror {
  readonly dirtyLog: DirtyLog;
  readonly resync: Resync;
  readonly scrub: Scrub;
  readonly heartbeat: LegHeartbeat;
  readonly peerLossGate: PeerLossGate;
  markClean(): void;
  buildUpdate(): SuperblockUpdate;
}

/**
 * How a set pauses, ends, and gives way to another. No request of a client may be under way, and none
 * may come: that is the caller's to see to.
 *
 *   quiesce -> settle -> resume             a suspension
 *   quiesce -> settle -> freeze -> retire   another set takes its place; `thaw`: it does not after all
 *   stop                                    the end
 */
export class MirrorLifecycle {
  private readonly mirror: LifecycleTarget;
  private readonly superblockStore: SuperblockStore;
  private readonly accounting: LegIoAccounting;
  private stopping = false;

  constructor(
    mirror: LifecycleTarget,
    superblockStore: SuperblockStore,
    accounting: LegIoAccounting,
  ) {
    this.mirror = mirror;
    this.superblockStore = superblockStore;
    this.accounting = accounting;
  }

  get isStopping(): boolean {
    return this.stopping;
  }

  /**
   * Stops healing, flushes, and records the set as clean if its members are equal. `done` gets 0, or
   * the errno because of which the next start will treat the stop as unclean.
   */
  stop(done: (errno: number) => void): void {
    const { mirror } = this;
    this.stopping = true;
    mirror.peerLossGate.shutdown();
    mirror.scrub.shutdown(() => {
      mirror.resync.pause(() => {
        assert(mirror.rangeLock.length === 0, 'a mirror was stopped with requests in flight');
        mirror.dirtyLog.stop(() => {
          mirror.flush((errno) => {
            this.commitStop(errno, (result) => {
              this.accounting.stop();
              done(result);
            });
          });
        });
      });
    });
  }

  /** Suspended: nothing is copied any more until `resume`. */
  quiesce(done: () => void): void {
    const { scrub, resync, dirtyLog, heartbeat } = this.mirror;
    this.mirror.peerLossGate.setDeviceSuspended(true);
    scrub.pause(() => {
      resync.pause(() => {
        dirtyLog.pause(() => heartbeat.pause(done));
      });
    });
  }

  /** Quiet and flushed: records the set as clean, if its members are equal. */
  commitClean(done: (errno: number) => void): void {
    this.commitStop(0, done);
  }

  resume(): void {
    // The end has waited for a change only so long: its legs may be closed.
    if (this.stopping) return;
    this.mirror.peerLossGate.setDeviceSuspended(false);
    this.mirror.dirtyLog.resume();
    this.mirror.resync.resume();
    this.mirror.scrub.resume();
    this.mirror.heartbeat.resume();
  }

  /**
   * A quiet set gives way to another: from now on it records nothing, and nothing is on its way to
   * a log on the legs. What it would have recorded.
   */
  freeze(done: (update: SuperblockUpdate) => void): void {
    const onDrained = (): void => {
      done(this.mirror.buildUpdate());
    };
    this.mirror.updateQueue.freeze(() => {
      if (this.superblockStore.drain === undefined) onDrained();
      else this.superblockStore.drain(onDrained);
    });
  }

  /** It does not give way after all. */
  thaw(): void {
    this.mirror.updateQueue.thaw();
  }

  /** Frozen, and another has taken its place. */
  retire(): void {
    this.accounting.stop();
  }

  private commitStop(flushErrno: number, done: (errno: number) => void): void {
    const { updateQueue, writebackErrors, inconsistent } = this.mirror;
    if (flushErrno === 0 && this.mirror.hasLostWrites()) flushErrno = writebackErrors.errno;
    if (flushErrno === 0 && inconsistent.count === 0) this.mirror.markClean();
    updateQueue.requestUpdate();
    updateQueue.wait({
      requiredVersion: 0,
      onCommitted: (errno) => {
        drainUpdates(updateQueue, this.superblockStore, errno === 0 ? flushErrno : errno, done);
      },
    });
  }
}
