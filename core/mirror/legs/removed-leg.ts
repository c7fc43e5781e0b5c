/*
 * Makes the checksums of a removed leg usable for `dmio verify`, so that the leg can serve as a
 * backup of a busy RAID 1 mirror.
 *
 * `dmio verify` trusts the checksums of clean regions only, and a busy mirror keeps large areas
 * dirty in its write-intent bitmap. On a removed leg, that bitmap no longer has to record where the
 * legs may differ. All regions whose checksums were current at the removal are therefore marked as
 * clean there.
 */

import { getByte, getItem } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { SECTOR_SIZE } from '../../base/units.ts';
import { REQ_OP } from '../../block/op.ts';
import type { Task } from '../../block/task.ts';
import type { DmIoClient } from '../../dm-io/client.ts';
import { DmIoRequest } from '../../dm-io/request.ts';
import type { ReadonlyRegionBitset } from '../bitset.ts';
import {
  getPayloadOffset,
  isValidBitmapSector,
  REGION_STATE,
  sealBitmapSector,
  STATE_MASK,
} from '../format/bitmap-format.ts';
import {
  locateBitmap,
  STATES_PER_SECTOR,
  type MetadataLocation,
  UNIT_SECTORS,
} from '../format/layout.ts';
import { readSectors, submitRequest } from '../format/read.ts';
import { writeRange } from '../format/write.ts';

/**
 * Flushes a leg whose superblocks are marked as removed, and then marks its dirty regions as clean,
 * except those in `outdated`. Returns 0 or an errno, after which regions may stay dirty.
 */
export function* cleanRemovedLeg(
  client: DmIoClient,
  { device, deviceSectors }: MetadataLocation,
  outdated: ReadonlyRegionBitset,
): Task<number> {
  const flush = new DmIoRequest();
  flush.op = REQ_OP.FLUSH;
  flush.addRegion(device, 0, 0);
  const flushErrno = getItem(yield* submitRequest(client, flush), 0);
  if (flushErrno !== ERRNO.OK) return flushErrno;
  const sector = locateBitmap(deviceSectors, outdated.total);
  const units = Math.ceil(outdated.total / STATES_PER_SECTOR / UNIT_SECTORS);
  const { errno, bytes } = yield* readSectors(client, device, sector, units * UNIT_SECTORS);
  if (errno !== ERRNO.OK) return errno;
  for (let index = 0; index * STATES_PER_SECTOR < outdated.total; index += 1)
    cleanBitmapSector(bytes, index, outdated);
  return yield* writeRange(client, device, sector, bytes);
}

function cleanBitmapSector(bytes: Uint8Array, index: number, outdated: ReadonlyRegionBitset): void {
  const offset = index * SECTOR_SIZE;
  const mirrorTag = new DataView(bytes.buffer, bytes.byteOffset).getUint32(offset + 4, true);
  if (!isValidBitmapSector(bytes, offset, index, mirrorTag)) return;
  const first = index * STATES_PER_SECTOR;
  const end = Math.min(outdated.total, first + STATES_PER_SECTOR);
  for (let region = first; region < end; region += 1) {
    const position = getPayloadOffset(offset) + region - first;
    const byte = getByte(bytes, position);
    if ((byte & STATE_MASK) === REGION_STATE.DIRTY && !outdated.test(region))
      bytes[position] = (byte & ~STATE_MASK) | REGION_STATE.CLEAN;
  }
  sealBitmapSector(bytes, offset, index, mirrorTag, 0);
}
