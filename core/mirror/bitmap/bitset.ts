import { assert } from '../../base/assert.ts';
import { popcount } from '../../base/error-bits.ts';

const ALL = 0xffffffff;

/** Not by a shift: there may be 2^31 regions and more, and a shift makes negative numbers of these. */
function wordOf(region: number): number {
  return (region - (region & 31)) / 32;
}

/**
 * A set of region numbers, one bit each: "this leg lacks these regions". 1 TiB in regions of
 * 512 KiB is 256 KiB of memory.
 */
export class RegionBits {
  readonly total: number;
  private readonly words: Uint32Array;
  private members = 0;

  constructor(total: number) {
    assert(Number.isInteger(total) && total >= 1, 'region count below 1');
    this.total = total;
    this.words = new Uint32Array(Math.ceil(total / 32));
  }

  /** How many regions are in the set. */
  get count(): number {
    return this.members;
  }

  test(region: number): boolean {
    return ((this.words[wordOf(region)]! >>> (region & 31)) & 1) === 1;
  }

  /** Adds regions first..last, both included. */
  setRange(first: number, last: number): void {
    assert(first >= 0 && first <= last && last < this.total, 'region outside the bitmap');
    const end = wordOf(last);
    for (let at = wordOf(first), from = first & 31; at <= end; at += 1, from = 0) {
      const mask = (ALL << from) & (at === end ? ALL >>> (31 - (last & 31)) : ALL);
      const added = mask & ~this.words[at]!;
      if (added === 0) continue;
      this.words[at]! |= added;
      this.members += popcount(added);
    }
  }

  clear(region: number): void {
    assert(region >= 0 && region < this.total, 'region outside the bitmap');
    const mask = 1 << (region & 31);
    const at = wordOf(region);
    const word = this.words[at]!;
    if ((word & mask) === 0) return;
    this.words[at] = word & ~mask;
    this.members -= 1;
  }

  /** Takes regions first..last out, both included. */
  clearRange(first: number, last: number): void {
    for (let region = this.next(first); region >= 0 && region <= last;) {
      this.clear(region);
      region = this.next(region + 1);
    }
  }

  /** True: some region of first..last is in one of the two only. */
  differsIn(other: RegionBits, first: number, last: number): boolean {
    for (let region = first; region <= last;) {
      const at = wordOf(region);
      // Words that are alike are so throughout, and most are.
      if (this.words[at] === other.words[at]) region = (at + 1) * 32;
      else if (this.test(region) !== other.test(region)) return true;
      else region += 1;
    }
    return false;
  }

  setAll(): void {
    this.setRange(0, this.total - 1);
  }

  clearAll(): void {
    if (this.members === 0) return;
    this.words.fill(0);
    this.members = 0;
  }

  addAll(other: RegionBits): void {
    assert(other.total === this.total, 'the bitmaps have different region counts');
    if (other.members === 0) return;
    let members = 0;
    for (let i = 0; i < this.words.length; i += 1) {
      const word = (this.words[i]! | other.words[i]!) >>> 0;
      this.words[i] = word;
      members += popcount(word);
    }
    this.members = members;
  }

  /** Adds what `other` has of first..last, both included. */
  addIn(other: RegionBits, first: number, last: number): void {
    for (let region = other.next(first); region >= 0 && region <= last;) {
      this.setRange(region, region);
      region = other.next(region + 1);
    }
  }

  /** Adds what is in `these` and not in `but`. */
  addMissing(these: RegionBits, but: RegionBits): void {
    for (let region = these.next(0); region >= 0; region = these.next(region + 1)) {
      if (!but.test(region)) this.setRange(region, region);
    }
  }

  /** True when any of first..last is in the set. */
  anyIn(first: number, last: number): boolean {
    const found = this.firstIn(first, wordOf(last));
    return found >= 0 && found <= last;
  }

  /** The first member at `from` or above; -1 when there is none. */
  next(from: number): number {
    return this.firstIn(from, this.words.length - 1);
  }

  /** The same, but looked for up to this word only. */
  private firstIn(from: number, lastWord: number): number {
    if (this.members === 0) return -1;
    for (let at = wordOf(from), rest = ALL << (from & 31); at <= lastWord; at += 1) {
      const word = this.words[at]! & rest;
      if (word !== 0) return at * 32 + (31 - Math.clz32(word & -word));
      rest = ALL;
    }
    return -1;
  }
}
