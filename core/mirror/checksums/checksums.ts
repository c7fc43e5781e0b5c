/*
 * The data checksums of a RAID 1 mirror, as the rest of the mirror uses them. README.md explains
 * the design.
 *
 * Each 4 KiB block of data has a 32-bit checksum, which shows whether the data on a leg (one copy)
 * is correct. A write puts its checksums into a table in memory. The cleaner, which is the
 * background task that clears the write-intent bitmap, later saves them to the legs and flushes
 * before it marks a region as clean. A region is the range that one bitmap entry covers. The
 * checksums on the legs can be trusted only for clean regions.
 *
 * A checksum sector is 512 bytes of the checksum area on a leg, and covers 512 KiB of data. A
 * checksum can be unknown, in which case its block is not verified.
 */

import { computeBlockChecksum } from '../../base/nh.ts';
import { sectorsToBytes } from '../../base/units.ts';
import type { Bio, BioVec } from '../../block/bio.ts';
import { REQ_OP } from '../../block/op.ts';
import { DATA_PER_CHECKSUM_SECTOR } from '../format/layout.ts';
import type { Leg } from '../legs/leg.ts';
import type { RegionBitset } from '../bitmap/bitset.ts';
import type { ComparedLegs, Arbiter, ChecksumContext, ChecksumWaiter } from '../state.ts';
import {
  CHECKSUM_BLOCK_BYTES,
  CHECKSUM_BLOCK_SECTORS,
  CHECKSUM,
  CHECKSUMS_NOT_LOADED,
} from './block-checksum.ts';
import { ChecksumCache } from './cache.ts';
import { PayloadChecksummer } from './payload.ts';
import { ChecksumArbiter } from './arbiter.ts';
import { ChecksumTable } from './table.ts';
import { getChecksumArea } from './io.ts';
import { ChecksumWriteback } from './writeback.ts';

/**
 * The maximum number of corrupt blocks that are remembered per leg until their repair. The limit
 * does not affect detection or repair, but blocks beyond it are left out of `healedBlocks`, the
 * leg's count of repaired blocks.
 */
const MAX_CORRUPT_BLOCKS = 4096;

/** Computes, verifies and saves the checksums of one mirror. */
export class Checksums {
  private readonly mirror: ChecksumContext;
  private readonly table: ChecksumTable;
  private readonly cache: ChecksumCache;
  private readonly payload = new PayloadChecksummer();
  /**
   * The first sector of each corrupt block from the last `countCorruptBlocks` call that found any.
   */
  private readonly corruptSectors: number[] = [];
  private readonly writeback: ChecksumWriteback;
  /**
   * True if a scrub has added checksums since the last `save` started. This flag makes the cleaner
   * run to save them even if no region is dirty.
   */
  private hasLearnedChecksums = false;

  /**
   * `dirtyRegions` are the regions that were dirty at assembly. Their checksums start as unknown,
   * because a crash may have left them outdated.
   */
  constructor(mirror: ChecksumContext, dirtyRegions: RegionBitset) {
    this.mirror = mirror;
    const sectors = Math.ceil(mirror.sectors / DATA_PER_CHECKSUM_SECTOR);
    this.table = new ChecksumTable(sectors);
    this.cache = new ChecksumCache(mirror, this.table);
    this.writeback = new ChecksumWriteback(mirror, this.table, this.cache, sectors);
    for (let region = dirtyRegions.next(0); region >= 0; region = dirtyRegions.next(region + 1)) {
      this.invalidateRegion(region);
    }
  }

  /**
   * Updates the checksums for a write, WRITE_ZEROES or DISCARD that has just been submitted. The
   * checksums of discarded and of partially written blocks become unknown. The request's range lock
   * keeps readers from using the new checksums before the data is written.
   */
  onWrite(bio: Bio): void {
    const end = bio.sector + bio.sectors;
    const first = Math.ceil(bio.sector / CHECKSUM_BLOCK_SECTORS);
    const last = Math.floor(end / CHECKSUM_BLOCK_SECTORS);
    if (bio.op === REQ_OP.WRITE) this.payload.begin(bio.vecs);
    for (let block = first; block < last; block += 1) {
      this.table.put(block, this.computeWriteChecksum(bio, block));
    }
    // Record the checksum of a partially written first or last block as unknown, because it cannot
    // be computed without the rest of the block's data.
    if (bio.sector % CHECKSUM_BLOCK_SECTORS !== 0) this.table.put(first - 1, CHECKSUM.UNKNOWN);
    if (end % CHECKSUM_BLOCK_SECTORS !== 0) this.table.put(last, CHECKSUM.UNKNOWN);
  }

  /**
   * Returns the checksum that a block will have after the request, which is unknown after a
   * DISCARD.
   */
  private computeWriteChecksum({ op, sector }: Bio, block: number): number {
    if (op === REQ_OP.WRITE_ZEROES) return CHECKSUM.ZEROS;
    if (op !== REQ_OP.WRITE) return CHECKSUM.UNKNOWN;
    const byteOffset = sectorsToBytes(block * CHECKSUM_BLOCK_SECTORS - sector);
    return this.payload.computeAt(byteOffset, block);
  }

  /**
   * Returns the number of blocks in the range whose data does not match their checksum, or
   * CHECKSUMS_NOT_LOADED if `load` has to be called first. The data starts at `byteOffset` in
   * `vecs`. Partial blocks and blocks with an unknown checksum are not verified. Any corrupt blocks
   * are remembered for `firstCorruptSector` and `recordCorruptBlocks`.
   */
  countCorruptBlocks(
    vecs: readonly BioVec[],
    byteOffset: number,
    sector: number,
    sectors: number,
  ): number {
    const first = Math.ceil(sector / CHECKSUM_BLOCK_SECTORS);
    const end = Math.floor((sector + sectors) / CHECKSUM_BLOCK_SECTORS);
    if (first >= end) return 0;
    if (!this.cache.isLoaded(first, end - 1)) return CHECKSUMS_NOT_LOADED;
    let corruptCount = 0;
    this.payload.begin(vecs);
    for (let block = first; block < end; block += 1) {
      if (this.cache.get(block) === CHECKSUM.UNKNOWN) continue;
      const blockOffset = byteOffset + sectorsToBytes(block * CHECKSUM_BLOCK_SECTORS - sector);
      const checksum = this.payload.computeAt(blockOffset, block);
      if (this.cache.matches(block, checksum)) continue;
      if (corruptCount === 0) this.corruptSectors.length = 0;
      corruptCount = this.corruptSectors.push(block * CHECKSUM_BLOCK_SECTORS);
    }
    return corruptCount;
  }

  /**
   * The first corrupt sector from the last `countCorruptBlocks` call that found any, or 0 if no
   * call has.
   */
  get firstCorruptSector(): number {
    return this.corruptSectors[0] ?? 0;
  }

  /**
   * Adds the corrupt blocks that `countCorruptBlocks` has just found to the leg's `corruptBlocks`,
   * up to MAX_CORRUPT_BLOCKS in total.
   */
  recordCorruptBlocks({ corruptBlocks }: Leg): void {
    for (const sector of this.corruptSectors) {
      if (corruptBlocks.size < MAX_CORRUPT_BLOCKS) corruptBlocks.add(sector);
    }
  }

  /**
   * Counts the leg's corrupt blocks in a region as repaired, after the resync has rewritten that
   * region.
   */
  onRegionRepaired(leg: Leg, region: number): void {
    for (const sector of leg.corruptBlocks) {
      if (this.mirror.sectorToRegion(sector) !== region) continue;
      leg.corruptBlocks.delete(sector);
      leg.healedBlocks += 1;
    }
  }

  /**
   * Reads the checksums of the range from the legs unless they are cached, and then notifies the
   * waiter.
   */
  load(sector: number, sectors: number, waiter: ChecksumWaiter): void {
    const last = Math.floor((sector + sectors - 1) / CHECKSUM_BLOCK_SECTORS);
    this.cache.load(Math.floor(sector / CHECKSUM_BLOCK_SECTORS), last, () =>
      waiter.onChecksumsLoaded(),
    );
  }

  /**
   * Marks the checksums of all blocks that overlap the range as unknown, for example because a
   * failed write may have changed any part of them.
   */
  invalidate(sector: number, sectors: number): void {
    const end = Math.ceil((sector + sectors) / CHECKSUM_BLOCK_SECTORS);
    for (let block = Math.floor(sector / CHECKSUM_BLOCK_SECTORS); block < end; block += 1) {
      this.table.put(block, CHECKSUM.UNKNOWN);
    }
  }

  /**
   * Marks the checksums of all checksum sectors that overlap the region as unknown, because the
   * region may not hold what clients last wrote.
   */
  invalidateRegion(region: number): void {
    this.table.invalidate(this.getFirstChecksumSector(region), this.getLastChecksumSector(region));
  }

  /**
   * Computes checksums for the blocks on which the legs agreed when the resync compared them. Does
   * nothing unless at least two of the legs are independent, meaning that their data is not merely
   * a resync copy of another leg. Blocks that differed get no checksum, even though the resync has
   * made them equal, because the chosen version may be corrupt.
   */
  learnFromComparison(comparison: ComparedLegs): void {
    const { legs, sector, sectors } = comparison;
    if (!hasIndependentCopies(legs)) return;
    const bytes = comparison.getBuffer(0);
    const end = Math.floor((sector + sectors) / CHECKSUM_BLOCK_SECTORS);
    for (let block = Math.ceil(sector / CHECKSUM_BLOCK_SECTORS); block < end; block += 1) {
      const byteOffset = sectorsToBytes(block * CHECKSUM_BLOCK_SECTORS - sector);
      if (!comparison.isRangeEqual(byteOffset, byteOffset + CHECKSUM_BLOCK_BYTES)) continue;
      this.table.put(block, computeBlockChecksum(bytes, byteOffset, block));
    }
  }

  /**
   * Returns false if the leg has no space for checksums. A leg without a device is assumed to have
   * the space.
   */
  hasChecksumArea(leg: Leg): boolean {
    return leg.device === null || getChecksumArea(this.mirror, leg) !== null;
  }

  /**
   * Returns a new arbiter, with which a scrub uses the checksums to decide which leg holds correct
   * data.
   */
  createArbiter(): ChecksumArbiter {
    return new ChecksumArbiter(this.cache, this.table);
  }

  /**
   * Fills in missing checksums from legs that a scrub found equal, and schedules the cleaner to
   * save them. The second argument holds the data that the scrub read from the legs. The caller
   * must first have passed it to `arbiter.start`, which loads the stored checksums, and waited for
   * that call to finish.
   */
  learn(arbiter: Arbiter, { legs }: ComparedLegs): void {
    if (!arbiter.learn(hasIndependentCopies(legs))) return;
    this.hasLearnedChecksums = true;
    this.mirror.dirtyLog.scheduleCleaner();
  }

  /**
   * Returns true if some checksums of the region exist only in memory. The region must then stay
   * dirty, because the checksums on the legs are outdated.
   */
  hasUnsaved(region: number): boolean {
    return this.table.isPending(
      this.getFirstChecksumSector(region),
      this.getLastChecksumSector(region),
    );
  }

  /** True if the cleaner has to run for the checksums even when no region is dirty. */
  get hasWork(): boolean {
    return this.hasLearnedChecksums || this.writeback.needsBackfill || this.writeback.needsRewrite;
  }

  /**
   * Writes unsaved checksums to the legs, for the regions that clients have not written recently
   * according to `isIdle`. If an in-sync leg has no valid checksums, this also copies the next part
   * of the checksum area to that leg (backfill). After `done`, the cleaner flushes the legs and
   * calls `onFlushed`.
   */
  save(isIdle: (region: number) => boolean, done: () => void): void {
    this.hasLearnedChecksums = false;
    const shouldSave = (sector: number): boolean => {
      const first = this.mirror.sectorToRegion(sector * DATA_PER_CHECKSUM_SECTOR);
      const end = Math.min(this.mirror.sectors, (sector + 1) * DATA_PER_CHECKSUM_SECTOR);
      for (let region = first; region <= this.mirror.sectorToRegion(end - 1); region += 1) {
        if (!isIdle(region)) return false;
      }
      return true;
    };
    // Backfill first, so that the backfilled leg also receives the checksums that are saved next.
    this.writeback.backfill(() => {
      this.writeback.save(shouldSave, done);
    });
  }

  /**
   * Records that the saved checksums are durable. If a backfill is thereby complete, requests a
   * superblock update that declares the leg's checksums valid, and ignores the result of that
   * update.
   */
  onFlushed(): void {
    if (this.writeback.onFlushed())
      this.mirror.updateQueue.requestBackgroundUpdate({
        requiredVersion: 0,
        onCommitted: () => undefined,
      });
  }

  /**
   * Invalidates the saved but unflushed checksums after a flush or FUA write has failed on all
   * in-sync legs, and schedules the cleaner to overwrite them.
   */
  handleFailedSync(): void {
    this.writeback.handleFailedSync();
    this.mirror.dirtyLog.scheduleCleaner();
  }

  private getFirstChecksumSector(region: number): number {
    return Math.floor((region * this.mirror.regionSectors) / DATA_PER_CHECKSUM_SECTOR);
  }

  private getLastChecksumSector(region: number): number {
    const last = region * this.mirror.regionSectors + this.mirror.getRegionSectors(region) - 1;
    return Math.floor(last / DATA_PER_CHECKSUM_SECTOR);
  }
}

/**
 * Returns true if at least two of the legs hold data that is not merely a resync copy of another
 * leg (`Leg.hasVote`). Agreement between a leg and its copy proves nothing, because the resync may
 * have copied corrupt data.
 */
function hasIndependentCopies(legs: readonly Leg[]): boolean {
  return legs.filter(({ hasVote }) => hasVote).length > 1;
}
