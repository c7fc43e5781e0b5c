import { assert } from '../base/assert.ts';
import { isPowerOfTwo, PAGE_SIZE } from '../base/units.ts';
import type { Completion, Loop } from './loop.ts';
import { QuarantinedSlots } from './quarantine.ts';

/** Who waits for a slot. */
export interface SlotWaiter {
  /** `wait.slot` is the waiter's now. Called from the loop. */
  onSlotGranted(wait: SlotRequest): void;
}

/** "No slot": what `allocate` answers when there is none now. */
export const NO_SLOT = -1;

const NO_OWNER: SlotWaiter = {
  onSlotGranted(): void {
    throw new Error('a slot was granted to a waiter without an owner');
  },
};

/** A place in the queue for memory, inside the record of who waits. */
export class SlotRequest implements Completion {
  owner: SlotWaiter = NO_OWNER;
  lengthBytes = 0;
  slot = NO_SLOT;
  queued = false;
  /** In place of a slot that was set aside: others may wait for a lock that its owner holds. */
  hasPriority = false;
  previous: SlotRequest | null = null;
  next: SlotRequest | null = null;

  complete(): void {
    this.owner.onSlotGranted(this);
  }
}

/** A spare slot: as much as Linux reads ahead. */
export const SPARE_SLOT_BYTES = 128 * 1024;

const MIN_ORDER = 12; // 4 KiB: a page, what O_DIRECT is content with
const FREE_FLAG = 0x80; // in `orders`: the chunk is free
const ORDER_MASK = 0x7f;
const NONE = -1;

/**
 * All payload memory of a data plane: one byte array cut by a buddy allocator. A slot is a byte
 * offset into `bytes`, aligned to its own length, a power of two from 4 KiB up to the whole arena.
 * Nothing is allocated per request: free chunks are chained through typed arrays.
 *
 * The array is as long as it says from the start, but an operating system gives a page only when it
 * is first written; chunks are reused last-in first-out, so few pages are ever touched by few clients.
 *
 * Who finds no slot waits in line. The line is strict: while anyone waits, nobody is served out of
 * turn, so a large slot is not starved by small ones. No deadlock: a waiter holds no slot (its owner
 * must see to that), so those that hold one can always end, and an empty arena serves any length
 * it ever accepted. But memory set aside may never come back: who waits for a slot that there cannot be
 * without it keeps his place, and nobody waits behind him. And who lost his slot that way is served
 * before his turn, as soon as there is one: he is at work, and those who hold memory may wait for him.
 *
 * Those who hold memory may also be clients that stand still. So there are spare slots behind the arena, one
 * for each connection: who holds nothing never waits for a short one, and longer requests can go in parts.
 */
export class Arena {
  readonly bytes: Uint8Array;
  /** The longest slot there can be; asking for more is refused for ever. */
  readonly maxSlotBytes: number;
  /** Bytes in slots handed out. */
  usedBytes = 0;
  /** Waits in line. */
  waiters = 0;
  /** Spare slots handed out since somebody set this to 0: as many would have waited. */
  spareAllocations = 0;
  private priorityWaiters = 0;
  /**
   * All is free, but the slot at 0 is not joined yet. One client with one request at a time would else have the whole
   * arena cut down to its slot, and joined again, for each of them.
   */
  private isFirstSlotCached = false;

  private readonly quarantined = new QuarantinedSlots();
  private readonly loop: Loop;
  private readonly maxOrder: number;
  /** Per page that begins a chunk: its order, and whether it is free; 0 elsewhere. */
  private readonly orders: Uint8Array;
  /** Free chunks of one order are a list of page numbers. */
  private readonly firstFree: Int32Array;
  private readonly nextFree: Int32Array;
  private readonly previousFree: Int32Array;
  private readonly freeSpares: Int32Array;
  private spareCount: number;
  private firstWait: SlotRequest | null = null;
  private lastWait: SlotRequest | null = null;

  /**
   * Cuts the first `length` of `bytes`: a power of two, from a page to 1 GiB. Page-aligned memory
   * makes page-aligned slots. Behind it lie `spares` times SPARE_BYTES.
   */
  constructor(bytes: Uint8Array, loop: Loop, length = bytes.length, spareCount = 0) {
    assert(isPowerOfTwo(length), 'arena: its length is not a power of two');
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

  /** The real length of a slot: what was asked for, rounded up to a power of two. */
  slotBytes(slot: number): number {
    if (this.isSpare(slot)) return SPARE_SLOT_BYTES;
    const order = this.orders[slot / PAGE_SIZE]!;
    const isInUse = (order & FREE_FLAG) === 0 && order >= MIN_ORDER && !this.isFirstSlotCached;
    assert(isInUse, 'arena: not a slot in use');
    return 1 << order;
  }

  /** A slot of at least `lengthBytes`, or NO_SLOT: none is free, or others wait already. */
  allocate(lengthBytes: number): number {
    assert(lengthBytes > 0 && lengthBytes <= this.maxSlotBytes, 'arena: invalid allocation length');
    return this.hasEligibleWaiter() ? NO_SLOT : this.allocateChunk(lengthBytes);
  }

  private isSpare(slot: number): boolean {
    return slot >= this.maxSlotBytes;
  }

  /** There is a spare slot of that length. */
  hasSpareSlot(lengthBytes: number): boolean {
    return lengthBytes <= SPARE_SLOT_BYTES && this.spareCount > 0;
  }

  /** For who found no slot and holds none, whoever waits. */
  allocateSpare(lengthBytes: number): number {
    if (!this.hasSpareSlot(lengthBytes)) return NO_SLOT;
    this.spareCount -= 1;
    this.spareAllocations += 1;
    return this.freeSpares[this.spareCount]!;
  }

  /** The same in place of a slot that was set aside: whoever waits. */
  allocatePriority(lengthBytes: number): number {
    return this.allocateChunk(lengthBytes);
  }

  /** The slot comes back when who was given up on has ended, by `release`; until then nobody waits for it. */
  quarantine(slot: number): void {
    if (!this.isSpare(slot)) this.quarantined.add(slot, this.slotBytes(slot));
    this.grantWaiters();
  }

  /** Bytes in slots that were set aside. */
  get quarantinedBytes(): number {
    return this.quarantined.bytes;
  }

  /** Gets in line behind those who wait. `owner.onSlotGranted` will be called, from the loop. */
  wait(wait: SlotRequest, lengthBytes: number): void {
    assert(!wait.queued && wait.slot === NO_SLOT, 'arena: this wait is in use');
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

  /** Leaves the line. False: too late, `onSlotGranted` will still be called. */
  cancel(wait: SlotRequest): boolean {
    if (!wait.queued) return false;
    this.unlink(wait);
    // The one behind may be content with less.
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

  /** Serves the line from its head, as far as memory goes; not for those whom only what is aside would serve. */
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

  /** Somebody waits whose turn comes before that of who asks now. */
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
    // The upper halves of what is too long stay free.
    while (found > order) {
      found -= 1;
      this.addToFreeList(page + orderToPages(found), found);
    }
    this.orders[page] = order;
    this.usedBytes += 1 << order;
    return page * PAGE_SIZE;
  }

  /** Frees the chunk at `page` and joins it with its buddy, again and again while that is free too. */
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

/** The smallest order whose chunks hold `lengthBytes`. */
function bytesToOrder(lengthBytes: number): number {
  const order = 32 - Math.clz32(lengthBytes - 1);
  return order < MIN_ORDER ? MIN_ORDER : order;
}
