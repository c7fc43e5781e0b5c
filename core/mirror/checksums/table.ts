import { assert } from '../../base/assert.ts';
import { RegionBitset } from '../bitmap/bitset.ts';
import { CHECKSUM } from './block-checksum.ts';

/** Blocks whose sums share a sector: 512 KiB of data. */
const CHECKSUMS_PER_SECTOR = 128;
/** Sectors of sums that are written at once: 4 KiB, for 4 MiB of data. */
export const SECTORS_PER_UNIT = 8;
export const CHECKSUMS_PER_UNIT = CHECKSUMS_PER_SECTOR * SECTORS_PER_UNIT;

/** Sectors of sums in memory: 64 MiB, what changes in 64 GiB of data. */
const MAX_ENTRIES = 2 ** 17;
const ENTRIES_PER_CHUNK = 256;

// A record: the sums, a bit for each that counts, and whether one has changed since the record was last sent.
const VALID_BITS_OFFSET = CHECKSUMS_PER_SECTOR;
const CHANGED_OFFSET = VALID_BITS_OFFSET + CHECKSUMS_PER_SECTOR / 32;
const ENTRY_WORDS = CHANGED_OFFSET + 1;
const ALL_BITS = 0xffffffff;
const NO_ENTRY = -1;

/**
 * Sums that are not on the legs yet. They count in place of those there.
 *
 * A sector of sums is in one of three states: what the legs have counts; or it is pending with a record, which has
 * the sums that have changed; or it is pending without one: then none of its sums is known.
 */
export class ChecksumTable {
  /** Grows when a sector has come to the legs and is forgotten here. */
  writebackCount = 0;
  private readonly pending: RegionBitset;
  private readonly entries = new Map<number, number>();
  private readonly chunks: Uint32Array[] = [];
  private readonly freeEntries: number[] = [];
  private readonly maxEntries: number;

  /** `sectors`: of sums, for all the data there is. */
  constructor(sectors: number, maxEntries = MAX_ENTRIES) {
    this.pending = new RegionBitset(sectors);
    this.maxEntries = maxEntries;
  }

  /** From now on this is the block's sum. */
  put(block: number, checksum: number): void {
    const sector = Math.floor(block / CHECKSUMS_PER_SECTOR);
    const entry = this.entries.get(sector) ?? this.allocateEntry(sector, this.maxEntries);
    if (entry === NO_ENTRY) return;
    const words = this.getChunk(entry);
    const base = (entry % ENTRIES_PER_CHUNK) * ENTRY_WORDS;
    const index = block % CHECKSUMS_PER_SECTOR;
    words[base + index] = checksum;
    words[base + VALID_BITS_OFFSET + (index >>> 5)]! |= 1 << (index & 31);
    words[base + CHANGED_OFFSET] = 1;
  }

  /** None of the sums in these sectors is known any more. */
  invalidate(first: number, last: number): void {
    for (let sector = first; sector <= last; sector += 1) {
      const entry = this.entries.get(sector);
      if (entry !== undefined) this.resetEntry(entry, ALL_BITS);
    }
    this.pending.setRange(first, last);
  }

  /** The sum of a block; `onLeg`: what a leg has for it. */
  get(block: number, onLeg: number): number {
    const sector = Math.floor(block / CHECKSUMS_PER_SECTOR);
    if (!this.pending.test(sector)) return onLeg;
    const entry = this.entries.get(sector);
    if (entry === undefined) return CHECKSUM.UNKNOWN;
    const words = this.getChunk(entry);
    const base = (entry % ENTRIES_PER_CHUNK) * ENTRY_WORDS;
    const index = block % CHECKSUMS_PER_SECTOR;
    const isValid = ((words[base + VALID_BITS_OFFSET + (index >>> 5)]! >>> (index & 31)) & 1) === 1;
    return isValid ? words[base + index]! : onLeg;
  }

  /** Some sum of these sectors is not on the legs yet. */
  isPending(first: number, last: number): boolean {
    return this.pending.anyInRange(first, last);
  }

  /** The next sector from `from` on of which that is true; -1: there is none. */
  nextPending(from: number): number {
    return from < this.pending.total ? this.pending.next(from) : -1;
  }

  /** The unit is about to be written; what changes from here on will be written again. */
  beginWriteback(unit: number): void {
    const end = this.getUnitEnd(unit);
    for (let sector = unit * SECTORS_PER_UNIT; sector < end; sector += 1) {
      if (!this.pending.test(sector)) continue;
      // Beyond the limit, but only until it has been written.
      const entry = this.entries.get(sector) ?? this.allocateEntry(sector, Infinity);
      this.getChunk(entry)[(entry % ENTRIES_PER_CHUNK) * ENTRY_WORDS + CHANGED_OFFSET] = 0;
    }
  }

  /** Every leg that keeps sums has the unit. */
  finishWriteback(unit: number): void {
    const end = this.getUnitEnd(unit);
    for (let sector = unit * SECTORS_PER_UNIT; sector < end; sector += 1) {
      const entry = this.entries.get(sector);
      if (entry === undefined) continue;
      if (this.getChunk(entry)[(entry % ENTRIES_PER_CHUNK) * ENTRY_WORDS + CHANGED_OFFSET] === 1)
        continue;
      this.entries.delete(sector);
      this.freeEntries.push(entry);
      this.pending.clear(sector);
      this.writebackCount += 1;
    }
  }

  private getUnitEnd(unit: number): number {
    return Math.min((unit + 1) * SECTORS_PER_UNIT, this.pending.total);
  }

  private allocateEntry(sector: number, maxEntries: number): number {
    assert(sector < this.pending.total, 'checksum index beyond the end of the data');
    const isUnknown = this.pending.test(sector);
    this.pending.setRange(sector, sector);
    if (this.entries.size >= maxEntries) return NO_ENTRY;
    if (this.freeEntries.length === 0) this.addChunk();
    const entry = this.freeEntries.pop()!;
    this.resetEntry(entry, isUnknown ? ALL_BITS : 0);
    this.entries.set(sector, entry);
    return entry;
  }

  private addChunk(): void {
    const first = this.chunks.length * ENTRIES_PER_CHUNK;
    // eslint-disable-next-line no-restricted-syntax -- once for 128 MiB of data that change at a time
    this.chunks.push(new Uint32Array(ENTRIES_PER_CHUNK * ENTRY_WORDS));
    for (let i = ENTRIES_PER_CHUNK - 1; i >= 0; i -= 1) this.freeEntries.push(first + i);
  }

  /** No sum is known; `counts`: of which blocks that counts, and not what the legs have. */
  private resetEntry(entry: number, validBits: number): void {
    const base = (entry % ENTRIES_PER_CHUNK) * ENTRY_WORDS;
    const words = this.getChunk(entry);
    words.fill(CHECKSUM.UNKNOWN, base, base + VALID_BITS_OFFSET);
    words.fill(validBits, base + VALID_BITS_OFFSET, base + CHANGED_OFFSET);
    words[base + CHANGED_OFFSET] = 1;
  }

  private getChunk(entry: number): Uint32Array {
    return this.chunks[Math.floor(entry / ENTRIES_PER_CHUNK)]!;
  }
}
