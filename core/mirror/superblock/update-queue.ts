/*
 * Serializes the superblock updates of a RAID 1 mirror, and makes requests wait until the state
 * changes that they depend on are durable.
 *
 * This enforces invariant D2 (../invariants.md): a write that missed a leg is acknowledged only
 * after the remaining legs have recorded that leg's failure. Otherwise, after a crash, the failed
 * leg could be taken for in-sync and the write would be lost.
 *
 * Every requested update increments `version`, an in-memory counter. One commit is in flight at a
 * time and writes the newest state, so changes that arrive during a commit share the next one. The
 * four kinds of request differ in what they block until the change is durable:
 *
 *     requestBarrierUpdate      reads, write acknowledgments and flushes
 *     requestUpdate             write acknowledgments and flushes
 *     requestLostWriteUpdate    flushes and FUA writes
 *     requestBackgroundUpdate   nothing
 *
 * The I/O paths test `blocksReads`, `blocksWrites` or `blocksFlushes`, and call `wait` if
 * necessary.
 *
 * The queue also owns the fields of an update that order it against I/O: the generation, the cleared
 * generation and the clean flag.
 *
 * The queue is suspended while the `--on-peer-loss` policy waits for an unreachable leg from which
 * another host could start the mirror (../legs/fencing.ts).
 */

import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { Ring } from '../../base/ring.ts';
import type { Completion, Loop } from '../../block/loop.ts';
import { UPDATE_SUPERSEDED, type SuperblockUpdate } from './update.ts';

interface UpdateSink {
  commit(update: SuperblockUpdate, done: (errno: number) => void): void;
}

/** What assembly has found. `clearedGeneration` defaults to `generation`. */
interface InitialState {
  readonly generation: number;
  readonly clearedGeneration?: number;
  readonly isClean: boolean;
}

/** A request or task that can continue only when a version of the mirror's state is durable. */
export interface CommitWaiter {
  /** The version that must be durable. The queue sets this field. */
  requiredVersion: number;
  /**
   * True for a management command, which fails with EIO while the queue is suspended instead of
   * waiting.
   */
  readonly isCommand?: boolean;
  /** Receives 0 if the version is durable, or an errno if the version may not be durable. */
  onCommitted(errno: number): void;
}

/**
 * The queue of one mirror. `buildUpdate` returns the mirror's current state at the start of each
 * commit, and `onDurable` is called after each successful commit, before the waiters.
 */
export class SuperblockUpdateQueue implements Completion {
  private readonly loop: Loop;
  private readonly store: UpdateSink;
  private readonly buildUpdate: () => SuperblockUpdate;
  private readonly onDurable: (update: SuperblockUpdate) => void;
  private readonly waiters = new Ring<CommitWaiter>(64);
  private version = 0;
  private durableVersion = 0;
  /** The version of the last change that write acknowledgments depend on. */
  private ackVersion = 0;
  /**
   * The version of the last change that flushes and FUA writes depend on because writes were lost.
   */
  private lostWriteVersion = 0;
  /** The version of the last change that reads depend on. */
  private readBarrierVersion = 0;
  private isCommitting = false;
  /** True while the peer-loss policy waits for a leg. No commit starts during that time. */
  private suspended = false;
  private failsWhileSuspended = false;
  private isDeferred = false;
  private currentGeneration: number;
  private currentClearedGeneration: number;
  private clean: boolean;
  /** True if the committed superblock marks the mirror as dirty, so that data may be written. */
  private isDirtyOnDisk = false;
  private committed: SuperblockUpdate | null = null;

  constructor(
    loop: Loop,
    store: UpdateSink,
    initial: InitialState,
    buildUpdate: () => SuperblockUpdate,
    onDurable: (update: SuperblockUpdate) => void,
  ) {
    this.loop = loop;
    this.store = store;
    this.buildUpdate = buildUpdate;
    this.onDurable = onDurable;
    this.currentGeneration = initial.generation;
    this.currentClearedGeneration = initial.clearedGeneration ?? initial.generation;
    this.clean = initial.isClean;
  }

  /** The generation for the next update. */
  get generation(): number {
    return this.currentGeneration;
  }

  /**
   * The generation at which bits of the write-intent bitmap were last cleared. A leg with an older
   * generation needs a full resync (invariant D1).
   */
  get clearedGeneration(): number {
    return this.currentClearedGeneration;
  }

  /**
   * The clean flag for the next update. False from the first write until the mirror is suspended or
   * stopped.
   */
  get isClean(): boolean {
    return this.clean;
  }

  /** The most recent update that has committed, or null before the first one. */
  get lastCommitted(): SuperblockUpdate | null {
    return this.committed;
  }

  /** Starts a new generation and returns it. The caller must then request an update. */
  advanceGeneration(): number {
    this.currentGeneration += 1;
    return this.currentGeneration;
  }

  /**
   * Prepares for clearing bits in the write-intent bitmap, with two superblock updates: the first
   * stores a new generation on every active leg, and the second records that generation as the
   * cleared generation. A leg with an older generation may have missed writes whose bits are gone,
   * and therefore needs a full resync (invariant D1). If one update did both, a leg that merely
   * missed that update in a crash would also need a full resync. `done` receives 0 or an errno.
   */
  advanceClearedGeneration(done: (errno: number) => void): void {
    const generation = this.advanceGeneration();
    const onCommitted = (errno: number): void => {
      if (errno !== 0) {
        done(errno);
        return;
      }
      this.currentClearedGeneration = generation;
      this.requestBackgroundUpdate({ requiredVersion: 0, onCommitted: done });
    };
    this.requestBackgroundUpdate({ requiredVersion: 0, onCommitted });
  }

  /**
   * Returns true if the committed superblock marks the mirror as dirty, so that data may be
   * written. Otherwise requests that update and returns false; the caller must `wait`.
   */
  ensureMarkedDirty(): boolean {
    if (this.clean) {
      this.clean = false;
      this.requestUpdate();
    }
    if (this.isDirtyOnDisk) return true;
    if (!this.blocksWrites) this.requestUpdate();
    return false;
  }

  /** Sets the clean flag. The mirror must be idle and its in-sync legs identical. */
  markClean(): void {
    this.clean = true;
  }

  /** Clears the clean flag because the in-sync legs may differ, although nothing was written. */
  markUnclean(): void {
    this.clean = false;
  }

  /**
   * True while write acknowledgments must wait, because a change that they depend on is not
   * durable.
   */
  get blocksWrites(): boolean {
    return this.durableVersion < this.ackVersion;
  }

  /**
   * True while flushes and FUA writes must wait, either like other writes or because a loss of
   * writes is not recorded yet.
   */
  get blocksFlushes(): boolean {
    return this.blocksWrites || this.durableVersion < this.lostWriteVersion;
  }

  /** True while reads must wait, because a change that decides what they return is not durable. */
  get blocksReads(): boolean {
    return this.durableVersion < this.readBarrierVersion;
  }

  /**
   * Requests an update that blocks reads as well as writes. Used, for example, when an in-sync leg
   * fails, because after a crash that leg must not be trusted again and return different data than
   * a client has read.
   */
  requestBarrierUpdate(): void {
    this.version += 1;
    this.ackVersion = this.version;
    this.readBarrierVersion = this.version;
    this.startCommit();
  }

  requestUpdate(): void {
    this.version += 1;
    this.ackVersion = this.version;
    this.startCommit();
  }

  /**
   * Requests an update after a flush failed on all in-sync legs, which may have lost writes
   * (invariant D8). Only flushes and FUA writes are blocked, because legs that cannot flush may
   * never store this update.
   */
  requestLostWriteUpdate(): void {
    this.version += 1;
    this.lostWriteVersion = this.version;
    this.startCommit();
  }

  /** Requests an update that blocks no client I/O, and notifies `waiter` of the result. */
  requestBackgroundUpdate(waiter: CommitWaiter): void {
    this.version += 1;
    waiter.requiredVersion = this.version;
    this.waiters.push(waiter);
    this.startCommit();
  }

  /**
   * Calls `waiter.onCommitted`, asynchronously, when all changes so far are durable or a commit
   * fails. Starts a commit if none is in flight, which retries an earlier failed one. Call this
   * only while `blocksReads`, `blocksWrites` or `blocksFlushes` is true.
   */
  wait(waiter: CommitWaiter): void {
    assert(this.blocksFlushes, 'waiting for a metadata update that is already durable');
    waiter.requiredVersion = this.version;
    this.waiters.push(waiter);
    this.startCommit();
  }

  get isSuspended(): boolean {
    return this.suspended;
  }

  /**
   * Starts no more commits until `resume`, so that all client I/O that depends on an update waits.
   */
  suspend(): void {
    this.suspended = true;
  }

  /** Ends the suspension. Commits start again with the next requested update. */
  resume(): void {
    this.suspended = false;
  }

  /**
   * Sets whether all waiters, and not only commands, fail with EIO while the queue is suspended.
   */
  setFailWhileSuspended(shouldFail: boolean): void {
    this.failsWhileSuspended = shouldFail;
    if (this.suspended) this.startCommit();
  }

  /**
   * Fails the waiters that must not wait for the end of a suspension. `startCommit` schedules this
   * method on the event loop.
   */
  complete(): void {
    this.isDeferred = false;
    for (let remaining = this.waiters.length; remaining > 0; remaining -= 1) {
      const waiter = this.waiters.shift();
      assert(waiter !== undefined, 'the metadata waiter queue is unexpectedly empty');
      if (this.suspended && (this.failsWhileSuspended || waiter.isCommand === true))
        waiter.onCommitted(ERRNO.EIO);
      else this.waiters.push(waiter);
    }
  }

  private startCommit(): void {
    if (this.suspended && !this.isDeferred) {
      this.isDeferred = true;
      this.loop.defer(this);
    }
    if (this.isCommitting || this.suspended) return;
    this.isCommitting = true;
    const version = this.version;
    const update = this.buildUpdate();
    // An update with the clean flag may reach the disk even if it fails, so the next write must
    // mark the mirror as dirty again.
    if (update.clean) this.isDirtyOnDisk = false;
    this.store.commit(update, (errno) => {
      this.onCommitDone(version, update, this.isOutdated(version) ? UPDATE_SUPERSEDED : errno);
    });
  }

  /**
   * Returns true if the mirror changed, in a way that acknowledgments depend on, while the update
   * with this version was in flight. Such an update does not commit, whatever its result, and its
   * waiters wait for the next update (invariant D2).
   *
   * The reason is that the update may have missed a leg that it lists as active. Suppose that a
   * write fails on leg C, and the update that records this reaches A but fails on B. Both B and C
   * still list all three legs as in-sync, so they can be activated without A. Assembly later finds
   * that the update on A never reached B, concludes that nothing was acknowledged under that
   * update, and resyncs A. The write is safe only once A has also recorded the failure of B.
   *
   * The rule also covers a suspension, because a suspension always begins with such a change.
   * Periodic refreshes (`requestBackgroundUpdate`) do not outdate an update, so they cannot starve
   * the waiters.
   */
  private isOutdated(version: number): boolean {
    return version < this.ackVersion;
  }

  private onCommitDone(version: number, update: SuperblockUpdate, errno: number): void {
    assert(this.isCommitting, 'completed a metadata update that was not in flight');
    this.isCommitting = false;
    if (errno === 0) {
      assert(version >= this.durableVersion, 'D2: an update committed after a newer one');
      this.durableVersion = version;
      this.isDirtyOnDisk = !update.clean;
      this.committed = update;
      this.onDurable(update);
    }
    assert(
      errno !== UPDATE_SUPERSEDED || version < this.version,
      'a metadata update is outdated, but the state has not changed',
    );
    // A failed commit fails all waiters. The next requested update or the next waiter triggers a
    // retry.
    const count = this.waiters.length;
    for (let i = 0; i < count; i += 1) {
      const waiter = this.waiters.shift();
      assert(waiter !== undefined, 'the metadata waiter queue is unexpectedly empty');
      const mustWait =
        errno === UPDATE_SUPERSEDED || (errno === 0 && waiter.requiredVersion > version);
      if (mustWait) this.waiters.push(waiter);
      else waiter.onCommitted(errno);
    }
    const hasUncommitted = this.durableVersion < this.version;
    const canContinue = errno === 0 || errno === UPDATE_SUPERSEDED;
    if (this.waiters.length > 0 || (canContinue && hasUncommitted)) this.startCommit();
  }
}
