/*
 * The exception table in memory. Exception n describes the old version of a chunk that slot n of
 * the store holds. The table costs about 21 bytes per slot, however many snapshots exist.
 *
 * A hash table finds the exceptions of a chunk. Each of its chains is ordered from new to old, in
 * the sense that for every snapshot, the exceptions copied since that snapshot come first. A lookup
 * therefore stops at the first older entry, and the test before a write does not depend on the
 * number of snapshots.
 */

import { assert } from '../base/assert.ts';

/** What a slot holds. The values are stored on disk. */
export const SLOT = {
  FREE: 0,
  DATA: 1,
  /** The chunk was all zeros, so no data was copied. */
  ZERO: 2,
  /** No leg could read the chunk. */
  UNREADABLE: 3,
} as const;

export const NO_SLOT = -1;

/** Maps a chunk and an era to the slot that holds the chunk's content at the start of that era. */
export class Exceptions {
  readonly kinds: Uint8Array;
  readonly chunks: Uint32Array;
  /** The era in which each copy was made. */
  readonly copyEras: Uint32Array;
  /** The era in which the copied content was written. A crash can make this value too high. */
  readonly writeEras: Uint32Array;
  /** The number of exceptions that lookups can find. */
  usedSlots = 0;
  private readonly next: Int32Array;
  private readonly buckets: Int32Array;
  /** Where the search for a free slot continues, so that consecutive copies get adjacent slots. */
  private cursor = 0;

  constructor(slots: number) {
    this.kinds = new Uint8Array(slots);
    this.chunks = new Uint32Array(slots);
    this.copyEras = new Uint32Array(slots);
    this.writeEras = new Uint32Array(slots);
    this.next = new Int32Array(slots);
    this.buckets = new Int32Array(2 ** Math.ceil(Math.log2(slots))).fill(NO_SLOT);
  }

  get freeSlots(): number {
    return this.kinds.length - this.usedSlots;
  }

  /** Returns the slot of the chunk's earliest exception from `era` or later, or NO_SLOT. */
  find(chunk: number, era: number): number {
    let found = NO_SLOT;
    let slot = this.buckets[chunk & (this.buckets.length - 1)]!;
    for (; slot !== NO_SLOT && this.copyEras[slot]! >= era; slot = this.next[slot]!) {
      if (this.chunks[slot] === chunk) found = slot;
    }
    return found;
  }

  /** Returns a free slot. Up to `freeSlots` consecutive calls return different slots. */
  pickFreeSlot(): number {
    let slot = this.kinds.indexOf(SLOT.FREE, this.cursor);
    if (slot < 0) slot = this.kinds.indexOf(SLOT.FREE);
    assert(slot >= 0, 'the snapshot store has no free slot');
    this.cursor = slot + 1;
    return slot;
  }

  /** Fills in an entry, so that it can be written to disk. Lookups ignore it until `link`. */
  set(slot: number, kind: number, chunk: number, copyEra: number, writeEra: number): void {
    this.kinds[slot] = kind;
    this.chunks[slot] = chunk;
    this.copyEras[slot] = copyEra;
    this.writeEras[slot] = writeEra;
  }

  /** Makes an entry visible to lookups. No visible entry may belong to a newer snapshot. */
  link(slot: number): void {
    const bucket = this.chunks[slot]! & (this.buckets.length - 1);
    this.next[slot] = this.buckets[bucket]!;
    this.buckets[bucket] = slot;
    this.usedSlots += 1;
  }

  /**
   * Frees the exceptions that only the removed snapshot with era `era` needed. `previousEra` and
   * `nextEra` are the eras of its neighbors, or 0 and Infinity. Returns the number of exceptions
   * that the previous snapshot inherits.
   */
  release(previousEra: number, era: number, nextEra: number): number {
    const { copyEras } = this;
    let inherited = 0;
    for (let slot = 0; slot < copyEras.length; slot += 1) {
      if (copyEras[slot]! < era || copyEras[slot]! >= nextEra) continue;
      if (previousEra > 0 && this.find(this.chunks[slot]!, previousEra) === slot) inherited += 1;
      else this.unlink(slot);
    }
    return inherited;
  }

  /**
   * Builds the index after all entries were loaded with `set`, and frees every entry that no
   * snapshot would read. Such entries are normal, because freeing a slot does not change the disk.
   *
   * `eras` lists the eras of the snapshots in ascending order. `counts[i]` receives the number of
   * exceptions for which snapshot i is the newest reader.
   */
  buildIndex(eras: readonly number[], counts: Int32Array): void {
    // Sort the entries into one list per snapshot. `counts` holds the heads of the lists for now.
    counts.fill(NO_SLOT);
    for (let slot = 0; slot < this.kinds.length; slot += 1) {
      const index = findLastAtMost(eras, this.copyEras[slot]!);
      if (index < 0) this.set(slot, SLOT.FREE, 0, 0, 0);
      else {
        this.next[slot] = counts[index]!;
        counts[index] = slot;
      }
    }
    for (let index = 0; index < eras.length; index += 1) {
      const usedBefore = this.usedSlots;
      for (let slot = counts[index]!; slot !== NO_SLOT;) {
        const following = this.next[slot]!;
        this.linkIfEarliest(slot, eras[index]!);
        slot = following;
      }
      counts[index] = this.usedSlots - usedBefore;
    }
  }

  /** Of this entry and a linked one for the same chunk and snapshot, keeps only the earlier. */
  private linkIfEarliest(slot: number, era: number): void {
    const rival = this.find(this.chunks[slot]!, era);
    if (rival !== NO_SLOT && this.copyEras[rival]! <= this.copyEras[slot]!) {
      this.set(slot, SLOT.FREE, 0, 0, 0);
      return;
    }
    if (rival !== NO_SLOT) this.unlink(rival);
    this.link(slot);
  }

  private unlink(slot: number): void {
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
    this.set(slot, SLOT.FREE, 0, 0, 0);
    this.usedSlots -= 1;
  }
}

/** Returns the index of the last value in the ascending list that is at most `limit`, or -1. */
function findLastAtMost(values: readonly number[], limit: number): number {
  let low = 0;
  let high = values.length;
  while (low < high) {
    const middle = (low + high) >>> 1;
    if (values[middle]! <= limit) low = middle + 1;
    else high = middle;
  }
  return low - 1;
}
