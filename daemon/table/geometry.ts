/** How a mirror is cut into regions, and into how many it may be. */
import type { MirrorArgs } from '../../core/dm/target-mirror.ts';
import { bytesOfSectors, sectorsFloor } from '../../core/base/units.ts';
import { ControlError } from '../../core/control/error.ts';
import { MAX_REGIONS_OF_MAP } from '../../core/mirror/format/layout.ts';
import { isMirror, readTable, mirrorLineOf } from './table.ts';
import { assert } from '../../core/base/assert.ts';

interface Geometry {
  readonly sectors: number;
  readonly regionSectors: number;
  readonly regions: number;
  readonly sync: MirrorArgs['sync'];
}

/** Of a mirror's table. */
export function geometryOf(table: string): Geometry {
  const mirror = mirrorLineOf(table);
  assert(mirror !== null, 'a device that is not a mirror has no regions');
  const { sectors, regions, args } = mirror;
  return { sectors, regionSectors: args.regionSectors, regions, sync: args.sync };
}

/** The shortest regions that a mirror of this length may have, whatever its log. */
export function leastRegionSectors(sectors: number): number {
  let region = 2;
  while (sectors / region > MAX_REGIONS_OF_MAP) region *= 2;
  return region;
}

/** What is wrong with regions that are too short for so long a mirror, or undefined. */
export function regionCountError(sizeBytes: number, regionBytes: number): string | undefined {
  const least = bytesOfSectors(leastRegionSectors(sectorsFloor(sizeBytes)));
  if (regionBytes >= least) return undefined;
  return `too small for a mirror of ${sizeBytes} bytes (minimum ${least})`;
}

/**
 * Each region takes memory, and some things are done for all of them at once, while clients wait.
 * @throws ControlError bad-argument
 */
export function refuseManyRegions(table: string): void {
  const problem = manyRegionsError(table);
  if (problem !== undefined) throw new ControlError('bad-argument', problem);
}

export function manyRegionsError(table: string): string | undefined {
  if (!isMirror(readTable(table))) return undefined;
  const { sectors, regionSectors } = geometryOf(table);
  const regionBytes = bytesOfSectors(regionSectors);
  const problem = regionCountError(bytesOfSectors(sectors), regionBytes);
  return problem === undefined ? undefined : `region size ${regionBytes}: ${problem}`;
}
