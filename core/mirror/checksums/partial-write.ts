/*
 * Computes the checksums of the 4 KiB blocks that a write to a RAID 1 mirror covers only in part.
 * A write has at most two such blocks, its first and its last.
 *
 * The new checksum depends on the rest of the block. Reading that rest after the write would
 * certify any corruption in it, because the old checksum no longer applies then. The block is
 * therefore read before the write, from all legs with a current copy, and the client's data is
 * merged into a copy that settlement.ts finds correct. If every copy is corrupt, the block keeps
 * its old checksum, so that the corruption stays detectable.
 */

import { assert, getItem } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { computeBlockChecksum } from '../../base/nh.ts';
import { sectorsToBytes } from '../../base/units.ts';
import type { Bio } from '../../block/bio.ts';
import { REQ_OP } from '../../block/op.ts';
import { LegComparison, type LegComparisonOwner } from '../background/compare.ts';
import type { ChecksumWaiter, PartialBlocks } from '../state.ts';
import { CHECKSUM, CHECKSUM_BLOCK_BYTES, CHECKSUM_BLOCK_SECTORS } from './block-checksum.ts';
import {
  computeCopyChecksum,
  findCorrectCopy,
  listCurrentLegs,
  NO_COPY,
  type ChecksumState,
} from './settlement.ts';

/** The result for a block that keeps the checksum that it has. */
const UNCHANGED = null;

/** The partial blocks of one write. The object is reused for one write after another. */
export class PartialWrite implements PartialBlocks, LegComparisonOwner {
  private readonly state: ChecksumState;
  private readonly waiter: ChecksumWaiter;
  private readonly invalidate: (sector: number, sectors: number) => void;
  private readonly comparison: LegComparison;
  private bio: Bio | null = null;
  /** The numbers of the partial blocks. The first `count` elements are in use. */
  private readonly blocks = [0, 0];
  /** For each of `blocks`, its checksum after the write, CHECKSUM.UNKNOWN or UNCHANGED. */
  private readonly checksums: (number | typeof UNCHANGED)[] = [UNCHANGED, UNCHANGED];
  private count = 0;
  private index = 0;

  /** `invalidate` records that a range has lost its checksums. */
  constructor(
    state: ChecksumState,
    waiter: ChecksumWaiter,
    invalidate: (sector: number, sectors: number) => void,
  ) {
    this.state = state;
    this.waiter = waiter;
    this.invalidate = invalidate;
    this.comparison = new LegComparison(state.mirror, this);
  }

  prepare(bio: Bio): boolean {
    const end = bio.sector + bio.sectors;
    this.bio = bio;
    this.count = this.index = 0;
    if (bio.sector % CHECKSUM_BLOCK_SECTORS !== 0) this.addBlock(bio.sector);
    if (end % CHECKSUM_BLOCK_SECTORS !== 0) this.addBlock(end);
    if (this.count > 0) this.readBlock();
    return this.count > 0;
  }

  private addBlock(sector: number): void {
    const block = Math.floor(sector / CHECKSUM_BLOCK_SECTORS);
    if ((block + 1) * CHECKSUM_BLOCK_SECTORS > this.state.mirror.sectors) return;
    if (this.count > 0 && this.blocks[0] === block) return;
    this.blocks[this.count] = block;
    this.count += 1;
  }

  private get currentBlock(): number {
    return getItem(this.blocks, this.index);
  }

  private readBlock(): void {
    const { mirror } = this.state;
    const sector = this.currentBlock * CHECKSUM_BLOCK_SECTORS;
    const legs = listCurrentLegs(mirror, mirror.sectorToRegion(sector));
    this.comparison.start(legs, sector, CHECKSUM_BLOCK_SECTORS, CHECKSUM_BLOCK_BYTES);
  }

  onLegsRead(): void {
    if (!this.comparison.areEqual) this.state.cache.doubt(this.currentBlock);
    this.state.cache.loadRange(this.comparison.sector, CHECKSUM_BLOCK_SECTORS, this.onLoaded);
  }

  private readonly onLoaded = (): void => {
    if (!this.comparison.isOutdated) {
      const block = this.currentBlock;
      const legIndex = findCorrectCopy(this.state.cache, this.comparison, block);
      const source = this.comparison.legs[legIndex];
      if (source !== undefined)
        this.state.mirror.legErrors.recoverBadBlocks(
          source,
          this.comparison.sector,
          CHECKSUM_BLOCK_SECTORS,
        );
      if (!this.state.cache.isBad(block)) this.reportBadCopies(block);
      this.checksums[this.index] = this.computeChecksum(legIndex, block);
      this.index += 1;
    }
    if (this.index < this.count) this.readBlock();
    else this.waiter.onChecksumsLoaded();
  };

  /**
   * Passes read errors and checksum mismatches to the leg error handler, as a client read would. In
   * an inconsistent region the legs may differ legitimately, so nothing is reported there.
   */
  private reportBadCopies(block: number): void {
    const { comparison } = this;
    const { cache, mirror } = this.state;
    const { legs, errors, sector, sectors } = comparison;
    if (mirror.regionStates.inconsistent.test(mirror.sectorToRegion(sector))) return;
    const isVerifiable = cache.isVerifiable(block);
    for (const [i, leg] of legs.entries()) {
      let errno = getItem(errors, i);
      if (errno === ERRNO.OK) {
        if (!isVerifiable || cache.matches(block, computeCopyChecksum(comparison, i, block)))
          continue;
        leg.recordCorruptBlock(sector);
        errno = ERRNO.BAD_CHECKSUM;
      }
      mirror.legErrors.handleReadError(leg, sector, sectors, errno);
    }
  }

  /** Returns the value for `checksums`, given the result of `findCorrectCopy`. */
  private computeChecksum(legIndex: number, block: number): number | typeof UNCHANGED {
    const { comparison } = this;
    // A leg that could not be read may hold the correct data, which the old checksum would reject.
    if (legIndex === NO_COPY.CORRUPT && comparison.allSucceeded) return UNCHANGED;
    if (legIndex < 0) return CHECKSUM.UNKNOWN;
    const bytes = comparison.getBuffer(legIndex);
    assert(this.bio !== null, 'a partial write has no bio');
    applyWrite(this.bio, bytes, comparison.sector);
    return computeBlockChecksum(bytes, 0, block);
  }

  commit(): void {
    const { table, coverage, mirror } = this.state;
    for (let i = 0; i < this.count; i += 1) {
      const checksum = getItem(this.checksums, i);
      const block = getItem(this.blocks, i);
      const sector = block * CHECKSUM_BLOCK_SECTORS;
      // The copy that was merged may not be the one that survives in an inconsistent region.
      const region = mirror.sectorToRegion(sector);
      if (mirror.regionStates.inconsistent.test(region)) coverage.distrust(region);
      if (checksum === CHECKSUM.UNKNOWN) this.invalidate(sector, CHECKSUM_BLOCK_SECTORS);
      else if (checksum !== UNCHANGED) table.put(block, checksum);
    }
    this.bio = null;
  }
}

function applyWrite({ op, sector, sectors, vecs }: Bio, bytes: Uint8Array, blockSector: number) {
  // The offset in `bytes` at which the request starts, which is negative for its last block.
  let position = sectorsToBytes(sector) - sectorsToBytes(blockSector);
  const end = Math.min(CHECKSUM_BLOCK_BYTES, position + sectorsToBytes(sectors));
  if (op !== REQ_OP.WRITE) {
    bytes.fill(0, Math.max(0, position), end);
    return;
  }
  for (const { page, offset, length } of vecs) {
    if (position >= end) return;
    const from = Math.max(0, position);
    const to = Math.min(end, position + length);
    if (from < to) bytes.set(page.subarray(offset + from - position, offset + to - position), from);
    position += length;
  }
}
