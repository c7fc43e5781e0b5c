import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { Ring } from '../../base/ring.ts';
import type { Completion, Loop } from '../../block/loop.ts';
import { UPDATE_SUPERSEDED, type SuperblockUpdate } from './update.ts';

/** Where it is kept (store.ts). */
interface UpdateSink {
  commit(update: SuperblockUpdate, done: (errno: number) => void): void;
}

/** Somebody who may go on only when the record says what he knows. */
export interface CommitWaiter {
  /** The version that must be durable; set by `wait`. */
  requiredVersion: number;
  /** A command, not a client: it gets an errno rather than wait for the end of a hold. */
  readonly isCommand?: boolean;
  /** 0: it is durable. Else the errno of the attempt: it may not be. */
  onCommitted(errno: number): void;
}

/**
 * Keeps the durable record up to date, one attempt at a time, the newest state each time, and holds
 * back whoever depends on it. Law D2 in one place: an acknowledgement that depends on a change of
 * the set waits here until the change is durable.
 */
export class SuperblockUpdateQueue implements Completion {
  private readonly loop: Loop;
  private readonly store: UpdateSink;
  private readonly buildUpdate: () => SuperblockUpdate;
  private readonly onDurable: (update: SuperblockUpdate) => void;
  private readonly waiters = new Ring<CommitWaiter>(64);
  private version = 0;
  private durableVersion = 0;
  /** The last change that an acknowledgement depends on. */
  private ackVersion = 0;
  /** The last loss of data, which no answer to a FLUSH or a FUA may outrun. */
  private lostWriteVersion = 0;
  /** The last change that not even a read may outrun. */
  private readBarrierVersion = 0;
  private isCommitting = false;
  private frozen = false;
  private onFrozen: (() => void) | null = null;
  /** A leg is waited for (legs/fencing.ts): no attempt begins. */
  private suspended = false;
  private failsWhileSuspended = false;
  private isDeferred = false;

  constructor(
    loop: Loop,
    store: UpdateSink,
    buildUpdate: () => SuperblockUpdate,
    onDurable: (update: SuperblockUpdate) => void,
  ) {
    this.loop = loop;
    this.store = store;
    this.buildUpdate = buildUpdate;
    this.onDurable = onDurable;
  }

  /** True while a change is not durable yet: acknowledgements must wait. */
  get blocksWrites(): boolean {
    return this.durableVersion < this.ackVersion;
  }

  /** As `isBehind`, for who has asked for data to be durable. */
  get blocksFlushes(): boolean {
    return this.blocksWrites || this.durableVersion < this.lostWriteVersion;
  }

  /** True while a change that decides what reads return is not durable yet. */
  get blocksReads(): boolean {
    return this.durableVersion < this.readBarrierVersion;
  }

  /** As `changed`, for a member that has left: after a crash it must not be believed again. */
  requestBarrierUpdate(): void {
    this.version += 1;
    this.ackVersion = this.version;
    this.readBarrierVersion = this.version;
    this.startCommit();
  }

  /** The state that `snapshot` gives has changed; recording starts if it is not under way. */
  requestUpdate(): void {
    this.version += 1;
    this.ackVersion = this.version;
    this.startCommit();
  }

  /**
   * As `changed`, for a loss on every member (D8). Legs that cannot flush may never take the record of
   * it: other writes go on.
   */
  requestLostWriteUpdate(): void {
    this.version += 1;
    this.lostWriteVersion = this.version;
    this.startCommit();
  }

  /** As `changed`, where nothing a client is told depends on it. */
  requestBackgroundUpdate(waiter: CommitWaiter): void {
    this.version += 1;
    waiter.requiredVersion = this.version;
    this.waiters.push(waiter);
    this.startCommit();
  }

  /** `waiter.recorded` is called when everything up to now is durable, never from inside this call. */
  wait(waiter: CommitWaiter): void {
    assert(this.blocksFlushes, 'waiting for a metadata update that is already durable');
    waiter.requiredVersion = this.version;
    this.waiters.push(waiter);
    this.startCommit();
  }

  /** Records no more until `thaw`; `done` when the attempt under way has ended, perhaps from inside. */
  freeze(done: () => void): void {
    assert(!this.frozen, 'a journal was frozen twice');
    this.frozen = true;
    if (this.isCommitting) this.onFrozen = done;
    else done();
  }

  thaw(): void {
    assert(this.frozen && this.onFrozen === null, 'a journal was thawed that was not frozen');
    this.frozen = false;
    if (this.blocksWrites) this.startCommit();
  }

  get isSuspended(): boolean {
    return this.suspended;
  }

  suspend(): void {
    this.suspended = true;
  }

  /** The next change is recorded again. */
  resume(): void {
    this.suspended = false;
  }

  /** True: while it is held everybody gets an errno, as commands always do. */
  setFailWhileSuspended(shouldFail: boolean): void {
    this.failsWhileSuspended = shouldFail;
    if (this.suspended) this.startCommit();
  }

  /** From the loop: answers those who do not wait for the end of a hold. */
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
    if (this.isCommitting || this.frozen || this.suspended) return;
    this.isCommitting = true;
    const version = this.version;
    const update = this.buildUpdate();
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
   * that the update on A never reached B, concludes that nothing was acknowledged under that update,
   * and resyncs A. The write is safe only once A has also recorded the failure of B.
   *
   * The rule also covers a hold, because a hold always begins with such a change. Periodic
   * refreshes (`requestBackgroundUpdate`) do not outdate an update, so they cannot starve the waiters.
   */
  private isOutdated(version: number): boolean {
    return version < this.ackVersion;
  }

  private onCommitDone(version: number, update: SuperblockUpdate, errno: number): void {
    assert(this.isCommitting, 'completed a metadata update that was not in flight');
    this.isCommitting = false;
    if (errno === 0) {
      this.durableVersion = version;
      this.onDurable(update);
    }
    assert(
      errno !== UPDATE_SUPERSEDED || version < this.version,
      'a metadata update is outdated, but the state has not changed',
    );
    // A failed attempt answers all who wait: the next change, or the next who waits, tries again.
    const count = this.waiters.length;
    for (let i = 0; i < count; i += 1) {
      const waiter = this.waiters.shift();
      assert(waiter !== undefined, 'the metadata waiter queue is unexpectedly empty');
      const mustWait =
        errno === UPDATE_SUPERSEDED || (errno === 0 && waiter.requiredVersion > version);
      if (mustWait) this.waiters.push(waiter);
      else waiter.onCommitted(errno);
    }
    const { onFrozen } = this;
    this.onFrozen = null;
    onFrozen?.();
    const hasUncommitted = this.durableVersion < this.version;
    const canContinue = errno === 0 || errno === UPDATE_SUPERSEDED;
    if (this.waiters.length > 0 || (canContinue && hasUncommitted)) this.startCommit();
  }
}
