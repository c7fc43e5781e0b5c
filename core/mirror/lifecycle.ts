/*
 * Suspends, resumes and stops a RAID 1 mirror. When the device is reloaded with a new device-mapper
 * table, this module also hands the legs over to the successor, the mirror object built from that
 * table.
 *
 * The mirror's persistent state (the leg states and a clean flag) is written through a queue of
 * superblock updates. After a stop that is recorded as clean, the next start need not compare the
 * in-sync legs. `dirtyLog` is the write-intent bitmap, and its cleaner is the background task that
 * clears bits. If the mirror loses a leg from which another host could assemble the mirror,
 * `peerLossGate` can make requests wait until that leg returns.
 */

import { assert } from '../base/assert.ts';
import type { Checksums } from './checksums/checksums.ts';
import type { PeerLossGate } from './legs/fencing.ts';
import type { LegHeartbeat } from './legs/heartbeat.ts';
import type { LegIoAccounting } from './legs/io-accounting.ts';
import type { SuperblockUpdate } from './superblock/update.ts';
import type { SuperblockStore } from './superblock/store.ts';
import type { Resync } from './resync/resync.ts';
import type { DirtyLog } from './bitmap/write-intent.ts';
import type { Scrub } from './scrub/scrub.ts';
import { drainUpdates } from './mirror-init.ts';
import type { RepairContext } from './state.ts';

/** A mirror, together with the background tasks that have to be paused or stopped. */
interface LifecycleTarget extends RepairContext {
  readonly dirtyLog: DirtyLog;
  readonly checksums: Checksums | null;
  readonly resync: Resync;
  readonly scrub: Scrub;
  readonly heartbeat: LegHeartbeat;
  readonly peerLossGate: PeerLossGate;
  markClean(): void;
  buildUpdate(): SuperblockUpdate;
}

/**
 * Sequences the lifecycle transitions of a mirror. The caller must ensure that no client request is
 * in flight and that no new request arrives.
 *
 *     suspend:  quiesce -> commitClean -> resume
 *     reload:   quiesce -> commitClean -> freeze -> retire (or thaw, if the reload fails)
 *     stop:     stop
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
   * Stops all background tasks, flushes the legs, and records the mirror as clean if its in-sync
   * legs are identical. From now on, requests fail instead of waiting for a lost leg. `done`
   * receives 0, or the errno of a failure that makes the next start treat this stop as unclean. A
   * mirror whose in-sync legs may still differ is also recorded as unclean, but that is not an
   * error.
   */
  stop(done: (errno: number) => void): void {
    const { mirror } = this;
    this.stopping = true;
    mirror.peerLossGate.shutdown();
    mirror.scrub.shutdown(() => {
      this.pauseResyncAndChecksums(() => {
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

  /** Pauses the resync, and then writes the pending checksums, to which the resync may add. */
  private pauseResyncAndChecksums(done: () => void): void {
    const { resync, checksums } = this.mirror;
    resync.pause(() => {
      if (checksums === null) done();
      else checksums.pause(done);
    });
  }

  /**
   * Pauses the scrub, the resync, the checksum tasks, the bitmap cleaner and the heartbeat until `resume`. Calls `done`
   * when their I/O has completed. Until `resume`, a superblock update fails instead of waiting for
   * a lost leg.
   */
  quiesce(done: () => void): void {
    const { scrub, dirtyLog, heartbeat } = this.mirror;
    this.mirror.peerLossGate.setDeviceSuspended(true);
    scrub.pause(() => {
      this.pauseResyncAndChecksums(() => {
        dirtyLog.pause(() => heartbeat.pause(done));
      });
    });
  }

  /**
   * Writes a superblock update, which marks the mirror as clean if its in-sync legs are identical
   * and all data that an earlier failed flush may have dropped has been rewritten. The mirror must
   * be quiesced and flushed. `done` receives 0 or an errno, as described for `commitStop`.
   */
  commitClean(done: (errno: number) => void): void {
    this.commitStop(0, done);
  }

  /** Undoes `quiesce`. Does nothing once `stop` has been called. */
  resume(): void {
    // Do not resume a mirror that is stopping. The daemon may shut down without waiting for a slow
    // suspend or reload to finish, so this call can arrive after the legs were closed.
    if (this.stopping) return;
    this.mirror.peerLossGate.setDeviceSuspended(false);
    this.mirror.dirtyLog.resume();
    this.mirror.checksums?.resume();
    this.mirror.resync.resume();
    this.mirror.scrub.resume();
    this.mirror.heartbeat.resume();
  }

  /**
   * Stops all superblock updates of a quiesced mirror, so that a successor can take over the legs.
   * Once no metadata write is in flight, `done` receives the state that the next update would have
   * recorded.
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

  /** Undoes `freeze` when the successor could not take over. */
  thaw(): void {
    this.mirror.updateQueue.thaw();
  }

  /** Stops the remaining timers of a frozen mirror after its successor has taken over. */
  retire(): void {
    this.accounting.stop();
  }

  /**
   * Writes a superblock update and waits for all metadata writes. The update marks the mirror as
   * clean only if the preceding flush succeeded (`flushErrno` is 0), all data that an earlier
   * failed flush may have dropped has been rewritten, and the in-sync legs cannot differ anywhere.
   * `done` receives the first of these that applies: the errno of the update, `flushErrno`, the
   * errno of that earlier flush, or 0.
   */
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
