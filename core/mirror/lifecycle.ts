/*
 * Suspends, resumes and stops a mirror, and runs the changes that need a pause of its I/O.
 *
 * A running mirror is never replaced, because much of what it knows exists only in memory: bad
 * blocks, unreported writeback errors, a running scrub. To turn checksums on or off and to grow
 * (grow.ts), the mirror instead waits until it is idle and changes in place, as md's
 * `raid1_resize` does.
 *
 * Each transition is a task, and they run one at a time.
 */

import { assert } from '../base/assert.ts';
import { ERRNO } from '../base/errno.ts';
import { awaitCallback, Mutex, startTask, type Task } from '../block/task.ts';
import {
  ChangeError,
  type ChangeableMirror,
  type ChangeFailure,
  type ClientQueue,
} from './change.ts';
import { Growth, type GrowRequest } from './grow.ts';
import { Shrink, type ShrinkRequest } from './shrink.ts';
import type { LegIoAccounting } from './legs/io-accounting.ts';
import type { SuperblockStore } from './superblock/store.ts';

type ChangeCallback = (failure: ChangeFailure | null) => void;

/**
 * Sequences the transitions of a mirror. For these two, the caller must ensure that no client
 * request is in flight and that none arrives:
 *
 *     suspend:  quiesce -> commitClean -> resume
 *     stop:     stop
 */
export class MirrorLifecycle {
  private readonly mirror: ChangeableMirror;
  private readonly superblockStore: SuperblockStore;
  private readonly accounting: LegIoAccounting;
  private readonly mutex: Mutex;
  private stopping = false;
  private pendingTasks = 0;
  private isQuiesced = false;

  constructor(
    mirror: ChangeableMirror,
    superblockStore: SuperblockStore,
    accounting: LegIoAccounting,
  ) {
    this.mirror = mirror;
    this.superblockStore = superblockStore;
    this.accounting = accounting;
    this.mutex = new Mutex(mirror.loop);
  }

  /** True during a stop, a suspension or a change, for which an operator and often the clients wait. */
  get isInTransition(): boolean {
    return this.stopping || this.isQuiesced || this.pendingTasks > 0;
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
    this.stopping = true;
    this.mirror.peerLossGate.shutdown();
    this.mirror.scrub.shutdown(() => this.run(this.finishStop(), done));
  }

  private *finishStop(): Task<number> {
    const { mirror } = this;
    yield* this.pauseResyncAndChecksums();
    assert(mirror.rangeLock.length === 0, 'a mirror was stopped with requests in flight');
    yield* this.wait((done) => mirror.dirtyLog.stop(done));
    const flushErrno = yield* this.flush();
    mirror.legErrors.leaveRepairsToScrub();
    const errno = yield* this.commitAndDrain(flushErrno);
    this.accounting.stop();
    return errno;
  }

  /**
   * Pauses the background tasks and the heartbeat until `resume`. Calls `done` when their I/O has
   * completed. Until `resume`, a superblock update fails instead of waiting for a lost leg.
   */
  quiesce(done: () => void): void {
    this.isQuiesced = true;
    this.run(this.pauseBackgroundTasks(), () => this.mirror.heartbeat.pause(done));
  }

  /**
   * Writes a superblock update, which marks the mirror as clean if possible. The mirror must be
   * quiesced and flushed. `done` receives 0 or an errno, as described for `commitAndDrain`.
   */
  commitClean(done: (errno: number) => void): void {
    this.run(this.commitAndDrain(ERRNO.OK), done);
  }

  /** Undoes `quiesce`. Does nothing once `stop` has been called. */
  resume(): void {
    // The daemon may shut down without waiting for a slow suspend to finish, so this call can
    // arrive after the legs were closed.
    if (this.stopping) return;
    this.isQuiesced = false;
    this.mirror.peerLossGate.setDeviceSuspended(false);
    this.mirror.dirtyLog.resume();
    this.mirror.checksums?.resume();
    this.mirror.resync.resume();
    this.mirror.zeroing.resume();
    this.mirror.scrub.resume();
    this.mirror.heartbeat.resume();
  }

  /**
   * Turns the data checksums on or off during a short pause of `clients`, and requests a superblock
   * update. After a failure, nothing has changed.
   */
  setChecksums(isEnabled: boolean, clients: ClientQueue, done: ChangeCallback): void {
    this.runChange(this.whilePaused(clients, this.switchChecksums(isEnabled)), done);
  }

  /**
   * Grows the mirror, with a few short pauses of `clients`. After a failure the mirror has the old
   * size, unless `request.onGrown` was called.
   */
  grow(request: GrowRequest, clients: ClientQueue, done: ChangeCallback): void {
    this.runChange(new Growth(this.mirror, this, clients, request).run(), done);
  }

  /**
   * Shrinks the mirror during a short pause of `clients`. After a failure the mirror has the old size,
   * unless `request.onShrunk` was called.
   */
  shrink(request: ShrinkRequest, clients: ClientQueue, done: ChangeCallback): void {
    this.runChange(this.whilePaused(clients, new Shrink(this.mirror, this, request).run()), done);
  }

  private *switchChecksums(isEnabled: boolean): Task {
    // The outcome does not matter, because the flush path handles its own errors.
    yield* this.flush();
    this.mirror.switchChecksums(isEnabled);
  }

  /**
   * Runs `task` while neither clients nor background tasks have I/O in flight. Nothing here waits
   * for an inactive leg, which is why the heartbeat and its probes keep running.
   * @throws ChangeError
   */
  *whilePaused(clients: ClientQueue, task: Task): Task {
    const { mirror } = this;
    if (this.stopping) throw new ChangeError({ code: 'stopping' });
    // A promotion or a first flush can take minutes, so both happen while clients still run.
    try {
      yield* this.waitUnlessPeerLost((done) => mirror.resync.pause(done));
      yield* this.waitUnlessPeerLost<number>((done) => mirror.flush(done));
      yield* this.drainClients(clients);
    } catch (error) {
      if (!this.isStopping) mirror.resync.resume();
      throw error;
    }
    try {
      yield* this.pauseBackgroundTasks();
      yield* task;
    } finally {
      this.resume();
      clients.resumeIo();
    }
  }

  private *drainClients(clients: ClientQueue): Task {
    try {
      yield* this.waitUnlessPeerLost((complete) => clients.suspendIo({ complete }));
    } catch (error) {
      if (clients.isSuspended && !clients.cancelSuspend()) clients.resumeIo();
      throw error;
    }
  }

  /**
   * Waits for the callback of `start`, unless the peer-loss policy suspends I/O first. The wait
   * could then never end, because the leg cannot be re-added while the command is running.
   * @throws ChangeError
   */
  *waitUnlessPeerLost<T = void>(start: (done: (value: T) => void) => void): Task<T> {
    const { peerLossGate, updateQueue } = this.mirror;
    if (updateQueue.isSuspended) throw new ChangeError({ code: 'peer-lost' });
    let isWaiting = true;
    const result = yield* this.wait<{ value: T } | null>((done) => {
      const finish = (first: { value: T } | null): void => {
        if (isWaiting) done(first);
        isWaiting = false;
      };
      peerLossGate.onSuspend = () => finish(null);
      start((value) => finish({ value }));
    });
    if (result === null) throw new ChangeError({ code: 'peer-lost' });
    return result.value;
  }

  private *flush(): Task<number> {
    return yield* this.wait<number>((done) => this.mirror.flush(done));
  }

  /** Flushes a paused mirror and records it as clean if possible. Returns 0 or an errno. */
  *flushAndCommit(): Task<number> {
    return yield* this.commitIdle(yield* this.flush());
  }

  /**
   * Commits a superblock update. The update marks the mirror as clean only if the preceding flush
   * succeeded (`flushErrno` is 0), all data that an earlier failed flush may have dropped has been
   * rewritten, and the in-sync legs cannot differ anywhere. Returns the first of these that
   * applies: the errno of the update, `flushErrno`, the errno of that earlier flush, or 0.
   */
  private *commitIdle(flushErrno: number): Task<number> {
    const { mirror } = this;
    if (flushErrno === ERRNO.OK && mirror.regionStates.hasLostWrites())
      flushErrno = mirror.writebackErrors.errno;
    if (flushErrno === ERRNO.OK && mirror.regionStates.inconsistent.count === 0)
      mirror.updateQueue.markClean();
    mirror.updateQueue.requestUpdate();
    const errno = yield* this.waitForCommit();
    return errno === ERRNO.OK ? flushErrno : errno;
  }

  /** Waits until all changes so far are durable, and returns 0 or an errno. */
  *waitForCommit(): Task<number> {
    const { updateQueue } = this.mirror;
    if (!updateQueue.blocksWrites) return ERRNO.OK;
    return yield* this.wait<number>((onCommitted) => {
      updateQueue.wait({ requiredVersion: 0, onCommitted });
    });
  }

  /**
   * Like `commitIdle`, but also waits for the background writes of the superblock store and for the
   * updates that their failures cause, so that the caller can close the legs.
   */
  private *commitAndDrain(flushErrno: number): Task<number> {
    const { superblockStore: store } = this;
    let errno = yield* this.commitIdle(flushErrno);
    for (;;) {
      yield* this.wait((done) => (store.drain === undefined ? done() : store.drain(done)));
      if (errno !== ERRNO.OK || !this.mirror.updateQueue.blocksWrites) return errno;
      errno = yield* this.waitForCommit();
    }
  }

  private *pauseBackgroundTasks(): Task {
    const { peerLossGate, scrub, dirtyLog } = this.mirror;
    peerLossGate.setDeviceSuspended(true);
    yield* this.wait((done) => scrub.pause(done));
    yield* this.pauseResyncAndChecksums();
    yield* this.wait((done) => dirtyLog.pause(done));
  }

  /** Pauses the zeroing and the resync, and then writes the pending checksums, to which the resync may add. */
  private *pauseResyncAndChecksums(): Task {
    const { zeroing, resync, checksums } = this.mirror;
    yield* this.wait((done) => zeroing.pause(done));
    yield* this.wait((done) => resync.pause(done));
    if (checksums !== null) yield* this.wait((done) => checksums.pause(done));
  }

  private wait<T = void>(start: (done: (value: T) => void) => void): Task<T> {
    return awaitCallback(this.mirror.loop, start);
  }

  private run<T>(task: Task<T>, done: (value: T) => void): void {
    this.pendingTasks += 1;
    startTask(this.mirror.loop, this.mutex.run(task), (value) => {
      this.pendingTasks -= 1;
      done(value);
    });
  }

  private runChange(change: Task, done: ChangeCallback): void {
    function* attempt(): Task<ChangeFailure | null> {
      try {
        yield* change;
        return null;
      } catch (error) {
        if (error instanceof ChangeError) return error.failure;
        throw error;
      }
    }
    this.run(attempt(), done);
  }
}
