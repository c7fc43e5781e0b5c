import type { Extent } from '../block/extent.ts';
import { EXTENT_FLAG } from '../block/extent.ts';
import type { Leg } from './legs/leg.ts';
import { DIRTY_STATE } from './bitmap/dirty-state.ts';
import type { MirrorDevice } from './mirror.ts';

/** How a region of a mirror stands; the bits are those of NBD's context x-dmiod:mirror. */
const REGION_STATUS = {
  CLEAN: 0,
  /** A write is under way. */
  DIRTY: 1 << 0,
  /** A leg lacks what others hold. */
  OUT_OF_SYNC: 1 << 1,
  /** Not written through this mirror; legs may hold older data. Only a log that remembers it can say so. */
  NEVER_WRITTEN: 1 << 2,
  /** Members may differ; the region is made equal before it is read. */
  INCONSISTENT: 1 << 3,
} as const;

/** Regions looked at for one answer: a bounded time, however large the device is. A BLOCK_STATUS asks 64 times. */
const MAX_REGIONS_PER_QUERY = 64;

/** The one place that knows what a region's bits are made of. */
function getRegionStatus(mirror: MirrorDevice, region: number): number {
  let state: number = REGION_STATUS.CLEAN;
  if (mirror.pendingWrites.hasWrites(region)) state |= REGION_STATUS.DIRTY;
  if (mirror.inconsistent.test(region)) state |= REGION_STATUS.INCONSISTENT;
  if (isNeverWritten(mirror, region)) state |= REGION_STATUS.NEVER_WRITTEN;
  for (const leg of mirror.legs) {
    if (leg.outOfSync.test(region)) return state | REGION_STATUS.OUT_OF_SYNC;
  }
  return state;
}

/** The log knows that no client has ever written to first..last; a set without such a log never does. */
export function isNeverWritten(mirror: MirrorDevice, first: number, last: number = first): boolean {
  const { states } = mirror.dirtyLog.dirtyState;
  for (let region = first; region <= last; region += 1) {
    const dirtyState = states[region];
    if (dirtyState !== DIRTY_STATE.NEVER_WRITTEN && dirtyState !== DIRTY_STATE.CLEARING_UNWRITTEN)
      return false;
  }
  return true;
}

/** The run of regions in one state from `sector` on. */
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
 * What a leg that may be read says of its space. Where members may differ, or a write is under way
 * that may be on one leg and not yet on another, nothing is promised.
 */
export function queryMirrorAllocation(
  mirror: MirrorDevice,
  sector: number,
  sectors: number,
  extent: Extent,
): void {
  const first = mirror.sectorToRegion(sector);
  const leg = isStable(mirror, first) ? findAllocationSource(mirror, first) : null;
  if (leg === null) {
    const isUnknown = (region: number): boolean =>
      !isStable(mirror, region) || findAllocationSource(mirror, region) === null;
    extent.set(
      findExtentEnd(mirror, first, sector + sectors, isUnknown) - sector,
      EXTENT_FLAG.DATA,
    );
    return;
  }
  const end = findExtentEnd(
    mirror,
    first,
    sector + sectors,
    (region) => isStable(mirror, region) && leg.canRead(region, region),
  );
  leg.device?.getAllocation?.(leg.startSector + sector, end - sector, extent);
}

function isStable(mirror: MirrorDevice, region: number): boolean {
  return !mirror.inconsistent.test(region) && !mirror.pendingWrites.hasWrites(region);
}

function findAllocationSource(mirror: MirrorDevice, region: number): Leg | null {
  for (const leg of mirror.legs) {
    if (leg.device?.getAllocation !== undefined && leg.canRead(region, region)) return leg;
  }
  return null;
}

/** The sector at which regions from `first` on cease to be alike, at most `end`. */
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
