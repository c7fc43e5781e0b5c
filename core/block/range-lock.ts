import { assert } from '../base/assert.ts';

/** Who waits for a claim. */
export interface RangeLockOwner {
  /** The claim is granted now. Called from inside another claim's release. */
  onRangeGranted(lock: RangeLockRequest): void;
}

const NO_OWNER: RangeLockOwner = {
  onRangeGranted(): void {
    throw new Error('a range lock without an owner was granted');
  },
};

/** A claim on sectors [start, end), inside the record of the request that makes it. */
export class RangeLockRequest {
  start = 0;
  end = 0;
  exclusive = false;
  owner: RangeLockOwner = NO_OWNER;
  /** Earlier claims still held or waiting that stand in the way; granted at 0. */
  blockerCount = 0;
  /** Later claims that this one stands in the way of. */
  blockedCount = 0;
  isEnqueued = false;
  previous: RangeLockRequest | null = null;
  next: RangeLockRequest | null = null;
  /** Chains the claims that one release has freed. */
  grantNext: RangeLockRequest | null = null;
}

const BUCKET_SECTORS = 256; // 128 KiB
const BUCKETS = 8192;
const MAX_BUCKET_SPAN = 128; // a claim over more buckets than this is not counted in them

/**
 * Keeps requests that overlap apart: shared claims (reads) go together, an exclusive one (a write,
 * a copy) goes alone, and who came first goes first. This is rule D7: overlapping writes reach all
 * legs in one order, because they reach them one after the other. Reads take part so that no read
 * sees one leg before and a later read another leg after the same write (I2).
 *
 * All claims stand in one list in order of arrival. A claim counts the earlier ones in its way and
 * waits until they are gone. The buckets only answer "certainly nobody" fast: without neighbours a
 * claim costs a few counter steps, whatever the length of the list. They count to 2^32: each claim is
 * part of a request's record, and memory ends long before.
 */
export class RangeLock {
  private first: RangeLockRequest | null = null;
  private last: RangeLockRequest | null = null;
  private readonly exclusivePerBucket = new Uint32Array(BUCKETS);
  private readonly totalPerBucket = new Uint32Array(BUCKETS);
  private wideLockCount = 0;
  private lockCount = 0;

  /** Claims held or waiting. */
  get length(): number {
    return this.lockCount;
  }

  /** True: granted. False: `claim.owner.onRangeGranted` will be called. */
  acquire(lock: RangeLockRequest): boolean {
    assert(!lock.isEnqueued, 'the range lock is already held');
    assert(lock.start < lock.end, 'the range to lock is empty');
    lock.isEnqueued = true;
    lock.blockedCount = 0;
    lock.blockerCount = this.mayConflict(lock) ? this.countBlockers(lock) : 0;
    lock.previous = this.last;
    lock.next = null;
    if (this.last === null) this.first = lock;
    else this.last.next = lock;
    this.last = lock;
    this.lockCount += 1;
    this.updateBuckets(lock, 1);
    return lock.blockerCount === 0;
  }

  /** Ends a granted claim, and grants those that waited for it alone. */
  release(lock: RangeLockRequest): void {
    assert(
      lock.isEnqueued && lock.blockerCount === 0,
      'released a range lock that was not granted',
    );
    const after = lock.next;
    if (lock.previous === null) this.first = lock.next;
    else lock.previous.next = lock.next;
    if (lock.next === null) this.last = lock.previous;
    else lock.next.previous = lock.previous;
    lock.previous = null;
    lock.next = null;
    lock.isEnqueued = false;
    this.lockCount -= 1;
    this.updateBuckets(lock, -1);
    if (lock.blockedCount > 0) this.grantWaiters(lock, after);
  }

  /**
   * The released claim's fields may be reused by an owner while this runs, and granted claims may
   * be released again: so first every count is lowered, then the free ones are granted.
   */
  private grantWaiters(released: RangeLockRequest, after: RangeLockRequest | null): void {
    let granted: RangeLockRequest | null = null;
    let tail: RangeLockRequest | null = null;
    for (let lock = after; lock !== null; lock = lock.next) {
      if (lock.blockerCount === 0 || !conflicts(lock, released)) continue;
      lock.blockerCount -= 1;
      if (lock.blockerCount > 0) continue;
      lock.grantNext = null;
      if (tail === null) granted = lock;
      else tail.grantNext = lock;
      tail = lock;
    }
    while (granted !== null) {
      const next: RangeLockRequest | null = granted.grantNext;
      granted.grantNext = null;
      granted.owner.onRangeGranted(granted);
      granted = next;
    }
  }

  private countBlockers(lock: RangeLockRequest): number {
    let blockerCount = 0;
    for (let other = this.first; other !== null; other = other.next) {
      if (!conflicts(lock, other)) continue;
      other.blockedCount += 1;
      blockerCount += 1;
    }
    return blockerCount;
  }

  private mayConflict(lock: RangeLockRequest): boolean {
    if (this.lockCount === 0) return false;
    const from = Math.floor(lock.start / BUCKET_SECTORS);
    const to = Math.floor((lock.end - 1) / BUCKET_SECTORS);
    if (this.wideLockCount > 0 || to - from >= MAX_BUCKET_SPAN) return true;
    const counts = lock.exclusive ? this.totalPerBucket : this.exclusivePerBucket;
    for (let bucket = from; bucket <= to; bucket += 1) {
      if (counts[bucket % BUCKETS] !== 0) return true;
    }
    return false;
  }

  private updateBuckets(lock: RangeLockRequest, delta: number): void {
    const from = Math.floor(lock.start / BUCKET_SECTORS);
    const to = Math.floor((lock.end - 1) / BUCKET_SECTORS);
    if (to - from >= MAX_BUCKET_SPAN) {
      this.wideLockCount += delta;
      return;
    }
    for (let bucket = from; bucket <= to; bucket += 1) {
      const slot = bucket % BUCKETS;
      this.totalPerBucket[slot]! += delta;
      if (lock.exclusive) this.exclusivePerBucket[slot]! += delta;
    }
  }
}

function conflicts(a: RangeLockRequest, b: RangeLockRequest): boolean {
  return (a.exclusive || b.exclusive) && a.start < b.end && b.start < a.end;
}
