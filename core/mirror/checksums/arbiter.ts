import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { computeBlockChecksum } from '../../base/nh.ts';
import { sectorsToBytes } from '../../base/units.ts';
import type { ComparedLegs } from '../state.ts';
import { CHECKSUM_BLOCK_BYTES, CHECKSUM_BLOCK_SECTORS, CHECKSUM } from './block-checksum.ts';
import type { ChecksumCache } from './cache.ts';
import type { ChecksumTable } from './table.ts';

/** Says which of several legs is right. Whoever asks holds a claim on the range. */
export class ChecksumArbiter {
  private readonly cache: ChecksumCache;
  private readonly table: ChecksumTable;
  private comparison: ComparedLegs | null = null;

  constructor(cache: ChecksumCache, table: ChecksumTable) {
    this.cache = cache;
    this.table = table;
  }

  /** Reads the sums of what was compared. `done` is called from the loop. */
  start(comparison: ComparedLegs, done: () => void): void {
    this.comparison = comparison;
    const { sector, sectors } = comparison;
    const last = Math.floor((sector + sectors - 1) / CHECKSUM_BLOCK_SECTORS);
    this.cache.reload(Math.floor(sector / CHECKSUM_BLOCK_SECTORS), last, done);
  }

  /**
   * The place of a leg whose bytes agree with a sum; -1: there is none, or another leg with other bytes has one
   * that agrees, too.
   */
  findCorrectLeg(block: number): number {
    const comparison = this.activeComparison;
    let correctIndex = -1;
    let correctChecksum = CHECKSUM.UNKNOWN as number;
    if (this.cache.get(block) === CHECKSUM.UNKNOWN) return correctIndex;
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

  /**
   * All legs hold the same. Where nobody knew a sum that is one, if `areWitnesses`; where legs have different ones, the
   * one that agrees is given to all. True: some sum is new.
   */
  learn(areIndependent: boolean): boolean {
    const { sector, sectors } = this.activeComparison;
    const end = Math.floor((sector + sectors) / CHECKSUM_BLOCK_SECTORS);
    let hasLearned = false;
    for (let block = Math.ceil(sector / CHECKSUM_BLOCK_SECTORS); block < end; block += 1) {
      if (this.cache.isUnambiguous(block)) continue;
      const checksum = this.computeLegChecksum(0, block);
      const isConfirmed =
        this.cache.get(block) === CHECKSUM.UNKNOWN
          ? areIndependent
          : this.cache.matches(block, checksum);
      if (!isConfirmed) continue;
      this.table.put(block, checksum);
      hasLearned = true;
    }
    return hasLearned;
  }

  /** Of what the leg holds; 0: it could not be read, or not all of the block. */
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
