/*
 * The data checksums of a RAID 1 mirror, as the rest of the mirror uses them. README.md explains
 * the design.
 *
 * A write puts its checksums into a table in memory, from which the writeback saves them to the
 * legs. A region, the range that one bitmap entry covers, stays dirty in the write-intent bitmap
 * until its checksums are durable. After a crash, only the checksums of dirty regions can therefore
 * be out of date.
 *
 * A checksum sector is 512 bytes of the checksum area on a leg, and covers 512 KiB of data. A
 * checksum can be unknown, in which case its block is not verified.
 */

import { getItem } from '../../base/assert.ts';
import { computeBlockChecksum } from '../../base/nh.ts';
import { sectorsToBytes } from '../../base/units.ts';
import type { Bio, BioVec } from '../../block/bio.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { RegionBitset } from '../bitset.ts';
import { DATA_PER_CHECKSUM_SECTOR } from '../format/layout.ts';
import type { SectorRange } from '../format/layout.ts';
import type { Leg } from '../legs/leg.ts';
import type {
  Arbiter,
  ChecksumOwnerContext,
  ChecksumSpaceWaiter,
  ChecksumWaiter,
  ComparedLegs,
} from '../state.ts';
import { ChecksumArbiter } from './arbiter.ts';
import {
  CHECKSUM_BLOCK_SECTORS,
  CHECKSUM,
  CHECKSUMS_NOT_LOADED,
  PayloadChecksummer,
} from './block-checksum.ts';
import { blockToUnit, ChecksumCache } from './cache.ts';
import { ChecksumCoverage } from './coverage.ts';
import { CrossCheck } from './cross-check.ts';
import { getChecksumArea } from './io.ts';
import { PartialWrite } from './partial-write.ts';
import { ChecksumScanner } from './scanner.ts';
import { RegionSettlement, type ChecksumState } from './settlement.ts';
import { ChecksumTable } from './table.ts';
import type { UnitCacheMemory } from './unit-cache.ts';
import { ChecksumWriteback } from './writeback.ts';

const DEFAULT_WRITEBACK_DELAY_MS = 1000;

/** Says where the checksums on the legs are current and complete (coverage.ts). */
export interface ChecksumTrust {
  /** The suspect regions, such as those that were dirty at assembly. */
  readonly dirtyRegions: RegionBitset;
  readonly coveredSectors: number;
}

interface ChecksumOptions extends ChecksumTrust {
  readonly cacheMemory: UnitCacheMemory;
  readonly writebackDelayMs?: number | undefined;
  readonly maxTableEntries?: number | undefined;
}

/**
 * Computes, verifies and saves the checksums of one mirror. `ChecksumOps` in ../state.ts documents
 * the methods that have no docstring here.
 */
export class Checksums {
  private readonly mirror: ChecksumOwnerContext;
  private readonly table: ChecksumTable;
  private readonly cache: ChecksumCache;
  private readonly coverage: ChecksumCoverage;
  private readonly state: ChecksumState;
  private readonly writeback: ChecksumWriteback;
  private readonly scanner: ChecksumScanner;
  private readonly payload = new PayloadChecksummer();
  /**
   * The first sector of each corrupt block from the last `countCorruptBlocks` call that found any.
   */
  private readonly corruptSectors: number[] = [];

  constructor(mirror: ChecksumOwnerContext, options: ChecksumOptions) {
    const { dirtyRegions, writebackDelayMs = DEFAULT_WRITEBACK_DELAY_MS } = options;
    const sectors = Math.ceil(mirror.sectors / DATA_PER_CHECKSUM_SECTOR);
    const hasValidLeg = mirror.legs.some(({ hasChecksums }) => hasChecksums);
    const coveredSectors = hasValidLeg ? options.coveredSectors : 0;
    this.mirror = mirror;
    this.table = new ChecksumTable(sectors, options.maxTableEntries);
    this.coverage = new ChecksumCoverage(mirror, dirtyRegions, coveredSectors);
    this.cache = new ChecksumCache(
      mirror,
      this.table,
      this.coverage,
      options.cacheMemory,
      (first, last, done) => crossCheck.start(first, last, done),
    );
    this.state = { mirror, table: this.table, cache: this.cache, coverage: this.coverage };
    const crossCheck = new CrossCheck(this.state, () => this.writeback.scheduleIfNeeded());
    this.writeback = new ChecksumWriteback(mirror, this.state, writebackDelayMs);
    this.scanner = new ChecksumScanner(this.state, this.writeback);
  }

  start(): void {
    this.writeback.start();
    this.scanner.kick();
  }

  /**
   * Stops the scanner, writes the pending checksums to the legs, and calls `done`. No more I/O
   * starts until `resume`. Client writes, the resync and the scrub must have stopped.
   */
  pause(done: () => void): void {
    this.scanner.pause(() => this.writeback.pause(done));
  }

  resume(): void {
    this.writeback.resume();
    this.scanner.resume();
  }

  /**
   * Returns the fraction, from 0 to 1, of the written data that has a valid checksum. The unit is
   * the region, and a region with any missing or suspect checksum counts as having none.
   */
  computeCoverage(): number {
    return this.writeback.backfill.hasValidLeg ? this.coverage.computeFraction() : 0;
  }

  /** The covered prefix (coverage.ts) for the next superblock update, in sectors. */
  get coveredSectors(): number {
    return this.coverage.durableSectors;
  }

  /** What a successor with another size needs to know, once `hasPending` is false. */
  get trust(): ChecksumTrust {
    return { dirtyRegions: this.coverage.suspect, coveredSectors: this.coveredSectors };
  }

  /** True if some checksums exist only in memory. */
  get hasPending(): boolean {
    return !this.table.isEmpty;
  }

  takeTurn(onGranted: (release: () => void) => void): void {
    this.writeback.takeTurn(onGranted);
  }

  /** Repeats the reads in flight after a `ChecksumMove` has advanced, which frees the old place. */
  onMoved(): void {
    this.cache.evictAll();
  }

  /** Gives up the checksums of a leg that has an unfinished `ChecksumMove`. */
  abortMove(leg: Leg): void {
    if (leg.metadata.checksumMove === null) return;
    leg.metadata.endChecksumMove();
    this.writeback.backfill.discard(leg);
    this.writeback.scheduleIfNeeded();
  }

  waitForSpace(waiter: ChecksumSpaceWaiter): boolean {
    return this.writeback.waitForSpace(waiter);
  }

  /**
   * Updates the checksums of the whole blocks of a write, WRITE_ZEROES or DISCARD that has just
   * been submitted. The mirror passes a DISCARD on only if all legs read zeros afterward. The
   * request's range lock keeps readers from using the new checksums before the data is written.
   * The range is the part of the bio that has gone to the legs.
   */
  onWrite(bio: Bio, { firstSector, sectors }: SectorRange): void {
    const { table, payload } = this;
    const first = Math.ceil(firstSector / CHECKSUM_BLOCK_SECTORS);
    const end = Math.floor((firstSector + sectors) / CHECKSUM_BLOCK_SECTORS);
    if (bio.op === REQ_OP.WRITE) {
      payload.begin(bio.vecs);
      for (let block = first; block < end; block += 1) {
        const byteOffset = sectorsToBytes(block * CHECKSUM_BLOCK_SECTORS - bio.sector);
        table.put(block, payload.computeAt(byteOffset, block));
      }
    } else if ((bio.flags & REQ_FLAG.NOUNMAP) === 0) table.putHole(first, end);
    else for (let block = first; block < end; block += 1) table.put(block, CHECKSUM.ZEROS);
    this.writeback.onClientWrite();
  }

  createPartialBlocks(waiter: ChecksumWaiter): PartialWrite {
    return new PartialWrite(this.state, waiter, (sector, sectors) => {
      this.invalidate(sector, sectors);
    });
  }

  createSettlement(): RegionSettlement {
    return new RegionSettlement(this.state, () => this.writeback.schedule());
  }

  /**
   * Returns the number of blocks in the range whose data does not match their checksum, or
   * CHECKSUMS_NOT_LOADED if `load` has to be called first. The data starts at `byteOffset` in
   * `vecs`. Partial blocks are not verified, and blocks without a checksum only if they should be zeros.
   * Any corrupt blocks are remembered for `firstCorruptSector` and `recordCorruptBlocks`.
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
    let hasDoubts = false;
    this.payload.begin(vecs);
    for (let block = first; block < end; block += 1) {
      const isVerifiable = this.cache.isVerifiable(block);
      if (!isVerifiable && !this.cache.expectsZeros(block)) continue;
      const blockOffset = byteOffset + sectorsToBytes(block * CHECKSUM_BLOCK_SECTORS - sector);
      const checksum = this.payload.computeAt(blockOffset, block);
      if (!isVerifiable && checksum !== CHECKSUM.ZEROS) {
        this.cache.doubt(block);
        hasDoubts ||= this.cache.needsCrossCheck(block);
      }
      if (!isVerifiable || this.cache.matches(block, checksum)) continue;
      if (corruptCount === 0) this.corruptSectors.length = 0;
      corruptCount = this.corruptSectors.push(block * CHECKSUM_BLOCK_SECTORS);
    }
    return hasDoubts ? CHECKSUMS_NOT_LOADED : corruptCount;
  }

  matchesBlock(bytes: Uint8Array, sector: number): boolean {
    const block = sector / CHECKSUM_BLOCK_SECTORS;
    return this.cache.matches(block, computeBlockChecksum(bytes, 0, block));
  }

  isUndecidable(sector: number): boolean {
    return this.cache.isUndecidable(Math.floor(sector / CHECKSUM_BLOCK_SECTORS));
  }

  prefetch(leg: Leg, sector: number, sectors: number): void {
    const first = Math.floor(sector / CHECKSUM_BLOCK_SECTORS);
    const last = Math.floor((sector + sectors - 1) / CHECKSUM_BLOCK_SECTORS);
    const { cache, mirror } = this;
    const isHit =
      cache.isLoaded(first, last) ||
      cache.prefetcher.fetch(leg, blockToUnit(first), blockToUnit(last));
    if (isHit) mirror.checksumCacheCounts.hits += 1;
    else mirror.checksumCacheCounts.misses += 1;
  }

  waitForPrefetch(leg: Leg, sector: number, sectors: number, waiter: ChecksumWaiter): boolean {
    const first = blockToUnit(sector / CHECKSUM_BLOCK_SECTORS);
    const last = blockToUnit((sector + sectors - 1) / CHECKSUM_BLOCK_SECTORS);
    return this.cache.prefetcher.wait(leg, first, last, waiter);
  }

  verifyRead(
    source: Leg | null,
    vecs: readonly BioVec[],
    byteOffset: number,
    sector: number,
    sectors: number,
    waiter: ChecksumWaiter,
  ): number {
    const first = Math.ceil(sector / CHECKSUM_BLOCK_SECTORS);
    const end = Math.floor((sector + sectors) / CHECKSUM_BLOCK_SECTORS);
    if (source !== null && !this.cache.isLoaded(first, end - 1)) {
      this.payload.begin(vecs);
      let block = first;
      for (; block < end; block += 1) {
        const blockOffset = byteOffset + sectorsToBytes(block * CHECKSUM_BLOCK_SECTORS - sector);
        if (!this.cache.confirms(block, this.payload.computeAt(blockOffset, block), source)) break;
      }
      if (block >= end) return 0;
      if (!this.cache.isCached(block)) {
        this.waitForCopy(block, waiter);
        return CHECKSUMS_NOT_LOADED;
      }
    }
    const corruptCount = this.countCorruptBlocks(vecs, byteOffset, sector, sectors);
    if (corruptCount === CHECKSUMS_NOT_LOADED) this.load(sector, sectors, waiter);
    return corruptCount;
  }

  /** Separate from `verifyRead`, where the closure would make every call allocate a context. */
  private waitForCopy(block: number, waiter: ChecksumWaiter): void {
    this.cache.waitForCopy(blockToUnit(block), () => waiter.onChecksumsLoaded());
  }

  countEmptySectors(sector: number, sectors: number): number {
    const { cache } = this;
    const first = Math.floor(sector / CHECKSUM_BLOCK_SECTORS);
    const last = Math.floor((sector + sectors - 1) / CHECKSUM_BLOCK_SECTORS);
    if (!cache.isLoaded(first, last)) return CHECKSUMS_NOT_LOADED;
    for (let block = first; block <= last; block += 1) {
      if (cache.isVerifiable(block) && !cache.matches(block, CHECKSUM.ZEROS))
        return Math.max(0, block * CHECKSUM_BLOCK_SECTORS - sector);
    }
    return sectors;
  }

  skipKnownZeros(range: { firstSector: number; sectors: number }): void {
    const endSector = range.firstSector + range.sectors;
    let first = Math.floor(range.firstSector / CHECKSUM_BLOCK_SECTORS);
    let end = Math.ceil(endSector / CHECKSUM_BLOCK_SECTORS);
    while (first < end && this.cache.isKnownZeros(first)) first += 1;
    while (first < end && this.cache.isKnownZeros(end - 1)) end -= 1;
    range.firstSector = Math.max(range.firstSector, first * CHECKSUM_BLOCK_SECTORS);
    range.sectors =
      first === end ? 0 : Math.min(endSector, end * CHECKSUM_BLOCK_SECTORS) - range.firstSector;
  }

  get firstCorruptSector(): number {
    return getItem(this.corruptSectors, 0);
  }

  recordCorruptBlocks(leg: Leg): void {
    for (const sector of this.corruptSectors)
      if (!this.mirror.badBlocks.overlaps(sector, 1)) leg.recordCorruptBlock(sector);
  }

  listCorruptBlocksAsBad(): void {
    for (const sector of this.corruptSectors) this.listAsBad(sector);
  }

  listAsBad(sector: number): boolean {
    const { mirror } = this;
    const block = Math.floor(sector / CHECKSUM_BLOCK_SECTORS);
    const firstSector = block * CHECKSUM_BLOCK_SECTORS;
    if (this.cache.isBad(block)) return true;
    if (firstSector + CHECKSUM_BLOCK_SECTORS > mirror.sectors) return false;
    if (!mirror.badBlocks.add(sector, mirror.legs.length)) return false;
    if (this.cache.getRecorded(block) === CHECKSUM.CONFLICT) mirror.badBlocks.noteConflict(sector);
    for (const leg of mirror.legs) leg.forgetCorruptBlock(firstSector);
    // An outdated checksum could match the outdated data of a leg on which the block is skipped.
    if (this.coverage.suspect.test(mirror.sectorToRegion(sector))) {
      this.table.put(block, CHECKSUM.UNKNOWN);
      this.writeback.schedule();
    }
    return true;
  }

  onRegionRepaired(leg: Leg, region: number): void {
    const { regionSectors } = this.mirror;
    leg.healCorruptBlocks(region * regionSectors, regionSectors);
  }

  load(sector: number, sectors: number, waiter: ChecksumWaiter): void {
    this.cache.loadRange(sector, sectors, () => waiter.onChecksumsLoaded());
  }

  /**
   * Marks the checksums of all blocks that overlap the range as unknown, for example because a
   * failed write may have changed any part of them. The scanner then computes them again.
   */
  invalidate(sector: number, sectors: number): void {
    const end = Math.ceil((sector + sectors) / CHECKSUM_BLOCK_SECTORS);
    for (let block = Math.floor(sector / CHECKSUM_BLOCK_SECTORS); block < end; block += 1) {
      this.table.put(block, CHECKSUM.UNKNOWN);
    }
    const { mirror } = this;
    this.coverage.uncover(
      mirror.sectorToRegion(sector),
      mirror.sectorToRegion(sector + sectors - 1),
    );
    this.writeback.schedule();
    this.scanner.kick();
  }

  distrust(region: number): void {
    this.coverage.distrust(region);
  }

  kick(): void {
    this.scanner.kick();
  }

  /**
   * Returns false if the leg has no space for checksums. A leg without a device is assumed to have
   * the space.
   */
  hasChecksumArea(leg: Leg): boolean {
    return leg.device === null || getChecksumArea(this.mirror, leg) !== null;
  }

  onScrubStarted(): void {
    this.cache.forgetUnits();
  }

  createArbiter(): ChecksumArbiter {
    return new ChecksumArbiter(this.cache, this.table);
  }

  /**
   * Fills in missing checksums from the legs that a scrub has compared, unless the table is full. The
   * second argument holds the data that the scrub read from the legs. The caller must first have
   * passed it to `arbiter.start`, which loads the stored checksums, and waited for that call to
   * finish.
   */
  learn(arbiter: Arbiter, { legs, areEqual }: ComparedLegs): void {
    if (!this.table.isFull && arbiter.learn(areEqual && hasIndependentCopies(legs)))
      this.writeback.schedule();
  }

  onUnreadable(leg: Leg, range: SectorRange, errno: number): void {
    leg.health.recordError('read', errno);
    this.writeback.repairSoon(leg, range);
  }

  hasUnwritten(region: number): boolean {
    const first = this.getFirstChecksumSector(region);
    return this.table.isPending(first, this.getLastChecksumSector(region));
  }

  hasUnsaved(region: number): boolean {
    const first = this.getFirstChecksumSector(region);
    return (
      this.coverage.suspect.test(region) ||
      this.writeback.hasUnsaved(first, this.getLastChecksumSector(region))
    );
  }

  /**
   * Returns the regions in which the checksums that the legs hold at this moment, including
   * unflushed ones, may not describe the data.
   */
  listOutdatedRegions(): RegionBitset {
    const { mirror, table } = this;
    const outdated = new RegionBitset(mirror.regions);
    outdated.addAll(this.coverage.suspect);
    outdated.addAll(mirror.regionStates.inconsistent);
    mirror.pendingWrites.addRegionsTo(outdated);
    for (let region = 0; !table.isEmpty && region < mirror.regions; region += 1) {
      if (this.hasUnwritten(region)) outdated.setRange(region, region);
    }
    return outdated;
  }

  /**
   * Gives all checksums to the legs that are about to be promoted. `done` receives 0 or an errno,
   * and the caller then flushes the legs.
   */
  preparePromotion(done: (errno: number) => void): void {
    this.writeback.drain(done);
  }

  isReadyForPromotion(leg: Leg): boolean {
    return this.writeback.backfill.isReadyForPromotion(leg);
  }

  onPromoted(leg: Leg): void {
    this.writeback.backfill.enableIfComplete(leg);
    this.writeback.scheduleIfNeeded();
  }

  onFlushStarted(): void {
    this.writeback.onFlushStarted();
    this.coverage.onFlushStarted();
  }

  /**
   * Records that the checksums which the flush covered are durable. If that completes a backfill or
   * the coverage of the mirror, requests a superblock update and ignores its result.
   */
  onFlushed(): void {
    const hasNewValidLeg = this.writeback.onFlushed();
    const isNewlyCovered = this.coverage.onFlushed();
    if (!hasNewValidLeg && !isNewlyCovered) return;
    const waiter = { requiredVersion: 0, onCommitted: () => undefined };
    this.mirror.updateQueue.requestBackgroundUpdate(waiter);
    this.scanner.kick();
  }

  /**
   * Handles a flush or FUA write that has failed on all in-sync legs. The regions with lost writes
   * become suspect, because their data may have gone back to an older version.
   */
  handleFailedSync(): void {
    this.coverage.lossCount += 1;
    for (const { lostWrites } of this.mirror.legs) {
      for (let region = lostWrites.next(0); region >= 0; region = lostWrites.next(region + 1))
        this.coverage.distrust(region);
    }
    for (const leg of this.mirror.legs) this.abortMove(leg);
    this.writeback.handleFailedSync();
    this.scanner.kick();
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
