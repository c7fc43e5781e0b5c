/**
 * Compares a returning leg with the mirror in the regions that the leg's own bitmap marks as dirty.
 * The leg's checksums prove nothing there, and a bitmap resync copies only the regions that the
 * mirror's bitmaps list, so any other difference would remain unnoticed.
 */
import { sectorsFloor } from '../../../core/base/units.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { ControlError } from '../../../core/control/error.ts';
import { REGION_STATE, type MergedBitmap } from '../../../core/mirror/format/bitmap-format.ts';
import {
  findLegEntry,
  listsSelfInSync,
  type Superblock,
} from '../../../core/mirror/format/superblock.ts';
import { maskUnzeroed } from '../masked-device.ts';
import { findMetadataEnd, readLegDump } from '../metadata-io.ts';
import { readRange } from '../sector-io.ts';

const CHUNK_SECTORS = sectorsFloor(2 ** 20);
/** Bounds the delay of a re-add. */
const MAX_COMPARED_SECTORS = sectorsFloor(256 * 2 ** 20);

/**
 * Returns true if `leg` differs from `inSync`, a leg of the running mirror, in such a region, and the
 * mirror's bitmaps do not explain the difference.
 * @param legSizes the sizes that the mirror's legs had when their superblocks were placed
 * @param endSector the end of the range to examine
 * @throws ControlError with code `io`
 */
export async function hasUntrackedData(
  leg: BlockDevice,
  inSync: BlockDevice,
  legSizes: readonly number[],
  endSector = Infinity,
): Promise<boolean> {
  const { superblock, bitmap } = await readValidDump(leg, legSizes);
  if (!listsSelfInSync(superblock)) return false;
  const { legUuid, regionSectors, dataSectors } = superblock;
  if (!bitmap.states.includes(REGION_STATE.DIRTY)) return false;
  const wasTracked = await readTrackedRegions(inSync, legSizes, legUuid);
  // The mirror may have shrunk without the leg.
  const current = (await readValidDump(inSync, legSizes)).superblock;
  const reference = maskUnzeroed(inSync, current);
  const end = Math.min(endSector, dataSectors, current.dataSectors);
  const step = Math.min(CHUNK_SECTORS, regionSectors);
  const differing: number[] = [];
  for (let from = 0, compared = 0; from < end && compared < MAX_COMPARED_SECTORS; from += step) {
    const region = Math.floor(from / regionSectors);
    if (bitmap.states[region] !== REGION_STATE.DIRTY || wasTracked(region)) continue;
    const to = Math.min(from + step, end);
    if (!(await readRange(leg, from, to)).equals(await readRange(reference, from, to)))
      differing.push(region);
    compared += step;
  }
  if (differing.length === 0) return false;
  // Read the bitmaps again, because a client may have written to a region during the comparison.
  return !differing.every(await readTrackedRegions(inSync, legSizes, legUuid));
}

async function readValidDump(
  device: BlockDevice,
  legSizes: readonly number[],
): Promise<{ readonly superblock: Superblock; readonly bitmap: MergedBitmap }> {
  const { superblock, bitmap } = await readLegDump(device, await findMetadataEnd(device, legSizes));
  if (superblock !== null && bitmap !== null) return { superblock, bitmap };
  throw new ControlError('io', `cannot read the superblock of leg ${device.name}`);
}

/** Returns a test for whether the mirror knows that a region of the leg may be different. */
export async function readTrackedRegions(
  inSync: BlockDevice,
  legSizes: readonly number[],
  legUuid: string,
): Promise<(region: number) => boolean> {
  const { superblock, bitmap } = await readValidDump(inSync, legSizes);
  const entry = findLegEntry(superblock, legUuid);
  if (entry === undefined) return () => true;
  const outOfSync = bitmap.getOutOfSync(entry.slot);
  return (region) => bitmap.states[region] === REGION_STATE.DIRTY || outOfSync.test(region);
}
