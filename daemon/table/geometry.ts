/**
 * Computes and validates the division of a mirror into regions. A region is the range of data that
 * one entry of the write-intent bitmap covers. A "table" is the text of a device-mapper table.
 */
import type { MirrorArgs } from '../../core/dm/target-mirror.ts';
import { sectorsToBytes, sectorsFloor } from '../../core/base/units.ts';
import { ControlError } from '../../core/control/error.ts';
import { MAX_BITMAP_REGIONS } from '../../core/mirror/format/layout.ts';
import { isMirrorTable, parseTableText, parseMirrorLine } from './table.ts';
import { assert } from '../../core/base/assert.ts';

interface Geometry {
  readonly sectors: number;
  readonly regionSectors: number;
  readonly regions: number;
  readonly sync: MirrorArgs['sync'];
}

/**
 * Returns the size, region size, region count and sync option of a table, which must describe a
 * mirror.
 */
export function parseMirrorGeometry(table: string): Geometry {
  const mirror = parseMirrorLine(table);
  assert(mirror !== null, 'a device that is not a mirror has no regions');
  const { sectors, regions, args } = mirror;
  return { sectors, regionSectors: args.regionSectors, regions, sync: args.sync };
}

/**
 * Returns the smallest region size in sectors that keeps a mirror of this size within
 * MAX_BITMAP_REGIONS regions. The result is a power of two and at least 2. The limit applies
 * wherever the bitmap is stored, including in memory only.
 */
export function minRegionSectors(sectors: number): number {
  let region = 2;
  while (sectors / region > MAX_BITMAP_REGIONS) region *= 2;
  return region;
}

/**
 * Returns an error message if the region size is too small for a mirror of this size, and otherwise
 * undefined.
 */
export function validateRegionCount(sizeBytes: number, regionBytes: number): string | undefined {
  const minBytes = sectorsToBytes(minRegionSectors(sectorsFloor(sizeBytes)));
  if (regionBytes >= minBytes) return undefined;
  return `too small for a mirror of ${sizeBytes} bytes (minimum ${minBytes})`;
}

/**
 * Throws if the table describes a mirror with too many regions. The count is limited because each
 * region uses memory, and because some operations process all regions while client I/O waits.
 * @throws ControlError with code `bad-argument`
 */
export function checkRegionCount(table: string): void {
  const errorText = validateTableRegions(table);
  if (errorText !== undefined) throw new ControlError('bad-argument', errorText);
}

/**
 * Returns an error message if the table describes a mirror with too many regions, and otherwise
 * undefined.
 */
export function validateTableRegions(table: string): string | undefined {
  if (!isMirrorTable(parseTableText(table))) return undefined;
  const { sectors, regionSectors } = parseMirrorGeometry(table);
  const regionBytes = sectorsToBytes(regionSectors);
  const errorText = validateRegionCount(sectorsToBytes(sectors), regionBytes);
  return errorText === undefined ? undefined : `region size ${regionBytes}: ${errorText}`;
}
