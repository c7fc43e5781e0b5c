/*
 * Answers NBD_CMD_BLOCK_STATUS for a RAID 1 mirror, in two metadata contexts: `base:allocation`,
 * which reports holes, and `x-dmiod:mirror`, which reports the synchronization status.
 *
 * Each query returns one extent that starts at the requested sector. The extent may be shorter than
 * the requested range, and the caller then asks again for the rest.
 */

import { assert } from '../base/assert.ts';
import {
  type Extent,
  EXTENT_FLAG,
  MAX_QUERY_SECTORS,
  ZeroQuery,
  type FetchCallback,
  type FetchedAllocation,
} from '../block/extent.ts';
import { CHECKSUM_BLOCK_SECTORS } from './checksums/block-checksum.ts';
import type { Leg } from './legs/leg.ts';
import type { MirrorDevice } from './mirror.ts';

/** The status flags of a region, as the NBD metadata context `x-dmiod:mirror` reports them. */
const REGION_STATUS = {
  CLEAN: 0,
  /** A write to the region is in flight. */
  DIRTY: 1 << 0,
  /** At least one leg has no current copy of the region. */
  OUT_OF_SYNC: 1 << 1,
  /**
   * The region has never been written through this mirror, although the legs may hold older data.
   */
  NEVER_WRITTEN: 1 << 2,
  /**
   * The in-sync legs may differ, for example after a crash. The region is resynced before any read.
   */
  INCONSISTENT: 1 << 3,
} as const;

/**
 * Limits the regions that one query examines, so that a query takes bounded time on a device of any
 * size. The NBD server answers one BLOCK_STATUS request with up to 64 queries per metadata context.
 */
const MAX_REGIONS_PER_QUERY = 64;

function getRegionStatus(mirror: MirrorDevice, region: number): number {
  let state: number = REGION_STATUS.CLEAN;
  if (mirror.pendingWrites.hasWrites(region)) state |= REGION_STATUS.DIRTY;
  if (mirror.regionStates.inconsistent.test(region)) state |= REGION_STATUS.INCONSISTENT;
  if (isNeverWritten(mirror, region)) state |= REGION_STATUS.NEVER_WRITTEN;
  for (const leg of mirror.legs) {
    if (leg.outOfSync.test(region)) return state | REGION_STATUS.OUT_OF_SYNC;
  }
  return state;
}

/**
 * Returns true if the write-intent bitmap shows that no client has ever written to the regions
 * `first` to `last`, inclusive. Always returns false if the legs are plain images.
 */
export function isNeverWritten(mirror: MirrorDevice, first: number, last = first): boolean {
  for (let region = first; region <= last; region += 1) {
    if (!mirror.dirtyLog.dirtyState.isNeverWritten(region)) return false;
  }
  return true;
}

/**
 * Stores in `extent` the length and the REGION_STATUS flags of the run of regions that starts at
 * `sector` and has a uniform status. The extent is at most `sectors` long, and covers at most
 * MAX_REGIONS_PER_QUERY regions.
 */
export function queryMirrorStatus(
  mirror: MirrorDevice,
  sector: number,
  sectors: number,
  extent: Extent,
): void {
  const first = mirror.sectorToRegion(sector);
  const state = getRegionStatus(mirror, first);
  const end = findExtentEnd(
    mirror,
    first,
    sector + sectors,
    (region) => getRegionStatus(mirror, region) === state,
  );
  extent.set(end - sector, state);
}

/**
 * Stores in `extent` the allocation status (data or hole) of the range that starts at `sector`, as
 * reported by a leg with a current copy. The extent is at most `maxSectors` long.
 *
 * A region is reported as data if no such leg can report allocation, or if the legs may disagree
 * because the region is inconsistent or has a write in flight. Reporting data is always safe,
 * whereas a wrongly reported hole would make the client skip real data.
 *
 * In a mirror with checksums, all such legs must agree on a hole. The zeros of a hole are used
 * without a read, and thus without verification, so data that one leg's filesystem has lost would
 * otherwise reach snapshots and backups as zeros.
 */
export function queryMirrorAllocation(
  mirror: MirrorDevice,
  sector: number,
  maxSectors: number,
  extent: Extent,
): void {
  const sectors = mirror.badBlocks.countGoodSectors(sector, maxSectors);
  if (sectors === 0) {
    // A leg can have a hole at a bad block, which must not pass for zeros.
    extent.set(Math.min(maxSectors, CHECKSUM_BLOCK_SECTORS), EXTENT_FLAG.DATA);
    return;
  }
  const first = mirror.sectorToRegion(sector);
  const leg = isStable(mirror, first) ? findAllocationSource(mirror, first) : null;
  if (leg === null) {
    const isUnknown = (region: number): boolean =>
      !isStable(mirror, region) || findAllocationSource(mirror, region) === null;
    extent.set(
      findExtentEnd(mirror, first, sector + sectors, isUnknown) - sector,
      EXTENT_FLAG.DATA,
    );
    findUnwritten(mirror, sector, extent);
    return;
  }
  const end = findExtentEnd(
    mirror,
    first,
    sector + sectors,
    (region) => isStable(mirror, region) && leg.canRead(region, region),
  );
  leg.attachedDevice.getAllocation?.(sector, end - sector, extent);
  if (mirror.checksums !== null) confirmHole(mirror, leg, sector, extent);
  if (extent.flags === EXTENT_FLAG.DATA) findUnwritten(mirror, sector, extent);
}

/** Reports the unwritten regions of a zeroed mirror in a data extent, because a disk has no holes. */
function findUnwritten(mirror: MirrorDevice, sector: number, extent: Extent): void {
  const first = mirror.sectorToRegion(sector);
  const isUnwritten = (region: number): boolean =>
    mirror.dirtyLog.readsZeros(region) && isStable(mirror, region);
  const isZero = isUnwritten(first);
  const isSame = (region: number): boolean => isUnwritten(region) === isZero;
  const end = findExtentEnd(mirror, first, sector + extent.sectors, isSame);
  extent.set(end - sector, isZero ? EXTENT_FLAG.ZERO : EXTENT_FLAG.DATA);
}

/** Reduces the extent that `source` has reported to the flags on which all current legs agree. */
function confirmHole(mirror: MirrorDevice, source: Leg, sector: number, extent: Extent): void {
  for (const leg of mirror.legs) {
    const { sectors, flags } = extent;
    if (flags === EXTENT_FLAG.DATA) return;
    const last = mirror.sectorToRegion(sector + sectors - 1);
    if (leg === source || !leg.canRead(mirror.sectorToRegion(sector), last)) continue;
    leg.attachedDevice.getAllocation?.(sector, sectors, extent);
    extent.flags &= flags;
  }
}

function isStable(mirror: MirrorDevice, region: number): boolean {
  return !mirror.regionStates.inconsistent.test(region) && !mirror.pendingWrites.hasWrites(region);
}

function findAllocationSource(mirror: MirrorDevice, region: number): Leg | null {
  for (const leg of mirror.legs) {
    if (leg.device?.getAllocation !== undefined && leg.canRead(region, region)) return leg;
  }
  return null;
}

function findExtentEnd(
  mirror: MirrorDevice,
  first: number,
  end: number,
  matches: (region: number) => boolean,
): number {
  const regionLimit = Math.min(first + MAX_REGIONS_PER_QUERY, mirror.regions);
  let region = first + 1;
  while (region < regionLimit && region * mirror.regionSectors < end && matches(region))
    region += 1;
  return Math.min(region * mirror.regionSectors, end);
}

/*
 * Finds the holes of a mirror that has only remote in-sync legs, for NBD_CMD_BLOCK_STATUS.
 *
 * All in-sync legs are asked, and a range is a hole only if it is one on all of them. It then does
 * not matter which leg a read would use, or whether the legs may differ. No range lock is taken, so
 * that a slow server delays no write. A concurrent write may or may not show in the result.
 */

/** Implements `ExtentSource.fetchAllocation` for a mirror. */
export function fetchMirrorAllocation(
  mirror: MirrorDevice,
  sector: number,
  maxSectors: number,
  done: FetchCallback,
): boolean {
  const sectors = mirror.badBlocks.countGoodSectors(
    sector,
    Math.min(maxSectors, MAX_QUERY_SECTORS),
  );
  if (sectors === 0) return false;
  const first = mirror.sectorToRegion(sector);
  const last = mirror.sectorToRegion(sector + sectors - 1);
  // A hole may be lost data on a leg that is out of sync, or whose failed flush is not handled yet.
  const isTrusted = (leg: Leg): boolean =>
    leg.state === 'in-sync' && leg.canRead(first, last) && leg.health.pendingFlushErrors === 0;
  const legs = mirror.legs.filter(({ state }) => state === 'in-sync');
  const canAsk = legs.every((leg) => leg.device?.queryZeroes !== undefined && isTrusted(leg));
  if (!canAsk || mirror.takeoverMessage !== null) return false;

  const answers: ZeroQuery[] = [];
  let pending = legs.length;
  for (const leg of legs) {
    const { transitionCount } = leg;
    const onZeroQueryDone = (query: ZeroQuery): void => {
      leg.finishIo();
      if (leg.transitionCount === transitionCount) {
        if (!isTrusted(leg)) query.count = 0;
        answers.push(query);
      }
      pending -= 1;
      if (pending === 0) done(intersectAnswers(answers, sector, sector + sectors));
    };
    const range = { sector, sectors };
    leg.beginIo();
    assert(leg.attachedDevice.queryZeroes !== undefined, 'a leg cannot be asked for its holes');
    leg.attachedDevice.queryZeroes(Object.assign(new ZeroQuery({ onZeroQueryDone }), range));
  }
  return true;
}

/** Returns the holes that all answers share. A leg that could not answer makes the range data. */
function intersectAnswers(
  answers: readonly ZeroQuery[],
  start: number,
  end: number,
): FetchedAllocation {
  const knownEnds = answers.map((query) => query.knownEnd);
  const endSector = Math.min(end, ...knownEnds.filter((knownEnd) => knownEnd > start));
  const getAllocation = (sector: number, sectors: number, extent: Extent): void => {
    extent.set(sectors, EXTENT_FLAG.DATA);
    for (const query of answers) {
      query.getExtent(sector, extent.sectors, extent);
      if (extent.flags === EXTENT_FLAG.DATA) return;
      extent.flags = EXTENT_FLAG.HOLE | EXTENT_FLAG.ZERO;
    }
  };
  return { endSector, getAllocation };
}
