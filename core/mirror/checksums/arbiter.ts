/*
 * Uses the stored checksums to decide which leg of a RAID 1 mirror holds correct data, for the
 * scrub. The input is a comparison, which holds the data that several legs returned for the same
 * range. A `legIndex` is an index into the legs of the comparison.
 *
 * Every leg stores its own copy of the checksums, and those copies can be corrupt or unknown too.
 * `ChecksumCache` gives access to all of them, and `ChecksumTable` holds new checksums until they
 * are written to the legs.
 */

import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { computeBlockChecksum } from '../../base/nh.ts';
import { sectorsToBytes } from '../../base/units.ts';
import type { ComparedLegs } from '../state.ts';
import { CHECKSUM_BLOCK_BYTES, CHECKSUM_BLOCK_SECTORS, CHECKSUM } from './block-checksum.ts';
import type { ChecksumCache } from './cache.ts';
import { isBlockEqual } from './settlement.ts';
import type { ChecksumTable } from './table.ts';

/**
 * Checks the data of one comparison of legs against the checksums. The caller must lock the range
 * against writes before reading the legs, and keep the lock until it has finished using the
 * arbiter.
 */
export class ChecksumArbiter {
  private readonly cache: ChecksumCache;
  private readonly table: ChecksumTable;
  private comparison: ComparedLegs | null = null;

  constructor(cache: ChecksumCache, table: ChecksumTable) {
    this.cache = cache;
    this.table = table;
  }

  /**
   * Sets the comparison on which the other methods work, loads the checksums of its range, and
   * calls `done`. The call is synchronous if this scrub has read the checksums already.
   */
  start(comparison: ComparedLegs, done: () => void): void {
    this.comparison = comparison;
    const { sector, sectors, areEqual } = comparison;
    const last = Math.floor((sector + sectors - 1) / CHECKSUM_BLOCK_SECTORS);
    this.cache.clearMarks(Math.floor(sector / CHECKSUM_BLOCK_SECTORS), last);
    const end = areEqual ? 0 : Math.floor((sector + sectors) / CHECKSUM_BLOCK_SECTORS);
    for (let block = Math.ceil(sector / CHECKSUM_BLOCK_SECTORS); block < end; block += 1)
      if (!isBlockEqual(comparison, block)) this.cache.doubt(block);
    this.cache.loadRange(sector, sectors, done);
  }

  /**
   * Returns the index of a leg whose data for the block matches a stored checksum. Returns -1 if no
   * leg matches, or if legs with different data each match some checksum.
   */
  findCorrectLeg(block: number): number {
    const comparison = this.activeComparison;
    let correctIndex = -1;
    let correctChecksum = CHECKSUM.UNKNOWN as number;
    if (!this.cache.isVerifiable(block)) return correctIndex;
    for (const [legIndex] of comparison.legs.entries()) {
      const checksum = this.computeLegChecksum(legIndex, block);
      if (
        checksum === CHECKSUM.UNKNOWN ||
        checksum === correctChecksum ||
        !this.cache.matches(block, checksum)
      )
        continue;
      if (correctIndex >= 0) return -1;
      correctIndex = legIndex;
      correctChecksum = checksum;
    }
    return correctIndex;
  }

  listCorruptBlocks(): number[] {
    const { sector, sectors, legs, errors } = this.activeComparison;
    const readable = [...legs.keys()].filter((legIndex) => errors[legIndex] === ERRNO.OK);
    const blocks: number[] = [];
    if (readable.length === 0) return blocks;
    const end = Math.floor((sector + sectors) / CHECKSUM_BLOCK_SECTORS);
    for (let block = Math.ceil(sector / CHECKSUM_BLOCK_SECTORS); block < end; block += 1) {
      if (!this.cache.isVerifiable(block)) continue;
      if (!readable.some((i) => this.cache.matches(block, this.computeLegChecksum(i, block))))
        blocks.push(block);
    }
    return blocks;
  }

  hasChecksum(sector: number): boolean {
    return this.cache.isVerifiable(Math.floor(sector / CHECKSUM_BLOCK_SECTORS));
  }

  isUndecidable(block: number): boolean {
    return this.cache.isUndecidable(block);
  }

  learn(areIndependent: boolean): boolean {
    const { sector, sectors } = this.activeComparison;
    const end = Math.floor((sector + sectors) / CHECKSUM_BLOCK_SECTORS);
    let hasLearned = false;
    for (let block = Math.ceil(sector / CHECKSUM_BLOCK_SECTORS); block < end; block += 1) {
      if (this.cache.isUnambiguous(block)) continue;
      const isAgreed = areIndependent && !this.cache.isVerifiable(block);
      const legIndex = isAgreed ? 0 : this.findCorrectLeg(block);
      if (legIndex < 0) continue;
      this.table.put(block, this.computeLegChecksum(legIndex, block));
      hasLearned = true;
    }
    return hasLearned;
  }

  private computeLegChecksum(legIndex: number, block: number): number {
    const comparison = this.activeComparison;
    const byteOffset = sectorsToBytes(block * CHECKSUM_BLOCK_SECTORS - comparison.sector);
    const isInRange =
      byteOffset >= 0 && byteOffset + CHECKSUM_BLOCK_BYTES <= sectorsToBytes(comparison.sectors);
    if (!isInRange || comparison.errors[legIndex] !== ERRNO.OK) return CHECKSUM.UNKNOWN;
    return computeBlockChecksum(comparison.getBuffer(legIndex), byteOffset, block);
  }

  private get activeComparison(): ComparedLegs {
    assert(this.comparison !== null, 'checksum verification has no result');
    return this.comparison;
  }
}
