/*
 * The allocator for request payloads. Each data plane (an I/O thread that serves NBD clients) has
 * one arena: a single byte array that a buddy allocator divides. Allocation creates no JavaScript
 * objects, because the free lists are stored in typed arrays.
 *
 * TERMS
 *
 * - A chunk is a block of the buddy allocator. A chunk of order n has 2^n bytes, at least 4 KiB,
 *   and is aligned to its size.
 * - A slot is an allocated chunk, identified by its byte offset in `Arena.bytes`.
 * - A quarantined slot belongs to a timed-out request. The device may still access the memory, so
 *   the slot is released only when that I/O completes, which may never happen.
 * - A spare slot is a fixed-size buffer outside the buddy allocator's range.
 *
 * WAITING
 *
 * A request that finds no memory joins a FIFO queue. Later requests may not overtake the queue, so
 * small requests cannot starve a large one. The queue cannot deadlock, provided that callers never
 * wait while holding a slot: every slot holder can then complete, and an empty arena satisfies any
 * valid size. There are three exceptions to FIFO order:
 *
 * 1. If quarantined slots make a waiter's size impossible to allocate, the waiter keeps its
 *    position but does not block the waiters behind it.
 * 2. A request whose slot was quarantined may need a new slot to continue. That request has
 *    priority, because it may hold a lock for which other slot holders are waiting.
 * 3. Stalled clients can hold memory indefinitely, so there is one spare slot per connection. A
 *    connection that holds no memory can therefore always serve a small request, or a large request
 *    in parts.
 *
 * The operating system backs a page only when the page is first written. The free lists are LIFO,
 * so a light workload touches few pages.
 */

import { assert } from '../base/assert.ts';
import { isPowerOfTwo, PAGE_SIZE } from '../base/units.ts';
import type { Completion, Loop } from './loop.ts';
import { QuarantinedSlots } from './quarantine.ts';

/** The object that is notified when a queued allocation succeeds. */
export interface SlotWaiter {
  /**
   * Called from the loop, never from inside a method of the arena. The waiter now owns `wait.slot`,
   * and must reset that field to NO_SLOT before queuing `wait` again.
   */
  onSlotGranted(wait: SlotRequest): void;
}

/** The value that the allocation methods return when no slot is available. */
export const NO_SLOT = -1;

const NO_OWNER: SlotWaiter = {
  onSlotGranted(): void {
    throw new Error('a slot was granted to a waiter without an owner');
  },
};

/**
 * An entry in the arena's wait queue. Callers embed one in each request object, so that waiting
 * allocates nothing.
 */
export class SlotRequest implements Completion {
  owner: SlotWaiter = NO_OWNER;
  lengthBytes = 0;
  slot = NO_SLOT;
  queued = false;
  /** True if the request replaces a quarantined slot and may therefore overtake the queue. */
  hasPriority = false;
  previous: SlotRequest | null = null;
  next: SlotRequest | null = null;

  complete(): void {
    this.owner.onSlotGranted(this);
  }
}

/** The size of a spare slot, which equals the default readahead size of Linux. */
export const SPARE_SLOT_BYTES = 128 * 1024;

const MIN_ORDER = 12; // 4 KiB, which satisfies the alignment that O_DIRECT requires.
const FREE_FLAG = 0x80; // Marks a free chunk in `orders`.
const ORDER_MASK = 0x7f;
const NONE = -1;

/**
 * A buddy allocator with a wait queue. The comment at the top of this file describes the design.
 */
export class Arena {
  readonly bytes: Uint8Array;
  /** The size of the buddy allocator's range, and therefore the largest valid allocation. */
  readonly maxSlotBytes: number;
  /** The total size of all allocated slots, excluding spare slots. */
  usedBytes = 0;
  waiters = 0;
  /**
   * The number of spare slots allocated since a caller last reset this counter. A nonzero value
   * indicates memory pressure.
   */
  spareAllocations = 0;
  private priorityWaiters = 0;
  /**
   * True if the last slot to be released was at offset 0 and left the arena empty. That chunk is
   * not merged with its buddies yet, so that the next allocation of the same size can reuse it.
   * Otherwise a workload at queue depth 1 would split and merge the whole arena for every request.
   */
  private isFirstSlotCached = false;

  private readonly quarantined = new QuarantinedSlots();
  private readonly loop: Loop;
  private readonly maxOrder: number;
  /**
   * Indexed by page number. The first page of a chunk holds the chunk's order, plus FREE_FLAG if
   * the chunk is free. Other pages hold 0.
   */
  private readonly orders: Uint8Array;
  /**
   * The head of the free list for each order. `nextFree` and `previousFree` link the lists by page
   * number.
   */
  private readonly firstFree: Int32Array;
  private readonly nextFree: Int32Array;
  private readonly previousFree: Int32Array;
  private readonly freeSpares: Int32Array;
  /**
   * The number of spare slots that are free. Their offsets are the first entries of `freeSpares`.
   */
  private spareCount: number;
  private firstWait: SlotRequest | null = null;
  private lastWait: SlotRequest | null = null;

  /**
   * Manages the first `length` bytes of `bytes`. `length` must be a power of two from 4 KiB to 1
   * GiB. `spareCount` spare slots follow that range. Slots are page-aligned if `bytes` is
   * page-aligned.
   */
  constructor(bytes: Uint8Array, loop: Loop, length = bytes.length, spareCount = 0) {
    assert(isPowerOfTwo(length), 'arena: the length is not a power of two');
    assert(length >= PAGE_SIZE && length <= bytes.length, 'arena: smaller than a page');
    assert(length <= 2 ** 30, 'arena: lengths must be small integers');
    assert(
      length + spareCount * SPARE_SLOT_BYTES <= bytes.length,
      'arena: no space for the spare slots',
    );
    const pages = length / PAGE_SIZE;
    this.bytes = bytes;
    this.maxSlotBytes = length;
    this.loop = loop;
    this.maxOrder = Math.log2(length);
    this.orders = new Uint8Array(pages);
    this.firstFree = new Int32Array(this.maxOrder + 1).fill(NONE);
    this.nextFree = new Int32Array(pages).fill(NONE);
    this.previousFree = new Int32Array(pages).fill(NONE);
    this.spareCount = spareCount;
    this.freeSpares = new Int32Array(spareCount).map((_, i) => length + i * SPARE_SLOT_BYTES);
    this.addToFreeList(0, this.maxOrder);
  }

  /** Returns the actual size of an allocated slot, which may exceed the size that was requested. */
  slotBytes(slot: number): number {
    if (this.isSpare(slot)) return SPARE_SLOT_BYTES;
    const order = this.orders[slot / PAGE_SIZE]!;
    const isInUse = (order & FREE_FLAG) === 0 && order >= MIN_ORDER && !this.isFirstSlotCached;
    assert(isInUse, 'arena: not a slot in use');
    return 1 << order;
  }

  /**
   * Returns a slot of at least `lengthBytes`. Returns NO_SLOT if no free chunk is large enough or
   * if earlier requests are waiting. A waiter whose size is impossible to allocate because of
   * quarantined slots does not count. This method does not queue the request: use `wait` for that.
   */
  allocate(lengthBytes: number): number {
    assert(lengthBytes > 0 && lengthBytes <= this.maxSlotBytes, 'arena: invalid allocation length');
    return this.hasEligibleWaiter() ? NO_SLOT : this.allocateChunk(lengthBytes);
  }

  private isSpare(slot: number): boolean {
    return slot >= this.maxSlotBytes;
  }

  hasSpareSlot(lengthBytes: number): boolean {
    return lengthBytes <= SPARE_SLOT_BYTES && this.spareCount > 0;
  }

  /**
   * Returns a spare slot, or NO_SLOT, regardless of the wait queue. Use this only after a normal
   * allocation failed, and only for a connection that holds no slot.
   */
  allocateSpare(lengthBytes: number): number {
    if (!this.hasSpareSlot(lengthBytes)) return NO_SLOT;
    this.spareCount -= 1;
    this.spareAllocations += 1;
    return this.freeSpares[this.spareCount]!;
  }

  /**
   * Allocates like `allocate`, but ahead of the wait queue. Use this only to replace a quarantined
   * slot.
   */
  allocatePriority(lengthBytes: number): number {
    return this.allocateChunk(lengthBytes);
  }

  /**
   * Quarantines an allocated slot. This can make a waiter's size impossible to allocate, so the
   * waiters behind that one are then served. A spare slot needs no bookkeeping. For any slot,
   * the caller must still call `release` when the timed-out I/O completes.
   */
  quarantine(slot: number): void {
    if (!this.isSpare(slot)) this.quarantined.add(slot, this.slotBytes(slot));
    this.grantWaiters();
  }

  /** The total size of the quarantined slots, excluding spare slots. */
  get quarantinedBytes(): number {
    return this.quarantined.bytes;
  }

  /**
   * Appends a request to the wait queue, and grants a slot at once if possible. Even then, the loop
   * calls `wait.owner.onSlotGranted` only after this call has returned.
   */
  wait(wait: SlotRequest, lengthBytes: number): void {
    assert(!wait.queued && wait.slot === NO_SLOT, 'arena: the slot request is already in use');
    assert(lengthBytes > 0 && lengthBytes <= this.maxSlotBytes, 'arena: invalid allocation length');
    wait.lengthBytes = lengthBytes;
    wait.queued = true;
    wait.next = null;
    wait.previous = this.lastWait;
    if (this.lastWait === null) this.firstWait = wait;
    else this.lastWait.next = wait;
    this.lastWait = wait;
    this.waiters += 1;
    if (wait.hasPriority) this.priorityWaiters += 1;
    this.grantWaiters();
  }

  /**
   * Removes a request from the wait queue, serves the remaining waiters, and returns true. Returns
   * false if the request is not queued. If a slot was already granted, `onSlotGranted` will still
   * be called.
   */
  cancel(wait: SlotRequest): boolean {
    if (!wait.queued) return false;
    this.unlink(wait);
    // Try to serve the remaining waiters now, because the next waiter may need less memory than the
    // canceled one.
    this.grantWaiters();
    return true;
  }

  release(slot: number): void {
    if (this.isSpare(slot)) {
      assert(
        this.spareCount < this.freeSpares.length,
        'arena: more spare slots released than there are',
      );
      this.freeSpares[this.spareCount] = slot;
      this.spareCount += 1;
      return;
    }
    const bytes = this.slotBytes(slot);
    assert(this.usedBytes >= bytes, 'arena: more bytes released than allocated');
    this.usedBytes -= bytes;
    if (this.quarantined.bytes > 0) this.quarantined.delete(slot);
    if (slot === 0 && this.usedBytes === 0) this.isFirstSlotCached = true;
    else this.freeAndCoalesce(slot / PAGE_SIZE);
    if (this.firstWait !== null) this.grantWaiters();
  }

  private grantWaiters(): void {
    let wait = this.firstWait;
    let isQueueBlocked = false;
    while (wait !== null) {
      const next = wait.next;
      const slot =
        isQueueBlocked && !wait.hasPriority ? NO_SLOT : this.allocateChunk(wait.lengthBytes);
      if (slot !== NO_SLOT) {
        this.unlink(wait);
        wait.slot = slot;
        this.loop.defer(wait);
      } else if (!this.isBlockedByQuarantine(wait)) {
        if (this.priorityWaiters === 0) return;
        isQueueBlocked = true;
      }
      wait = next;
    }
  }

  private hasEligibleWaiter(): boolean {
    let wait = this.firstWait;
    while (wait !== null && this.isBlockedByQuarantine(wait)) wait = wait.next;
    return wait !== null;
  }

  private isBlockedByQuarantine(wait: SlotRequest): boolean {
    if (this.quarantined.bytes === 0) return false;
    return this.quarantined.blocksAllChunks(1 << bytesToOrder(wait.lengthBytes), this.maxSlotBytes);
  }

  private unlink(wait: SlotRequest): void {
    if (wait.previous === null) this.firstWait = wait.next;
    else wait.previous.next = wait.next;
    if (wait.next === null) this.lastWait = wait.previous;
    else wait.next.previous = wait.previous;
    wait.previous = null;
    wait.next = null;
    wait.queued = false;
    this.waiters -= 1;
    if (wait.hasPriority) this.priorityWaiters -= 1;
  }

  private allocateChunk(lengthBytes: number): number {
    const order = bytesToOrder(lengthBytes);
    if (this.isFirstSlotCached) {
      this.isFirstSlotCached = false;
      if (this.orders[0] === order) {
        this.usedBytes = 1 << order;
        return 0;
      }
      this.freeAndCoalesce(0);
    }
    let found = order;
    while (found <= this.maxOrder && this.firstFree[found] === NONE) found += 1;
    if (found > this.maxOrder) return NO_SLOT;
    const page = this.firstFree[found]!;
    this.removeFromFreeList(page, found);
    while (found > order) {
      found -= 1;
      this.addToFreeList(page + orderToPages(found), found);
    }
    this.orders[page] = order;
    this.usedBytes += 1 << order;
    return page * PAGE_SIZE;
  }

  private freeAndCoalesce(page: number): void {
    let order = this.orders[page]! & ORDER_MASK;
    let start = page;
    this.orders[start] = 0;
    while (order < this.maxOrder) {
      const buddy = start ^ orderToPages(order);
      if (this.orders[buddy] !== (order | FREE_FLAG)) break;
      this.removeFromFreeList(buddy, order);
      if (buddy < start) start = buddy;
      order += 1;
    }
    this.addToFreeList(start, order);
  }

  private addToFreeList(page: number, order: number): void {
    const next = this.firstFree[order]!;
    this.orders[page] = order | FREE_FLAG;
    this.previousFree[page] = NONE;
    this.nextFree[page] = next;
    if (next !== NONE) this.previousFree[next] = page;
    this.firstFree[order] = page;
  }

  private removeFromFreeList(page: number, order: number): void {
    assert(this.orders[page] === (order | FREE_FLAG), 'arena: a chunk in the wrong list');
    const previous = this.previousFree[page]!;
    const next = this.nextFree[page]!;
    if (previous === NONE) this.firstFree[order] = next;
    else this.nextFree[previous] = next;
    if (next !== NONE) this.previousFree[next] = previous;
    this.orders[page] = 0;
  }
}

function orderToPages(order: number): number {
  return 1 << (order - MIN_ORDER);
}

function bytesToOrder(lengthBytes: number): number {
  const order = 32 - Math.clz32(lengthBytes - 1);
  return order < MIN_ORDER ? MIN_ORDER : order;
}
