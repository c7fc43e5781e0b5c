import { sectorsToBytes, sectorsFloor, isPowerOfTwo } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import { MAX_BITMAP_REGIONS } from '../../../core/mirror/format/layout.ts';

interface Geometry {
  readonly sectors: number;
  readonly regionSectors: number;
}

const MIN_REGION_SECTORS = 2;
/** The largest power of two that fits the 32-bit field in the superblock. */
const MAX_REGION_SECTORS = 2 ** 31;

export function isValidRegionSize(sectors: number): boolean {
  return isPowerOfTwo(sectors) && sectors >= MIN_REGION_SECTORS && sectors <= MAX_REGION_SECTORS;
}

/** Returns the number of regions of a mirror. The last region may be partial. */
export function countSpecRegions({ sectors, regionSectors }: Geometry): number {
  return Math.ceil(sectors / regionSectors);
}

/**
 * Returns the smallest region size in sectors that keeps a mirror of this size within
 * MAX_BITMAP_REGIONS regions. The result is a power of two and at least 2.
 */
export function minRegionSectors(sectors: number): number {
  let region = MIN_REGION_SECTORS;
  while (sectors / region > MAX_BITMAP_REGIONS) region *= 2;
  return region;
}

function validateRegionCount(sizeBytes: number, regionBytes: number): string | undefined {
  const minBytes = sectorsToBytes(minRegionSectors(sectorsFloor(sizeBytes)));
  if (regionBytes >= minBytes) return undefined;
  return `too small for a mirror of ${sizeBytes} bytes (minimum ${minBytes})`;
}

/**
 * Throws if the mirror has too many regions. The count is limited because each
 * region uses memory, and because some operations process all regions while client I/O waits.
 * @throws ControlError with code `bad-argument`
 */
export function checkRegionCount({ sectors, regionSectors }: Geometry): void {
  const regionBytes = sectorsToBytes(regionSectors);
  const errorText = validateRegionCount(sectorsToBytes(sectors), regionBytes);
  if (errorText !== undefined)
    throw new ControlError('bad-argument', `region size ${regionBytes}: ${errorText}`);
}
