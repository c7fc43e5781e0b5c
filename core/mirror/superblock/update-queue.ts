import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { Ring } from '../../base/ring.ts';
import type { Completion, Loop } from '../../block/loop.ts';
import { OUTDATED, type MirrorRecord } from './update.ts';

/** Where it is kept (store.ts). */
interface RecordPlace {
  record(state: MirrorRecord, done: (errno: number) => void): void;
}

/** Somebody who may go on only when the record says what he knows. */
export interface RecordWaiter {
  /** The version that must be durable; set by `wait`. */
  needVersion: number;
  /** A command, not a client: it gets an errno rather than wait for the end of a hold. */
  readonly isCommand?: boolean;
  /** 0: it is durable. Else the errno of the attempt: it may not be. */
  recorded(errno: number): void;
}

/**
 * Keeps the durable record up to date, one attempt at a time, the newest state each time, and holds
 * back whoever depends on it. Law D2 in one place: an acknowledgement that depends on a change of
 * the set waits here until the change is durable.
 */
export class Commits implements Completion {
  private readonly loop: Loop;
  private readonly recorder: RecordPlace;
  private readonly snapshot: () => MirrorRecord;
  private readonly onDurable: (record: MirrorRecord) => void;
  private readonly waiters = new Ring<RecordWaiter>(64);
  private version = 0;
  private durableVersion = 0;
  /** The last change that an acknowledgement depends on. */
  private ackVersion = 0;
  /** The last loss of data, which no answer to a FLUSH or a FUA may outrun. */
  private lossVersion = 0;
  /** The last change that not even a read may outrun. */
  private guardVersion = 0;
  private recording = false;
  private frozen = false;
  private whenFrozen: (() => void) | null = null;
  /** A leg is waited for (legs/fencing.ts): no attempt begins. */
  private held = false;
  private failsHeld = false;
  private isDeferred = false;

  constructor(
    loop: Loop,
    recorder: RecordPlace,
    snapshot: () => MirrorRecord,
    onDurable: (record: MirrorRecord) => void,
  ) {
    this.loop = loop;
    this.recorder = recorder;
    this.snapshot = snapshot;
    this.onDurable = onDurable;
  }

  /** True while a change is not durable yet: acknowledgements must wait. */
  get isBehind(): boolean {
    return this.durableVersion < this.ackVersion;
  }

  /** As `isBehind`, for who has asked for data to be durable. */
  get isLossBehind(): boolean {
    return this.isBehind || this.durableVersion < this.lossVersion;
  }

  /** True while a change that decides what reads return is not durable yet. */
  get isGuardBehind(): boolean {
    return this.durableVersion < this.guardVersion;
  }

  /** As `changed`, for a member that has left: after a crash it must not be believed again. */
  memberLeft(): void {
    this.version += 1;
    this.ackVersion = this.version;
    this.guardVersion = this.version;
    this.start();
  }

  /** The state that `snapshot` gives has changed; recording starts if it is not under way. */
  changed(): void {
    this.version += 1;
    this.ackVersion = this.version;
    this.start();
  }

  /**
   * As `changed`, for a loss on every member (D8). Legs that cannot flush may never take the record of
   * it: other writes go on.
   */
  dataLost(): void {
    this.version += 1;
    this.lossVersion = this.version;
    this.start();
  }

  /** As `changed`, where nothing a client is told depends on it. */
  changedQuietly(waiter: RecordWaiter): void {
    this.version += 1;
    waiter.needVersion = this.version;
    this.waiters.push(waiter);
    this.start();
  }

  /** `waiter.recorded` is called when everything up to now is durable, never from inside this call. */
  wait(waiter: RecordWaiter): void {
    assert(this.isLossBehind, 'waiting for a metadata update that is already durable');
    waiter.needVersion = this.version;
    this.waiters.push(waiter);
    this.start();
  }

  /** Records no more until `thaw`; `done` when the attempt under way has ended, perhaps from inside. */
  freeze(done: () => void): void {
    assert(!this.frozen, 'a journal was frozen twice');
    this.frozen = true;
    if (this.recording) this.whenFrozen = done;
    else done();
  }

  thaw(): void {
    assert(this.frozen && this.whenFrozen === null, 'a journal was thawed that was not frozen');
    this.frozen = false;
    if (this.isBehind) this.start();
  }

  get isHeld(): boolean {
    return this.held;
  }

  hold(): void {
    this.held = true;
  }

  /** The next change is recorded again. */
  release(): void {
    this.held = false;
  }

  /** True: while it is held everybody gets an errno, as commands always do. */
  failHeld(fails: boolean): void {
    this.failsHeld = fails;
    if (this.held) this.start();
  }

  /** From the loop: answers those who do not wait for the end of a hold. */
  complete(): void {
    this.isDeferred = false;
    for (let left = this.waiters.length; left > 0; left -= 1) {
      const waiter = this.waiters.shift();
      assert(waiter !== undefined, 'the metadata waiter queue is unexpectedly empty');
      if (this.held && (this.failsHeld || waiter.isCommand === true)) waiter.recorded(ERRNO.EIO);
      else this.waiters.push(waiter);
    }
  }

  private start(): void {
    if (this.held && !this.isDeferred) {
      this.isDeferred = true;
      this.loop.defer(this);
    }
    if (this.recording || this.frozen || this.held) return;
    this.recording = true;
    const version = this.version;
    const record = this.snapshot();
    this.recorder.record(record, (errno) => {
      this.recorded(version, record, this.isOutdated(version) ? OUTDATED : errno);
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
   * refreshes (`changedQuietly`) do not outdate an update, so they cannot starve the waiters.
   */
  private isOutdated(version: number): boolean {
    return version < this.ackVersion;
  }

  private recorded(version: number, record: MirrorRecord, errno: number): void {
    assert(this.recording, 'completed a metadata update that was not in flight');
    this.recording = false;
    if (errno === 0) {
      this.durableVersion = version;
      this.onDurable(record);
    }
    assert(
      errno !== OUTDATED || version < this.version,
      'a metadata update is outdated, but the state has not changed',
    );
    // A failed attempt answers all who wait: the next change, or the next who waits, tries again.
    const count = this.waiters.length;
    for (let i = 0; i < count; i += 1) {
      const waiter = this.waiters.shift();
      assert(waiter !== undefined, 'the metadata waiter queue is unexpectedly empty');
      const mustWait = errno === OUTDATED || (errno === 0 && waiter.needVersion > version);
      if (mustWait) this.waiters.push(waiter);
      else waiter.recorded(errno);
    }
    const { whenFrozen } = this;
    this.whenFrozen = null;
    whenFrozen?.();
    const isBehind = this.durableVersion < this.version;
    const mayGoOn = errno === 0 || errno === OUTDATED;
    if (this.waiters.length > 0 || (mayGoOn && isBehind)) this.start();
  }
}
