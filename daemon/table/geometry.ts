/** How a mirror is cut into regions, and into how many it may be. */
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

/** Of a mirror's table. */
export function parseMirrorGeometry(table: string): Geometry {
  const mirror = parseMirrorLine(table);
  assert(mirror !== null, 'a device that is not a mirror has no regions');
  const { sectors, regions, args } = mirror;
  return { sectors, regionSectors: args.regionSectors, regions, sync: args.sync };
}

/** The shortest regions that a mirror of this length may have, whatever its log. */
export function minRegionSectors(sectors: number): number {
  let region = 2;
  while (sectors / region > MAX_BITMAP_REGIONS) region *= 2;
  return region;
}

/** What is wrong with regions that are too short for so long a mirror, or undefined. */
export function validateRegionCount(sizeBytes: number, regionBytes: number): string | undefined {
  const minBytes = sectorsToBytes(minRegionSectors(sectorsFloor(sizeBytes)));
  if (regionBytes >= minBytes) return undefined;
  return `too small for a mirror of ${sizeBytes} bytes (minimum ${minBytes})`;
}

/**
 * Each region takes memory, and some things are done for all of them at once, while clients wait.
 * @throws ControlError bad-argument
 */
export function checkRegionCount(table: string): void {
  const errorText = validateTableRegions(table);
  if (errorText !== undefined) throw new ControlError('bad-argument', errorText);
}

export function validateTableRegions(table: string): string | undefined {
  if (!isMirrorTable(parseTableText(table))) return undefined;
  const { sectors, regionSectors } = parseMirrorGeometry(table);
  const regionBytes = sectorsToBytes(regionSectors);
  const errorText = validateRegionCount(sectorsToBytes(sectors), regionBytes);
  return errorText === undefined ? undefined : `region size ${regionBytes}: ${errorText}`;
}
