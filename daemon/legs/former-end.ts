/**
 * Finds the metadata of legs that have been enlarged, on a host that has no record of their former sizes.
 * A label lists that size, but files, most exports and plain disks have none.
 *
 * The superblock is the last block of a leg, and the space that is added to a file or a thin volume reads as zeros. The
 * superblock of an enlarged leg is therefore its last block that is not zero. The search never looks further back,
 * because the data of a mirror can contain the superblock of another mirror. A superblock records the size of its
 * device, so a block that is found at the wrong place is rejected.
 */
import { fallBackOn } from '../../core/base/expected-errors.ts';
import { sectorsFloor } from '../../core/base/units.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { MAX_QUERY_SECTORS } from '../../core/block/extent.ts';
import { isHole } from './holes.ts';
import { isControlError } from '../../core/control/error.ts';
import { SUPERBLOCK_SECTORS, UNIT_SECTORS } from '../../core/mirror/format/layout.ts';
import type { LegMetadata } from '../../core/mirror/format/superblock.ts';
import { isZero } from '../../core/mirror/background/compare-bytes.ts';
import { findMetadataEnd, readLegsMetadata } from './metadata-io.ts';
import { readRange } from './sector-io.ts';
import { getWholeDevice } from '../../core/block/offset-device.ts';

const CHUNK_SECTORS = sectorsFloor(2 ** 20);
/** Limits the zeros that are read, so that a blank disk does not delay a failover. Holes do not count. */
const MAX_READ_SECTORS = 256 * CHUNK_SECTORS;
/** The chunks grow to this size, because each step backward costs a hard disk a seek. */
const MAX_CHUNK_SECTORS = 16 * CHUNK_SECTORS;

/**
 * Returns `found`, which is the metadata at the ends of `devices`, completed by the metadata at their former ends. Also
 * tries the sizes of the other legs, which works even if the added space contains old data.
 */
export async function findAtFormerEnds(
  devices: readonly BlockDevice[],
  found: readonly LegMetadata[],
): Promise<readonly LegMetadata[]> {
  const retry = (
    known: readonly LegMetadata[],
    listSizes: (device: BlockDevice) => Promise<number[]>,
  ) =>
    Promise.all(
      devices.map(async (device, i) => {
        const metadata = known[i] ?? ({ kind: 'none' } as const);
        if (metadata.kind !== 'none') return metadata;
        const [retried] = await readLegsMetadata([
          { device, otherSectors: await listSizes(device) },
        ]);
        return retried ?? metadata;
      }),
    );
  const searched = await retry(found, async (device) => [await searchMetadataEnd(device)]);
  const sizes = searched.flatMap((leg) =>
    leg.kind === 'superblock' ? [leg.superblock.deviceSectors] : [],
  );
  return retry(searched, () => Promise.resolve(sizes));
}

/** Like `findMetadataEnd`, but also takes the last block that is not zero for a superblock. */
export async function searchMetadataEnd(view: BlockDevice): Promise<number> {
  const device = getWholeDevice(view);
  // Search even if a label lists a size, because that label may be part of the data of a plain leg.
  const end = await findEndOfData(device).catch(fallBackOn(isControlError, 0));
  if (end === 0) return findMetadataEnd(device);
  // A superblock can end with a block of zeros, and the former size need not have been a multiple of 4 KiB.
  const sizes = Array.from({ length: SUPERBLOCK_SECTORS }, (_, extra) => end + extra);
  return findMetadataEnd(device, sizes);
}

/** Returns the sector after the last block of 4 KiB that is not zero, or 0 if that block is out of reach. */
async function findEndOfData(device: BlockDevice): Promise<number> {
  let end = device.sectors - (device.sectors % UNIT_SECTORS);
  let step = MAX_QUERY_SECTORS;
  let chunkSectors = CHUNK_SECTORS;
  for (let readSectors = 0; end > 0 && readSectors < MAX_READ_SECTORS;) {
    const start = Math.max(0, end - step);
    if (await isHole(device, start, end - start)) {
      end = start;
      step = Math.min(2 * step, MAX_QUERY_SECTORS);
    } else if (step > chunkSectors) step /= 2;
    else {
      const found = await findEndOfDataInRange(device, start, end);
      if (found > 0) return found;
      end = start;
      readSectors += step;
      step = chunkSectors = Math.min(readSectors, MAX_CHUNK_SECTORS);
    }
  }
  return 0;
}

/**
 * Like `findEndOfData`, for the sector range [from, to). It reads forward, so that a hard disk seeks once, and in
 * small pieces, because large buffers would pile up until the next full garbage collection.
 */
async function findEndOfDataInRange(
  device: BlockDevice,
  from: number,
  to: number,
): Promise<number> {
  let end = 0;
  for (let first = from; first < to; first += CHUNK_SECTORS) {
    const bytes = await readRange(device, first, Math.min(first + CHUNK_SECTORS, to));
    if (isZero(bytes, bytes.length)) continue;
    const sector = first + sectorsFloor(bytes.findLastIndex((byte) => byte !== 0));
    end = sector - (sector % UNIT_SECTORS) + UNIT_SECTORS;
  }
  return end;
}
