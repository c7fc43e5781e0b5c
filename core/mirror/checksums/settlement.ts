/*
 * Settles a region of a RAID 1 mirror, which means giving each of its 4 KiB blocks a current
 * checksum. coverage.ts explains which regions need this. The data comes from reads that the resync
 * or the scanner (scanner.ts) has made.
 *
 * One rule decides what a block contains, given the data of all legs that have a current copy:
 *
 * 1. Data that matches a checksum is correct. If several versions do, the preferred leg's wins (`Leg.rank`).
 * 2. Otherwise, if the block has a checksum and its region is not suspect, or if it is listed as
 *    bad, all copies are corrupt. The checksum stays, so that the corruption is never certified.
 * 3. Otherwise the data is correct if all legs agree.
 *
 * Step 1 cannot undo a flushed write, even with a checksum that is out of date. A flushed write is
 * on every in-sync leg, and the rule only ever chooses among the data that those legs hold.
 */

import { ERRNO } from '../../base/errno.ts';
import { computeBlockChecksum } from '../../base/nh.ts';
import { sectorsToBytes } from '../../base/units.ts';
import type { Leg } from '../legs/leg.ts';
import { isEqual, isZero } from '../background/compare-bytes.ts';
import { sortByRank } from '../region-states.ts';
import type { ChecksumContext, ComparedLegs, Settlement } from '../state.ts';
import { CHECKSUM, CHECKSUM_BLOCK_BYTES, CHECKSUM_BLOCK_SECTORS } from './block-checksum.ts';
import type { ChecksumCache } from './cache.ts';
import type { ChecksumCoverage } from './coverage.ts';
import type { ChecksumTable } from './table.ts';

export interface ChecksumState {
  readonly mirror: ChecksumContext;
  readonly table: ChecksumTable;
  readonly cache: ChecksumCache;
  readonly coverage: ChecksumCoverage;
}

/** The results of `findCorrectCopy` that are not the index of a leg. */
export const NO_COPY = {
  /** The block has a trusted checksum, and no leg that could be read matches it. */
  CORRUPT: -1,
  /** The legs differ and no checksum decides between them, or no leg could be read. */
  UNDECIDED: -2,
} as const;

/** Returns the legs with a current copy of the region, the preferred one first. */
export function listCurrentLegs({ legs }: ChecksumContext, region: number): Leg[] {
  return sortByRank(legs).filter((leg) => leg.state === 'in-sync' || leg.canRead(region, region));
}

function getBlockOffset({ sector }: ComparedLegs, block: number): number {
  return sectorsToBytes(block * CHECKSUM_BLOCK_SECTORS - sector);
}

export function computeCopyChecksum(copies: ComparedLegs, legIndex: number, block: number): number {
  return computeBlockChecksum(copies.getBuffer(legIndex), getBlockOffset(copies, block), block);
}

/**
 * Applies the rule in the file header to one block, and returns the index of a leg with correct
 * data or a NO_COPY value. The block's checksums must be loaded.
 */
export function findCorrectCopy(cache: ChecksumCache, copies: ComparedLegs, block: number): number {
  const first = copies.errors.indexOf(ERRNO.OK);
  if (first < 0 || first >= copies.legs.length) return NO_COPY.UNDECIDED;
  const matching = findMatchingCopy(cache, copies, block);
  if (matching >= 0) return matching;
  if (cache.isVerifiable(block)) return NO_COPY.CORRUPT;
  return isBlockEqual(copies, block) ? first : NO_COPY.UNDECIDED;
}

export function isBlockEqual(copies: ComparedLegs, block: number): boolean {
  const offset = getBlockOffset(copies, block);
  return copies.isRangeEqual(offset, offset + CHECKSUM_BLOCK_BYTES);
}

function findMatchingCopy(cache: ChecksumCache, copies: ComparedLegs, block: number): number {
  if (cache.getRecorded(block) === CHECKSUM.UNKNOWN) return -1;
  return copies.legs.findIndex(
    (_, i) =>
      copies.errors[i] === ERRNO.OK && cache.matches(block, computeCopyChecksum(copies, i, block)),
  );
}

/**
 * Collects the checksums of one region from consecutive chunks of its data. The region is settled
 * only if the chunks cover every block, and otherwise stays with the scanner. The caller must hold
 * a range lock on the region from `begin` to `finish`.
 */
export class RegionSettlement implements Settlement {
  private readonly state: ChecksumState;
  private readonly onChanged: () => void;
  private region = 0;
  /** The sector at which the next chunk has to start, or -1 if the settlement is void. */
  private nextSector = -1;
  private lossCount = 0;
  private isDisputed = false;

  constructor(state: ChecksumState, onChanged: () => void) {
    this.state = state;
    this.onChanged = onChanged;
  }

  begin(region: number): void {
    const { coverage, mirror } = this.state;
    this.region = region;
    this.nextSector = coverage.isUnsettled(region) ? region * mirror.regionSectors : -1;
    this.lossCount = coverage.lossCount;
    this.isDisputed = false;
  }

  abandon(): void {
    this.nextSector = -1;
  }

  addHole(sector: number, sectors: number): void {
    if (sectors === 0 || !this.advance(sector, sectors)) return;
    // A hole needs no checksum, but checksums that may be out of date must not remain.
    const { coverage, mirror, table } = this.state;
    if (!coverage.suspect.test(this.region)) return;
    const end = sector + sectors;
    // Bad blocks keep their checksums, because zeros are not their content.
    for (let from = sector; from < end;) {
      const to = from + mirror.badBlocks.countGoodSectors(from, end - from);
      table.putHole(from / CHECKSUM_BLOCK_SECTORS, Math.floor(to / CHECKSUM_BLOCK_SECTORS));
      from = to + CHECKSUM_BLOCK_SECTORS;
    }
  }

  addData(bytes: Uint8Array, sector: number, sectors: number): void {
    const { cache, table, coverage } = this.state;
    // Dirty regions can span huge unwritten areas, whose holes a resync does not always skip.
    if (coverage.suspect.test(this.region) && isZero(bytes, sectorsToBytes(sectors))) {
      this.addHole(sector, sectors);
      return;
    }
    if (!this.advance(sector, sectors)) return;
    const first = sector / CHECKSUM_BLOCK_SECTORS;
    const end = Math.floor((sector + sectors) / CHECKSUM_BLOCK_SECTORS);
    for (let block = first; block < end; block += 1) {
      if (this.isSettled(block)) continue;
      const checksum = computeBlockChecksum(bytes, (block - first) * CHECKSUM_BLOCK_BYTES, block);
      if (!cache.isVerifiable(block) || cache.matches(block, checksum)) table.put(block, checksum);
    }
  }

  /** Adds a chunk that was read from all current legs. Its checksums must be loaded. */
  addCopies(copies: ComparedLegs): void {
    if (!this.advance(copies.sector, copies.sectors)) return;
    const { cache, table } = this.state;
    const end = Math.floor((copies.sector + copies.sectors) / CHECKSUM_BLOCK_SECTORS);
    for (let block = copies.sector / CHECKSUM_BLOCK_SECTORS; block < end; block += 1) {
      if (this.isSettled(block)) continue;
      const legIndex = findCorrectCopy(cache, copies, block);
      // Trusted checksums are the evidence that a scrub needs if the data is corrupt or differs.
      if (cache.isVerifiable(block) && (legIndex < 0 || !isBlockEqual(copies, block))) continue;
      if (legIndex < 0) this.isDisputed = true;
      table.put(
        block,
        legIndex < 0 ? CHECKSUM.UNKNOWN : computeCopyChecksum(copies, legIndex, block),
      );
    }
  }

  /**
   * Adds a chunk without reading its data, and returns true, if all its blocks are settled
   * already. The checksums must be loaded.
   */
  addIfCovered(sector: number, sectors: number): boolean {
    const end = Math.floor((sector + sectors) / CHECKSUM_BLOCK_SECTORS);
    for (let block = sector / CHECKSUM_BLOCK_SECTORS; block < end; block += 1)
      if (!this.isSettled(block)) return false;
    this.advance(sector, sectors);
    return true;
  }

  /**
   * Returns true if the block needs no new checksum. One leg's checksum is not enough, because a crash
   * may have interrupted its writeback to the others, and the scan marks no region as dirty.
   */
  private isSettled(block: number): boolean {
    const { cache } = this.state;
    return cache.isBad(block) || cache.isUnambiguous(block);
  }

  chooseBlocks(copies: ComparedLegs, merged: Uint8Array): void {
    const { cache } = this.state;
    const end = Math.floor((copies.sector + copies.sectors) / CHECKSUM_BLOCK_SECTORS);
    const firstRejected = new Map<Leg, number>();
    for (let block = Math.ceil(copies.sector / CHECKSUM_BLOCK_SECTORS); block < end; block += 1) {
      const from = getBlockOffset(copies, block);
      const to = from + CHECKSUM_BLOCK_BYTES;
      const winner = copies.isRangeEqual(from, to) ? -1 : findMatchingCopy(cache, copies, block);
      if (winner < 0) continue;
      merged.set(copies.getBuffer(winner).subarray(from, to), from);
      for (const [i, leg] of copies.legs.entries()) {
        if (firstRejected.has(leg) || isEqual(merged, copies.getBuffer(i), from, to)) continue;
        firstRejected.set(leg, block * CHECKSUM_BLOCK_SECTORS);
      }
    }
    for (const [leg, sector] of firstRejected) this.reportRejected(leg, sector);
  }

  /**
   * Logs that a leg's data lost against a checksum, and emits an event for the first such block of
   * each leg. A power cut can interrupt thousands of writes, so later blocks emit nothing.
   */
  private reportRejected(leg: Leg, sector: number): void {
    const { mirror } = this.state;
    mirror.log.warn(
      { device: mirror.name, leg: leg.name, sector },
      'the resync replaces data that does not match its checksum with the data of another leg',
    );
    if (leg.hasReportedResyncMismatch) return;
    leg.markResyncMismatchReported();
    const details = { sector, isRepairable: true, mayBeInterruptedWrite: true } as const;
    mirror.emit({ kind: 'leg-corruption', leg: leg.name, ...details });
  }

  finish(): void {
    const { coverage, mirror } = this.state;
    const end = this.region * mirror.regionSectors + mirror.getRegionSectors(this.region);
    const isComplete = this.nextSector === end && this.lossCount === coverage.lossCount;
    this.nextSector = -1;
    if (!isComplete) return;
    coverage.onSettled(this.region, this.isDisputed);
    this.onChanged();
  }

  /**
   * Returns true if the chunk continues the settlement at a block boundary. Any other chunk voids
   * the settlement.
   */
  private advance(sector: number, sectors: number): boolean {
    const isNext = sector === this.nextSector && sector % CHECKSUM_BLOCK_SECTORS === 0;
    this.nextSector = isNext ? sector + sectors : -1;
    if (isNext) this.onChanged();
    return isNext;
  }
}
