/*
 * Holds the data checksums of a RAID 1 mirror that have changed but have not been written to the
 * legs (the copies of the data) yet. They take precedence over the checksums on the legs.
 *
 * Each 4 KiB block of data has a 32-bit checksum. In this file, a sector always means 512 bytes of
 * checksums, which cover 128 blocks. A sector is pending if it has to be written to the legs, and
 * an entry is the memory that holds its changes. A unit is 8 such sectors, and is written at once
 * (writeback.ts). Each sector is in one of three states:
 *
 * - Not pending: the checksums on the legs apply.
 * - Pending with an entry: the entry holds the changed checksums, and the legs hold the others.
 * - Pending without an entry: all checksums of the sector are unknown. This is the state after an
 *   invalidation, or after a change for which the table had no memory left. It is always safe,
 *   because a block with an unknown checksum is not verified.
 */

import { assert } from '../../base/assert.ts';
import { RegionBitset } from '../bitmap/bitset.ts';
import { CHECKSUM } from './block-checksum.ts';

/** The number of checksums in one sector, which covers 512 KiB of data. */
const CHECKSUMS_PER_SECTOR = 128;
/** The number of sectors in a unit, which has 4 KiB and covers 4 MiB of data. */
export const SECTORS_PER_UNIT = 8;
export const CHECKSUMS_PER_UNIT = CHECKSUMS_PER_SECTOR * SECTORS_PER_UNIT;

/** The maximum number of entries: about 64 MiB of memory, for changes in 64 GiB of data. */
const MAX_ENTRIES = 2 ** 17;
const ENTRIES_PER_CHUNK = 256;

// An entry consists of 32-bit words: 128 checksums, then one valid bit for each checksum that
// overrides the one on the legs, and then a word that is 1 if the entry has changed since its last
// writeback began.
const VALID_BITS_OFFSET = CHECKSUMS_PER_SECTOR;
const CHANGED_OFFSET = VALID_BITS_OFFSET + CHECKSUMS_PER_SECTOR / 32;
const ENTRY_WORDS = CHANGED_OFFSET + 1;
const ALL_BITS = 0xffffffff;
const NO_ENTRY = -1;

/** The pending checksums, stored in entries that are allocated in chunks and recycled. */
export class ChecksumTable {
  /**
   * Increases whenever a sector has been written to the legs and leaves the table. Readers of the
   * legs use this to detect a concurrent writeback.
   */
  writebackCount = 0;
  private readonly pending: RegionBitset;
  /** Maps a sector to the number of its entry. */
  private readonly entries = new Map<number, number>();
  private readonly chunks: Uint32Array[] = [];
  private readonly freeEntries: number[] = [];
  private readonly maxEntries: number;

  /** `sectors` is the number of checksum sectors for the whole mirror. */
  constructor(sectors: number, maxEntries = MAX_ENTRIES) {
    this.pending = new RegionBitset(sectors);
    this.maxEntries = maxEntries;
  }

  /**
   * Sets the checksum of a block. If the block's sector has no entry and the table is full, all
   * checksums of that sector become unknown instead.
   */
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

  /** Marks all checksums in the sectors `first` to `last` (inclusive) as unknown. */
  invalidate(first: number, last: number): void {
    for (let sector = first; sector <= last; sector += 1) {
      const entry = this.entries.get(sector);
      if (entry !== undefined) this.resetEntry(entry, ALL_BITS);
    }
    this.pending.setRange(first, last);
  }

  /**
   * Returns the pending checksum of a block, which may be CHECKSUM.UNKNOWN. Returns `onLeg`, the
   * value stored on a leg, if the table does not override that value.
   */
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

  /** Returns true if any sector from `first` to `last` (inclusive) is pending. */
  isPending(first: number, last: number): boolean {
    return this.pending.anyInRange(first, last);
  }

  /** Returns the first pending sector at or above `from`, or -1 if there is none. */
  nextPending(from: number): number {
    return from < this.pending.total ? this.pending.next(from) : -1;
  }

  /**
   * Records that a unit is about to be written. A sector that changes after this call stays pending
   * after `finishWriteback`. To track such changes, every pending sector of the unit gets an entry,
   * even if the table is full.
   */
  beginWriteback(unit: number): void {
    const end = this.getUnitEnd(unit);
    for (let sector = unit * SECTORS_PER_UNIT; sector < end; sector += 1) {
      if (!this.pending.test(sector)) continue;
      // If the sector has no entry, allocate one even beyond the table's size limit, because change
      // tracking needs an entry until the unit has been written.
      const entry = this.entries.get(sector) ?? this.allocateEntry(sector, Infinity);
      this.getChunk(entry)[(entry % ENTRIES_PER_CHUNK) * ENTRY_WORDS + CHANGED_OFFSET] = 0;
    }
  }

  /**
   * Records that all legs with valid checksums have received the unit, and removes those of its
   * sectors that have not changed since `beginWriteback`.
   */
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

  /**
   * Makes a sector pending and returns a new entry for it, or NO_ENTRY if `maxEntries` are in use.
   * If the sector was already pending, its checksums remain unknown.
   */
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
    // eslint-disable-next-line no-restricted-syntax -- allocates only once per 128 MiB of changed data
    this.chunks.push(new Uint32Array(ENTRIES_PER_CHUNK * ENTRY_WORDS));
    for (let i = ENTRIES_PER_CHUNK - 1; i >= 0; i -= 1) this.freeEntries.push(first + i);
  }

  /**
   * Fills an entry with unknown checksums. With `validBits` set to ALL_BITS they override the
   * checksums on the legs, and with 0 they do not.
   */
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
