/*
 * The exception table in memory. Exception n describes the old version of a chunk that slot n of
 * the store holds, and the range of eras whose snapshots read that version. The ranges of one chunk
 * do not overlap. The table costs about 26 bytes per slot, however many snapshots exist.
 *
 * A hash table finds the exceptions of a chunk. Each of its chains is ordered from new to old, so a
 * lookup stops at the first older entry.
 */

import { assert } from '../base/assert.ts';

/** What a slot holds. The values are stored on disk. */
export const SLOT = {
  FREE: 0,
  DATA: 1,
  /** No leg could read the chunk. */
  UNREADABLE: 2,
} as const;

export const NO_SLOT = -1;

/** The snapshots from `firstEra` to `lastEra`, inclusive. */
export interface EraRange {
  readonly firstEra: number;
  readonly lastEra: number;
}

export interface Exception extends EraRange {
  readonly kind: number;
  readonly chunk: number;
  readonly writeEra: number;
}

const FREE_ENTRY: Exception = { kind: SLOT.FREE, chunk: 0, firstEra: 0, lastEra: 0, writeEra: 0 };

/** Maps a chunk and an era to the slot that holds the chunk's content at the start of that era. */
export class Exceptions {
  readonly kinds: Uint8Array;
  readonly chunks: Uint32Array;
  readonly firstEras: Uint32Array;
  readonly lastEras: Uint32Array;
  /** The era in which the copied content was written. A crash can make this value too high. */
  readonly writeEras: Uint32Array;
  /** 1 for each slot that has been freed, and neither discarded nor reused since. */
  readonly released: Uint8Array;
  /** The number of exceptions that lookups can find. */
  usedSlots = 0;
  private readonly next: Int32Array;
  /** A single empty bucket until the first `link`, so that an unused store needs no memory for these. */
  private buckets = new Int32Array(1).fill(NO_SLOT);
  /** Where the search for a free slot continues, so that consecutive copies get adjacent slots. */
  private cursor = 0;

  constructor(slots: number) {
    this.kinds = new Uint8Array(slots);
    this.chunks = new Uint32Array(slots);
    this.firstEras = new Uint32Array(slots);
    this.lastEras = new Uint32Array(slots);
    this.writeEras = new Uint32Array(slots);
    this.released = new Uint8Array(slots);
    this.next = new Int32Array(slots);
  }

  get freeSlots(): number {
    return this.kinds.length - this.usedSlots;
  }

  /** Returns the slot that the snapshot with era `era` reads for the chunk, or NO_SLOT. */
  find(chunk: number, era: number): number {
    const slot = this.findNext(chunk, era);
    return slot !== NO_SLOT && this.firstEras[slot]! <= era ? slot : NO_SLOT;
  }

  /** Returns the chunk's earliest exception whose range ends at `era` or later, or NO_SLOT. */
  findNext(chunk: number, era: number): number {
    let found = NO_SLOT;
    let slot = this.buckets[chunk & (this.buckets.length - 1)]!;
    for (; slot !== NO_SLOT && this.lastEras[slot]! >= era; slot = this.next[slot]!) {
      if (this.chunks[slot] === chunk) found = slot;
    }
    return found;
  }

  /** Returns the chunk's newest exception that is older than the one in `slot`, or NO_SLOT. */
  findOlder(chunk: number, slot = NO_SLOT): number {
    let older =
      slot === NO_SLOT ? this.buckets[chunk & (this.buckets.length - 1)]! : this.next[slot]!;
    while (older !== NO_SLOT && this.chunks[older] !== chunk) older = this.next[older]!;
    return older;
  }

  /** Returns a free slot. Up to `freeSlots` consecutive calls return different slots. */
  pickFreeSlot(): number {
    let slot = this.kinds.indexOf(SLOT.FREE, this.cursor);
    if (slot < 0) slot = this.kinds.indexOf(SLOT.FREE);
    assert(slot >= 0, 'the snapshot store has no free slot');
    this.cursor = slot + 1;
    return slot;
  }

  /**
   * Lets `pickFreeSlot` continue no later than at this slot, because a full filesystem may have no space
   * for a slot that was never written. No picked slot may be waiting for its exception.
   */
  reuseNext(slot: number): void {
    this.cursor = Math.min(this.cursor, slot);
  }

  get(slot: number): Exception {
    // eslint-disable-next-line no-restricted-syntax -- only batches and operations call this
    return {
      kind: this.kinds[slot]!,
      chunk: this.chunks[slot]!,
      firstEra: this.firstEras[slot]!,
      lastEra: this.lastEras[slot]!,
      writeEra: this.writeEras[slot]!,
    };
  }

  /** Fills in an entry, so that it can be written to disk. Lookups ignore it until `link`. */
  set(slot: number, { kind, chunk, firstEra, lastEra, writeEra }: Exception): void {
    this.kinds[slot] = kind;
    this.chunks[slot] = chunk;
    this.firstEras[slot] = firstEra;
    this.lastEras[slot] = lastEra;
    this.writeEras[slot] = writeEra;
    this.released[slot] = 0;
  }

  /** Makes an entry visible to lookups. */
  link(slot: number): void {
    if (this.buckets.length < this.kinds.length) this.allocateBuckets();
    const bucket = this.chunks[slot]! & (this.buckets.length - 1);
    let before = NO_SLOT;
    let after = this.buckets[bucket]!;
    while (after !== NO_SLOT && this.lastEras[after]! > this.lastEras[slot]!) {
      before = after;
      after = this.next[after]!;
    }
    assert(after !== slot, 'an exception is linked twice');
    this.next[slot] = after;
    if (before === NO_SLOT) this.buckets[bucket] = slot;
    else this.next[before] = slot;
    this.usedSlots += 1;
  }

  /** Frees a linked entry in memory. */
  unlink(slot: number): void {
    const bucket = this.chunks[slot]! & (this.buckets.length - 1);
    let before = this.buckets[bucket]!;
    if (before === slot) this.buckets[bucket] = this.next[slot]!;
    else {
      while (this.next[before] !== slot) {
        assert(before !== NO_SLOT, 'an exception is missing from its hash chain');
        before = this.next[before]!;
      }
      this.next[before] = this.next[slot]!;
    }
    this.clear(slot);
    this.usedSlots -= 1;
  }

  /**
   * Frees the exceptions that only the removed snapshot with era `era` needed. `previousEra` and
   * `nextEra` are the eras of its neighbors, or 0 and Infinity. Returns the number of exceptions
   * that the previous snapshot inherits.
   */
  release(previousEra: number, era: number, nextEra: number): number {
    const { firstEras, lastEras } = this;
    let inherited = 0;
    for (let slot = 0; slot < lastEras.length; slot += 1) {
      if (lastEras[slot]! < era || lastEras[slot]! >= nextEra) continue;
      if (firstEras[slot]! <= previousEra) inherited += 1;
      else this.unlink(slot);
    }
    return inherited;
  }

  /**
   * Builds the index after all entries were loaded with `set`, and frees every entry that no
   * snapshot would read. Such entries are normal, because a removal only changes the header.
   *
   * `eras` lists the eras of the snapshots in ascending order. `counts[i]` receives the number of
   * exceptions for which snapshot i is the newest reader.
   */
  buildIndex(eras: readonly number[], counts: Int32Array): void {
    for (let slot = 0; slot < this.kinds.length; slot += 1) {
      if (this.kinds[slot] === SLOT.FREE) continue;
      const index = findLastAtMost(eras, this.lastEras[slot]!);
      if (index < 0 || eras[index]! < this.firstEras[slot]!) this.clear(slot);
      else {
        this.link(slot);
        counts[index]! += 1;
      }
    }
  }

  private allocateBuckets(): void {
    // eslint-disable-next-line no-restricted-syntax -- allocates once per table
    this.buckets = new Int32Array(2 ** Math.ceil(Math.log2(this.kinds.length))).fill(NO_SLOT);
  }

  private clear(slot: number): void {
    this.set(slot, FREE_ENTRY);
    this.released[slot] = 1;
  }
}

/** Returns the index of the last value in the ascending list that is at most `limit`, or -1. */
export function findLastAtMost(values: readonly number[], limit: number): number {
  let low = 0;
  let high = values.length;
  while (low < high) {
    const middle = (low + high) >>> 1;
    if (values[middle]! <= limit) low = middle + 1;
    else high = middle;
  }
  return low - 1;
}
