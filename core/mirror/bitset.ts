/*
 * An in-memory bitmap with one bit per region of a RAID 1 mirror. In all methods, the range `first`
 * to `last` includes both ends.
 */

import { assert } from '../base/assert.ts';
import { popcount } from '../base/error-bits.ts';

const ALL_BITS = 0xffffffff;

/**
 * Returns the index of the 32-bit word that holds a region's bit. This divides instead of shifting,
 * because a JavaScript shift turns region numbers of 2^31 and above into negative numbers.
 */
function toWordIndex(region: number): number {
  return (region - (region & 31)) / 32;
}

/** A `RegionBitset` without the methods that change it. */
export type ReadonlyRegionBitset = Readonly<
  Pick<RegionBitset, 'total' | 'count' | 'test' | 'next' | 'anyInRange' | 'getWord'>
>;

/**
 * A set of region numbers from 0 to `total - 1`, such as the regions that one leg of the mirror has
 * missed. A device of 1 TiB with regions of 512 KiB needs 256 KiB of memory per set. The class also
 * serves for other small integers, such as the block numbers of the on-disk bitmap.
 */
export class RegionBitset {
  total: number;
  private words: Uint32Array;
  private bitCount = 0;

  constructor(total: number) {
    assert(Number.isInteger(total) && total >= 1, 'region count below 1');
    this.total = total;
    this.words = new Uint32Array(Math.ceil(total / 32));
  }

  static fromWords(total: number, words: Uint32Array): RegionBitset {
    // eslint-disable-next-line no-restricted-syntax -- runs only while a mirror is assembled
    const bits = new RegionBitset(total);
    bits.words.set(words);
    for (let i = 0; i < words.length; i += 1) bits.bitCount += popcount(words[i]!);
    return bits;
  }

  /** Changes the size of the set to `total` numbers. Added bits are clear. */
  resize(total: number): void {
    this.clearRange(total, this.total - 1);
    // eslint-disable-next-line no-restricted-syntax -- runs only while a mirror is resized
    const words = new Uint32Array(Math.ceil(total / 32));
    // eslint-disable-next-line no-restricted-syntax -- runs only while a mirror is resized
    words.set(this.words.subarray(0, words.length));
    this.words = words;
    this.total = total;
  }

  /** Returns a copy of the bits, 32 per word, which can be sent to another thread. */
  toWords(): Uint32Array {
    // eslint-disable-next-line no-restricted-syntax -- runs only while a mirror is assembled
    return this.words.slice();
  }

  get count(): number {
    return this.bitCount;
  }

  getWord(index: number): number {
    return this.words[index]!;
  }

  test(region: number): boolean {
    return ((this.words[toWordIndex(region)]! >>> (region & 31)) & 1) === 1;
  }

  setRange(first: number, last: number): void {
    assert(first >= 0 && first <= last && last < this.total, 'region outside the bitmap');
    const end = toWordIndex(last);
    for (
      let wordIndex = toWordIndex(first), from = first & 31;
      wordIndex <= end;
      wordIndex += 1, from = 0
    ) {
      const mask =
        (ALL_BITS << from) & (wordIndex === end ? ALL_BITS >>> (31 - (last & 31)) : ALL_BITS);
      const added = mask & ~this.words[wordIndex]!;
      if (added === 0) continue;
      this.words[wordIndex]! |= added;
      this.bitCount += popcount(added);
    }
  }

  clear(region: number): void {
    assert(region >= 0 && region < this.total, 'region outside the bitmap');
    const mask = 1 << (region & 31);
    const wordIndex = toWordIndex(region);
    const word = this.words[wordIndex]!;
    if ((word & mask) === 0) return;
    this.words[wordIndex] = word & ~mask;
    this.bitCount -= 1;
  }

  clearRange(first: number, last: number): void {
    for (let region = this.next(first); region >= 0 && region <= last;) {
      this.clear(region);
      region = this.next(region + 1);
    }
  }

  differsInRange(other: RegionBitset, first: number, last: number): boolean {
    for (let region = first; region <= last;) {
      const wordIndex = toWordIndex(region);
      // Most words are equal, so skip them without testing each bit.
      if (this.words[wordIndex] === other.words[wordIndex]) region = (wordIndex + 1) * 32;
      else if (this.test(region) !== other.test(region)) return true;
      else region += 1;
    }
    return false;
  }

  setAll(): void {
    this.setRange(0, this.total - 1);
  }

  clearAll(): void {
    if (this.bitCount === 0) return;
    this.words.fill(0);
    this.bitCount = 0;
  }

  /** Sets every bit that is set in `other`, which must have the same size. */
  addAll(other: ReadonlyRegionBitset): void {
    assert(other.total === this.total, 'the bitmaps have different region counts');
    if (other.count === 0) return;
    let bitCount = 0;
    for (let i = 0; i < this.words.length; i += 1) {
      const word = (this.words[i]! | other.getWord(i)) >>> 0;
      this.words[i] = word;
      bitCount += popcount(word);
    }
    this.bitCount = bitCount;
  }

  addRangeFrom(other: RegionBitset, first: number, last: number): void {
    for (let region = other.next(first); region >= 0 && region <= last;) {
      this.setRange(region, region);
      region = other.next(region + 1);
    }
  }

  /** Sets every bit that is set in `included` but not in `excluded`. */
  addDifference(included: ReadonlyRegionBitset, excluded: ReadonlyRegionBitset): void {
    for (let region = included.next(0); region >= 0; region = included.next(region + 1)) {
      if (!excluded.test(region)) this.setRange(region, region);
    }
  }

  anyInRange(first: number, last: number): boolean {
    const found = this.findFirstSet(first, toWordIndex(last));
    return found >= 0 && found <= last;
  }

  /** Returns the lowest set bit at or above `from`, or -1 if there is none. */
  next(from: number): number {
    return this.findFirstSet(from, this.words.length - 1);
  }

  /**
   * Returns the lowest set bit at or above `from`, or -1. The search ends after the word with index
   * `lastWord`.
   */
  private findFirstSet(from: number, lastWord: number): number {
    if (this.bitCount === 0) return -1;
    for (
      let wordIndex = toWordIndex(from), mask = ALL_BITS << (from & 31);
      wordIndex <= lastWord;
      wordIndex += 1
    ) {
      const word = this.words[wordIndex]! & mask;
      if (word !== 0) return wordIndex * 32 + (31 - Math.clz32(word & -word));
      mask = ALL_BITS;
    }
    return -1;
  }
}
