/*
 * Holds the data checksums of a RAID 1 mirror that have changed but have not been written to the
 * legs yet. They take precedence over the checksums on the legs.
 *
 * In this file, a sector always means 512 bytes of checksums, which cover 128 blocks. A sector is
 * pending if it has to be written to the legs, and an entry is the memory that holds its changes. A
 * unit is 8 such sectors, and is written at once (writeback.ts). Each sector is in one of three
 * states:
 *
 * - Not pending: the checksums on the legs apply.
 * - Pending with an entry: the entry holds the changed checksums, and the legs hold the others.
 * - Pending without an entry: the data of the whole sector has become a hole. Such a sector is
 *   stored only if the leg already has checksums there, so that discarding a huge sparse mirror
 *   needs neither memory nor space on the legs.
 *
 * The table never drops a checksum. Callers keep its size bounded by waiting while `isFull`.
 */

import { assert } from '../../base/assert.ts';
import { RegionBitset } from '../bitset.ts';
import { CHECKSUM } from './block-checksum.ts';

/** The number of checksums in one sector, which covers 512 KiB of data. */
const CHECKSUMS_PER_SECTOR = 128;
/** The number of sectors in a unit, which has 4 KiB and covers 4 MiB of data. */
export const SECTORS_PER_UNIT = 8;
export const CHECKSUMS_PER_UNIT = CHECKSUMS_PER_SECTOR * SECTORS_PER_UNIT;

/** The default limit of entries: about 32 MiB of memory, for changes in 32 GiB of data. */
const MAX_ENTRIES = 2 ** 16;
const ENTRIES_PER_CHUNK = 256;

// An entry consists of 32-bit words: 128 checksums, and then one valid bit for each checksum that
// overrides the one on the legs.
const VALID_BITS_OFFSET = CHECKSUMS_PER_SECTOR;
const VALID_WORDS = CHECKSUMS_PER_SECTOR / 32;
const ENTRY_WORDS = VALID_BITS_OFFSET + VALID_WORDS;
const ALL_BITS = 0xffffffff;

/** The pending checksums, stored in entries that are allocated in chunks and recycled. */
export class ChecksumTable {
  private readonly pending: RegionBitset;
  /** The sectors that have changed since their last writeback began. */
  private readonly changed: RegionBitset;
  private readonly entries = new Map<number, number>();
  private readonly chunks: Int32Array[] = [];
  private readonly freeEntries: number[] = [];
  private readonly maxEntries: number;

  /** `sectors` is the number of checksum sectors for the whole mirror. */
  constructor(sectors: number, maxEntries = MAX_ENTRIES) {
    this.pending = new RegionBitset(sectors);
    this.changed = new RegionBitset(sectors);
    this.maxEntries = maxEntries;
  }

  get isEmpty(): boolean {
    return this.pending.count === 0;
  }

  get entryCount(): number {
    return this.entries.size;
  }

  /** True if the writeback should start at once, so that the table does not become full. */
  get isNearlyFull(): boolean {
    return 4 * this.entries.size >= 3 * this.maxEntries;
  }

  /** True if new work that produces checksums has to wait for the writeback. */
  get isFull(): boolean {
    return this.entries.size >= this.maxEntries;
  }

  put(block: number, checksum: number): void {
    const sector = Math.floor(block / CHECKSUMS_PER_SECTOR);
    const entry = this.entries.get(sector) ?? this.allocateEntry(sector);
    const words = this.getChunk(entry);
    const base = (entry % ENTRIES_PER_CHUNK) * ENTRY_WORDS;
    const index = block % CHECKSUMS_PER_SECTOR;
    words[base + index] = checksum;
    words[base + VALID_BITS_OFFSET + (index >>> 5)]! |= 1 << (index & 31);
    this.changed.setRange(sector, sector);
  }

  /** Records that the blocks from `first` up to `end` (exclusive) have become a hole. */
  putHole(first: number, end: number): void {
    for (let block = first; block < end;) {
      if (block % CHECKSUMS_PER_SECTOR === 0 && end - block >= CHECKSUMS_PER_SECTOR) {
        const sector = block / CHECKSUMS_PER_SECTOR;
        this.freeEntry(sector);
        this.pending.setRange(sector, sector);
        this.changed.setRange(sector, sector);
        block += CHECKSUMS_PER_SECTOR;
      } else {
        this.put(block, CHECKSUM.ZEROS);
        block += 1;
      }
    }
  }

  /**
   * Returns the pending checksum of a block, which may be CHECKSUM.UNKNOWN. Returns null if the
   * table does not override the value that the legs store.
   */
  get(block: number): number | null {
    const sector = Math.floor(block / CHECKSUMS_PER_SECTOR);
    if (!this.pending.test(sector)) return null;
    const entry = this.entries.get(sector);
    if (entry === undefined) return CHECKSUM.ZEROS;
    const words = this.getChunk(entry);
    const base = (entry % ENTRIES_PER_CHUNK) * ENTRY_WORDS;
    const index = block % CHECKSUMS_PER_SECTOR;
    const isValid = ((words[base + VALID_BITS_OFFSET + (index >>> 5)]! >>> (index & 31)) & 1) === 1;
    return isValid ? words[base + index]! : null;
  }

  isPending(first: number, last: number): boolean {
    return this.pending.anyInRange(first, last);
  }

  findPendingUnit(from: number): number {
    const sector = this.pending.next(from * SECTORS_PER_UNIT);
    return sector < 0 ? -1 : Math.floor(sector / SECTORS_PER_UNIT);
  }

  /** Returns true if the unit has pending changes other than holes. */
  hasEntries(unit: number): boolean {
    for (let sector = unit * SECTORS_PER_UNIT; sector < this.getUnitEnd(unit); sector += 1) {
      if (this.pending.test(sector) && this.entries.has(sector)) return true;
    }
    return false;
  }

  /**
   * Applies the pending changes of a unit to the checksums that a leg stores for that unit, which
   * start at `stored[offset]`. Returns true if the result has to be written to the leg.
   */
  mergeInto(unit: number, stored: Int32Array, offset: number): boolean {
    let mustWrite = false;
    for (let sector = unit * SECTORS_PER_UNIT; sector < this.getUnitEnd(unit); sector += 1) {
      if (!this.pending.test(sector)) continue;
      const start = offset + (sector % SECTORS_PER_UNIT) * CHECKSUMS_PER_SECTOR;
      const entry = this.entries.get(sector);
      if (entry !== undefined) this.copyEntry(entry, stored, start);
      else if (isSectorEmpty(stored, start)) continue;
      else stored.fill(CHECKSUM.ZEROS, start, start + CHECKSUMS_PER_SECTOR);
      mustWrite = true;
    }
    return mustWrite;
  }

  private copyEntry(entry: number, stored: Int32Array, start: number): void {
    const words = this.getChunk(entry);
    const base = (entry % ENTRIES_PER_CHUNK) * ENTRY_WORDS;
    for (let word = 0; word < VALID_WORDS; word += 1) {
      for (let bits = words[base + VALID_BITS_OFFSET + word]!; bits !== 0; bits &= bits - 1) {
        const index = word * 32 + 31 - Math.clz32(bits & -bits);
        stored[start + index] = words[base + index]!;
      }
    }
  }

  /**
   * Records that a unit is about to be written. A sector that changes after this call stays pending
   * after `finishWriteback`.
   */
  beginWriteback(unit: number): void {
    for (let sector = unit * SECTORS_PER_UNIT; sector < this.getUnitEnd(unit); sector += 1)
      this.changed.clear(sector);
  }

  /**
   * Records that all legs with valid checksums have received the unit, and removes those of its
   * sectors that have not changed since `beginWriteback`.
   */
  finishWriteback(unit: number): void {
    for (let sector = unit * SECTORS_PER_UNIT; sector < this.getUnitEnd(unit); sector += 1) {
      if (this.changed.test(sector) || !this.pending.test(sector)) continue;
      this.freeEntry(sector);
      this.pending.clear(sector);
    }
  }

  private getUnitEnd(unit: number): number {
    return Math.min((unit + 1) * SECTORS_PER_UNIT, this.pending.total);
  }

  /** Makes a sector pending and returns a new entry for it. A pending hole is carried over. */
  private allocateEntry(sector: number): number {
    assert(sector < this.pending.total, 'checksum index beyond the end of the data');
    const isHole = this.pending.test(sector);
    this.pending.setRange(sector, sector);
    if (this.freeEntries.length === 0) this.addChunk();
    const entry = this.freeEntries.pop()!;
    const base = (entry % ENTRIES_PER_CHUNK) * ENTRY_WORDS;
    const words = this.getChunk(entry);
    if (isHole) words.fill(CHECKSUM.ZEROS, base, base + VALID_BITS_OFFSET);
    for (let word = 0; word < VALID_WORDS; word += 1)
      words[base + VALID_BITS_OFFSET + word] = isHole ? ALL_BITS : 0;
    this.entries.set(sector, entry);
    return entry;
  }

  private freeEntry(sector: number): void {
    const entry = this.entries.get(sector);
    if (entry === undefined) return;
    this.entries.delete(sector);
    this.freeEntries.push(entry);
  }

  private addChunk(): void {
    const first = this.chunks.length * ENTRIES_PER_CHUNK;
    // eslint-disable-next-line no-restricted-syntax -- allocates only once per 128 MiB of changed data
    this.chunks.push(new Int32Array(ENTRIES_PER_CHUNK * ENTRY_WORDS));
    for (let i = ENTRIES_PER_CHUNK - 1; i >= 0; i -= 1) this.freeEntries.push(first + i);
  }

  private getChunk(entry: number): Int32Array {
    return this.chunks[Math.floor(entry / ENTRIES_PER_CHUNK)]!;
  }
}

function isSectorEmpty(stored: Int32Array, start: number): boolean {
  for (let i = start; i < start + CHECKSUMS_PER_SECTOR; i += 1)
    if (stored[i] !== CHECKSUM.UNKNOWN) return false;
  return true;
}
