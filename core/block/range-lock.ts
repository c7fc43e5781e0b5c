/*
 * A reader-writer lock on sector ranges, which a RAID 1 mirror uses to serialize overlapping
 * requests. Reads take shared locks, while writes and resync copies take exclusive locks.
 * Conflicting locks are granted in order of arrival.
 *
 * Without the lock, two overlapping writes could reach the legs in different orders and leave the
 * legs different (invariant D7 in core/mirror/invariants.md). Reads also take the lock, because
 * otherwise, during a write, one read could return new data from one leg and a later read could
 * return old data from another leg (invariant I2).
 *
 * All lock requests, granted or waiting, are in one list in order of arrival. A new request counts
 * the earlier requests that conflict with it, and is granted when that count drops to zero.
 *
 * To avoid scanning the list in the common case, the device is divided into 128 KiB buckets, which
 * are hashed into arrays of counters. If the counters for a range are zero, no conflict is
 * possible. A nonzero counter may be a false positive, which only costs a scan. The 32-bit counters
 * cannot overflow, because memory would run out long before 2^32 requests.
 */

import { assert } from '../base/assert.ts';

/** The object that is notified when a waiting lock request is granted. */
export interface RangeLockOwner {
  /** Called synchronously from the `release` of the last conflicting lock. */
  onRangeGranted(lock: RangeLockRequest): void;
}

const NO_OWNER: RangeLockOwner = {
  onRangeGranted(): void {
    throw new Error('a range lock without an owner was granted');
  },
};

/**
 * A request to lock sectors [start, end). Callers embed one in each I/O request, so that locking
 * allocates nothing.
 */
export class RangeLockRequest {
  start = 0;
  end = 0;
  exclusive = false;
  owner: RangeLockOwner = NO_OWNER;
  /**
   * The number of earlier conflicting requests, granted or waiting. The lock is granted when this
   * is 0.
   */
  blockerCount = 0;
  /** The number of later requests that have had to wait for this one. */
  blockedCount = 0;
  isEnqueued = false;
  previous: RangeLockRequest | null = null;
  next: RangeLockRequest | null = null;
  /** Links the requests that one `release` call is about to grant. */
  grantNext: RangeLockRequest | null = null;

  get isGranted(): boolean {
    return this.isEnqueued && this.blockerCount === 0;
  }
}

const BUCKET_SECTORS = 256; // 128 KiB
const BUCKETS = 8192;
// A lock that spans more than this many buckets is "wide". While a wide lock exists, every
// `acquire` scans the list.
const MAX_BUCKET_SPAN = 128;

/** Grants shared and exclusive locks on sector ranges, in FIFO order among conflicting requests. */
export class RangeLock {
  private first: RangeLockRequest | null = null;
  private last: RangeLockRequest | null = null;
  private readonly exclusivePerBucket = new Uint32Array(BUCKETS);
  private readonly totalPerBucket = new Uint32Array(BUCKETS);
  private wideLockCount = 0;
  private lockCount = 0;

  get length(): number {
    return this.lockCount;
  }

  /**
   * Requests the lock. Returns true if the lock was granted immediately. Otherwise returns false,
   * and `lock.owner.onRangeGranted` is called later.
   */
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

  release(lock: RangeLockRequest): void {
    assert(lock.isGranted, 'released a range lock that was not granted');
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
   * Grants the requests that were waiting only for `released`, scanning the list from `after`. All
   * counts are updated before any callback runs, because a callback may reuse `released` or release
   * other locks.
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

  /** Returns false if the bucket counters prove that no listed request conflicts with `lock`. */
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
