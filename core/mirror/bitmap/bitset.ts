import { assert } from '../../base/assert.ts';
import { popcount } from '../../base/error-bits.ts';

const ALL_BITS = 0xffffffff;

/** Not by a shift: there may be 2^31 regions and more, and a shift makes negative numbers of these. */
function toWordIndex(region: number): number {
  return (region - (region & 31)) / 32;
}

/**
 * A set of region numbers, one bit each: "this leg lacks these regions". 1 TiB in regions of
 * 512 KiB is 256 KiB of memory.
 */
export class RegionBitset {
  readonly total: number;
  private readonly words: Uint32Array;
  private bitCount = 0;

  constructor(total: number) {
    assert(Number.isInteger(total) && total >= 1, 'region count below 1');
    this.total = total;
    this.words = new Uint32Array(Math.ceil(total / 32));
  }

  /** How many regions are in the set. */
  get count(): number {
    return this.bitCount;
  }

  test(region: number): boolean {
    return ((this.words[toWordIndex(region)]! >>> (region & 31)) & 1) === 1;
  }

  /** Adds regions first..last, both included. */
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

  /** Takes regions first..last out, both included. */
  clearRange(first: number, last: number): void {
    for (let region = this.next(first); region >= 0 && region <= last;) {
      this.clear(region);
      region = this.next(region + 1);
    }
  }

  /** True: some region of first..last is in one of the two only. */
  differsInRange(other: RegionBitset, first: number, last: number): boolean {
    for (let region = first; region <= last;) {
      const wordIndex = toWordIndex(region);
      // Words that are alike are so throughout, and most are.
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

  addAll(other: RegionBitset): void {
    assert(other.total === this.total, 'the bitmaps have different region counts');
    if (other.bitCount === 0) return;
    let bitCount = 0;
    for (let i = 0; i < this.words.length; i += 1) {
      const word = (this.words[i]! | other.words[i]!) >>> 0;
      this.words[i] = word;
      bitCount += popcount(word);
    }
    this.bitCount = bitCount;
  }

  /** Adds what `other` has of first..last, both included. */
  addRangeFrom(other: RegionBitset, first: number, last: number): void {
    for (let region = other.next(first); region >= 0 && region <= last;) {
      this.setRange(region, region);
      region = other.next(region + 1);
    }
  }

  /** Adds what is in `these` and not in `but`. */
  addDifference(included: RegionBitset, excluded: RegionBitset): void {
    for (let region = included.next(0); region >= 0; region = included.next(region + 1)) {
      if (!excluded.test(region)) this.setRange(region, region);
    }
  }

  /** True when any of first..last is in the set. */
  anyInRange(first: number, last: number): boolean {
    const found = this.findFirstSet(first, toWordIndex(last));
    return found >= 0 && found <= last;
  }

  /** The first member at `from` or above; -1 when there is none. */
  next(from: number): number {
    return this.findFirstSet(from, this.words.length - 1);
  }

  /** The same, but looked for up to this word only. */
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
