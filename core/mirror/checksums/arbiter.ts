import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { sumOfBlock } from '../../base/nh.ts';
import { bytesOfSectors } from '../../base/units.ts';
import type { ComparedLegs } from '../state.ts';
import { BLOCK_BYTES, BLOCK_SECTORS, SUM } from './block-checksum.ts';
import type { KnownSums } from './cache.ts';
import type { SumTable } from './table.ts';

/** Says which of several legs is right. Whoever asks holds a claim on the range. */
export class SumJudge {
  private readonly known: KnownSums;
  private readonly table: SumTable;
  private found: ComparedLegs | null = null;

  constructor(known: KnownSums, table: SumTable) {
    this.known = known;
    this.table = table;
  }

  /** Reads the sums of what was compared. `done` is called from the loop. */
  start(found: ComparedLegs, done: () => void): void {
    this.found = found;
    const { sector, sectors } = found;
    const last = Math.floor((sector + sectors - 1) / BLOCK_SECTORS);
    this.known.loadAgain(Math.floor(sector / BLOCK_SECTORS), last, done);
  }

  /**
   * The place of a leg whose bytes agree with a sum; -1: there is none, or another leg with other bytes has one
   * that agrees, too.
   */
  rightAt(block: number): number {
    const found = this.compared;
    let right = -1;
    let sumOfRight = SUM.UNKNOWN as number;
    if (this.known.of(block) === SUM.UNKNOWN) return right;
    for (const [place] of found.legs.entries()) {
      const sum = this.sumOfLeg(place, block);
      if (sum === SUM.UNKNOWN || sum === sumOfRight || !this.known.has(block, sum)) continue;
      if (right >= 0) return -1;
      right = place;
      sumOfRight = sum;
    }
    return right;
  }

  /**
   * All legs hold the same. Where nobody knew a sum that is one, if `areWitnesses`; where legs have different ones, the
   * one that agrees is given to all. True: some sum is new.
   */
  learn(areWitnesses: boolean): boolean {
    const { sector, sectors } = this.compared;
    const end = Math.floor((sector + sectors) / BLOCK_SECTORS);
    let isNew = false;
    for (let block = Math.ceil(sector / BLOCK_SECTORS); block < end; block += 1) {
      if (this.known.isSettled(block)) continue;
      const sum = this.sumOfLeg(0, block);
      const isProved =
        this.known.of(block) === SUM.UNKNOWN ? areWitnesses : this.known.has(block, sum);
      if (!isProved) continue;
      this.table.put(block, sum);
      isNew = true;
    }
    return isNew;
  }

  /** Of what the leg holds; 0: it could not be read, or not all of the block. */
  private sumOfLeg(place: number, block: number): number {
    const found = this.compared;
    const from = bytesOfSectors(block * BLOCK_SECTORS - found.sector);
    const isThere = from >= 0 && from + BLOCK_BYTES <= bytesOfSectors(found.sectors);
    if (!isThere || found.errors[place] !== ERRNO.OK) return SUM.UNKNOWN;
    return sumOfBlock(found.bytesOf(place), from, block);
  }

  private get compared(): ComparedLegs {
    assert(this.found !== null, 'checksum verification has no result');
    return this.found;
  }
}
