import { assert } from '../../base/assert.ts';
import { RegionBits } from '../bitmap/bitset.ts';
import { SUM } from './block-checksum.ts';

/** Blocks whose sums share a sector: 512 KiB of data. */
const SUMS_OF_SECTOR = 128;
/** Sectors of sums that are written at once: 4 KiB, for 4 MiB of data. */
export const SECTORS_OF_UNIT = 8;
export const SUMS_OF_UNIT = SUMS_OF_SECTOR * SECTORS_OF_UNIT;

/** Sectors of sums in memory: 64 MiB, what changes in 64 GiB of data. */
const MOST_RECORDS = 2 ** 17;
const CHUNK = 256;

// A record: the sums, a bit for each that counts, and whether one has changed since the record was last sent.
const COUNTS = SUMS_OF_SECTOR;
const CHANGED = COUNTS + SUMS_OF_SECTOR / 32;
const RECORD = CHANGED + 1;
const ALL = 0xffffffff;
const NO_RECORD = -1;

/**
 * Sums that are not on the legs yet. They count in place of those there.
 *
 * A sector of sums is in one of three states: what the legs have counts; or it is pending with a record, which has
 * the sums that have changed; or it is pending without one: then none of its sums is known.
 */
export class SumTable {
  /** Grows when a sector has come to the legs and is forgotten here. */
  settled = 0;
  private readonly pending: RegionBits;
  private readonly records = new Map<number, number>();
  private readonly chunks: Uint32Array[] = [];
  private readonly free: number[] = [];
  private readonly most: number;

  /** `sectors`: of sums, for all the data there is. */
  constructor(sectors: number, most = MOST_RECORDS) {
    this.pending = new RegionBits(sectors);
    this.most = most;
  }

  /** From now on this is the block's sum. */
  put(block: number, sum: number): void {
    const sector = Math.floor(block / SUMS_OF_SECTOR);
    const record = this.records.get(sector) ?? this.add(sector, this.most);
    if (record === NO_RECORD) return;
    const words = this.chunkOf(record);
    const at = (record % CHUNK) * RECORD;
    const place = block % SUMS_OF_SECTOR;
    words[at + place] = sum;
    words[at + COUNTS + (place >>> 5)]! |= 1 << (place & 31);
    words[at + CHANGED] = 1;
  }

  /** None of the sums in these sectors is known any more. */
  forget(first: number, last: number): void {
    for (let sector = first; sector <= last; sector += 1) {
      const record = this.records.get(sector);
      if (record !== undefined) this.fill(record, ALL);
    }
    this.pending.setRange(first, last);
  }

  /** The sum of a block; `onLeg`: what a leg has for it. */
  sumOf(block: number, onLeg: number): number {
    const sector = Math.floor(block / SUMS_OF_SECTOR);
    if (!this.pending.test(sector)) return onLeg;
    const record = this.records.get(sector);
    if (record === undefined) return SUM.UNKNOWN;
    const words = this.chunkOf(record);
    const at = (record % CHUNK) * RECORD;
    const place = block % SUMS_OF_SECTOR;
    const counts = ((words[at + COUNTS + (place >>> 5)]! >>> (place & 31)) & 1) === 1;
    return counts ? words[at + place]! : onLeg;
  }

  /** Some sum of these sectors is not on the legs yet. */
  isPending(first: number, last: number): boolean {
    return this.pending.anyIn(first, last);
  }

  /** The next sector from `from` on of which that is true; -1: there is none. */
  nextPending(from: number): number {
    return from < this.pending.total ? this.pending.next(from) : -1;
  }

  /** The unit is about to be written; what changes from here on will be written again. */
  beginSend(unit: number): void {
    const end = this.endOf(unit);
    for (let sector = unit * SECTORS_OF_UNIT; sector < end; sector += 1) {
      if (!this.pending.test(sector)) continue;
      // Beyond the limit, but only until it has been written.
      const record = this.records.get(sector) ?? this.add(sector, Infinity);
      this.chunkOf(record)[(record % CHUNK) * RECORD + CHANGED] = 0;
    }
  }

  /** Every leg that keeps sums has the unit. */
  sent(unit: number): void {
    const end = this.endOf(unit);
    for (let sector = unit * SECTORS_OF_UNIT; sector < end; sector += 1) {
      const record = this.records.get(sector);
      if (record === undefined) continue;
      if (this.chunkOf(record)[(record % CHUNK) * RECORD + CHANGED] === 1) continue;
      this.records.delete(sector);
      this.free.push(record);
      this.pending.clear(sector);
      this.settled += 1;
    }
  }

  private endOf(unit: number): number {
    return Math.min((unit + 1) * SECTORS_OF_UNIT, this.pending.total);
  }

  private add(sector: number, most: number): number {
    assert(sector < this.pending.total, 'checksum index beyond the end of the data');
    const isUnknown = this.pending.test(sector);
    this.pending.setRange(sector, sector);
    if (this.records.size >= most) return NO_RECORD;
    if (this.free.length === 0) this.addChunk();
    const record = this.free.pop()!;
    this.fill(record, isUnknown ? ALL : 0);
    this.records.set(sector, record);
    return record;
  }

  private addChunk(): void {
    const first = this.chunks.length * CHUNK;
    // eslint-disable-next-line no-restricted-syntax -- once for 128 MiB of data that change at a time
    this.chunks.push(new Uint32Array(CHUNK * RECORD));
    for (let i = CHUNK - 1; i >= 0; i -= 1) this.free.push(first + i);
  }

  /** No sum is known; `counts`: of which blocks that counts, and not what the legs have. */
  private fill(record: number, counts: number): void {
    const at = (record % CHUNK) * RECORD;
    const words = this.chunkOf(record);
    words.fill(SUM.UNKNOWN, at, at + COUNTS);
    words.fill(counts, at + COUNTS, at + CHANGED);
    words[at + CHANGED] = 1;
  }

  private chunkOf(record: number): Uint32Array {
    return this.chunks[Math.floor(record / CHUNK)]!;
  }
}
