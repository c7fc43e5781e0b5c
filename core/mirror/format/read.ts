/*
 * Reads the superblocks and the bitmaps from the legs of a mirror (../format.md).
 *
 * If a device has grown since the metadata was written, the metadata is at an earlier end, so
 * probing also tries the earlier sizes that the caller knows. Read errors are reported as invalid
 * metadata, so that the other copy or another leg can be used.
 */

import { getItem } from '../../base/assert.ts';
import { ERRNO, errnoName } from '../../base/errno.ts';
import { sectorsToBytes, SECTOR_SIZE } from '../../base/units.ts';
import type { BlockDevice } from '../../block/device.ts';
import { REQ_OP } from '../../block/op.ts';
import { runParallel, type Task } from '../../block/task.ts';
import { DmIoRequest } from '../../dm-io/request.ts';
import type { DmIoClient } from '../../dm-io/client.ts';
import type { LegMetadata, Superblock } from './superblock.ts';
import {
  locateAtRecordedEnd,
  locateAtDeviceEnd,
  canHoldSuperblocks,
  locateBitmap,
  SUPERBLOCK_SECTORS,
  locateSuperblocks,
  UNIT_SECTORS,
  type MetadataLocation,
} from './layout.ts';
import { MergedBitmap } from './bitmap-format.ts';
import {
  decodeSuperblock,
  isNewerFormat,
  isSameAttempt,
  pickNewerCopy,
  type DecodedSuperblock,
} from './superblock.ts';
import { getOffsetSectors } from '../../block/offset-device.ts';

const BITMAP_CHUNK_SECTORS = 2048;

export interface SuperblockCopies {
  readonly a: DecodedSuperblock;
  readonly b: DecodedSuperblock;
}

/** Submits a request, and returns the errno of each of its sector ranges, with 0 for success. */
export function* submitRequest(client: DmIoClient, request: DmIoRequest): Task<readonly number[]> {
  yield (resume) => {
    request.owner = { dmIoDone: () => resume.complete() };
    client.submit(request);
  };
  return getRegionErrnos(request);
}

/** Returns the errno of each sector range of a completed request, with 0 for success. */
export function getRegionErrnos({
  errorBits,
  regions,
  regionCount,
}: DmIoRequest): readonly number[] {
  return regions
    .slice(0, regionCount)
    .map(({ error }, i) => (errorBits.test(i) ? error : ERRNO.OK));
}

/** Reads sectors into a new buffer. The contents of `bytes` are valid only if `errno` is 0. */
export function* readSectors(
  client: DmIoClient,
  device: BlockDevice,
  sector: number,
  sectors: number,
): Task<{ readonly errno: number; readonly bytes: Uint8Array }> {
  const bytes = new Uint8Array(sectorsToBytes(sectors));
  const request = new DmIoRequest();
  request.op = REQ_OP.READ;
  request.ignoresReadMask = true;
  request.memory.setBytes(bytes, 0);
  request.addRegion(device, sector, sectors);
  const errno = getItem(yield* submitRequest(client, request), 0);
  return { errno, bytes };
}

/**
 * Reads and decodes both superblock copies. If the combined read fails, each copy is read
 * separately, so that one bad sector does not hide the other copy. A timeout is not retried, because
 * clients would wait for two more (invariant I14). For a removed leg, pass
 * `decodeRemovedSuperblock` as `decode`.
 */
export function* readSuperblocks(
  client: DmIoClient,
  leg: MetadataLocation,
  decode = decodeSuperblock,
): Task<SuperblockCopies> {
  if (!canHoldSuperblocks(leg)) return { a: { kind: 'none' }, b: { kind: 'none' } };
  const { device, deviceSectors } = leg;
  const { a, b } = locateSuperblocks(deviceSectors);
  const diskSectors = deviceSectors + getOffsetSectors(device);
  const both = yield* readSectors(client, device, b, 2 * SUPERBLOCK_SECTORS);
  function* readCopy(sector: number): Task<DecodedSuperblock> {
    if (both.errno === ERRNO.OK) return decode(both.bytes, sectorsToBytes(sector - b), diskSectors);
    const { errno, bytes } =
      both.errno === ERRNO.TIMED_OUT
        ? both
        : yield* readSectors(client, device, sector, SUPERBLOCK_SECTORS);
    if (errno === ERRNO.OK) return decode(bytes, 0, diskSectors);
    const isUnreachable = errno === ERRNO.DISCONNECTED || errno === ERRNO.TIMED_OUT;
    const reason = `cannot be read: ${errnoName(errno)}`;
    return { kind: 'invalid', reason, isUnreadable: true, isUnreachable };
  }
  return { a: yield* readCopy(a), b: yield* readCopy(b) };
}

/**
 * Returns the newer valid copy, or the reason why there is none. The result has `isConfirmed` set
 * if both copies hold the same update. That proves that the update reached all legs that were
 * receiving writes, because the second copy is written only after all of them have stored the
 * first.
 */
export function toLegMetadata(copies: SuperblockCopies): LegMetadata {
  const newer = pickNewerCopy(copies.a, copies.b);
  if (newer.kind !== 'valid') return newer;
  const [copy, other] =
    newer === copies.a ? (['a', copies.b] as const) : (['b', copies.a] as const);
  const { superblock } = newer;
  const found = { kind: 'superblock', superblock, copy } as const;
  if (other.kind !== 'valid') return { ...found, isConfirmed: false, isOnlyCopy: true };
  return { ...found, isConfirmed: isSameAttempt(other.superblock, superblock) };
}

export interface LegCandidate {
  readonly device: BlockDevice;
  /** The size of the whole device when it was last known to be a leg. */
  readonly knownSectors?: number | undefined;
  /**
   * The last known sizes of the other legs. The superblock is also sought at these sizes, because
   * two legs may have swapped device paths.
   */
  readonly otherSectors?: readonly number[];
}

/** Reads the superblocks of all devices in parallel. */
export function probeSuperblocks(
  client: DmIoClient,
  devices: readonly LegCandidate[],
): Task<SuperblockCopies[]> {
  return runParallel(devices.map((candidate) => probeCandidate(client, candidate)));
}

function* probeCandidate(
  client: DmIoClient,
  { device, knownSectors = 0, otherSectors = [] }: LegCandidate,
): Task<SuperblockCopies> {
  const isEarlierSize = (sectors: number): boolean =>
    sectors > 0 && sectors < device.sectors + getOffsetSectors(device);
  const readAt = (diskSectors: number): Task<SuperblockCopies> =>
    readSuperblocks(client, locateAtRecordedEnd(device, diskSectors));
  let best = yield* readSuperblocks(client, locateAtDeviceEnd(device));
  if (isEarlierSize(knownSectors)) best = chooseCopies(best, yield* readAt(knownSectors));
  for (const sectors of otherSectors.filter(isEarlierSize).reverse()) {
    if (toLegMetadata(best).kind === 'superblock') break;
    best = chooseCopies(best, yield* readAt(sectors));
  }
  return best;
}

/**
 * Chooses between the superblocks at the current end and at an earlier end of a grown device.
 *
 * A valid superblock at the earlier end wins, unless the current end holds a newer superblock of
 * the same mirror. The reason is that a grown disk may now end where an unrelated mirror once had
 * its metadata. If the earlier end has no valid superblock, the result is `atCurrentEnd`. A newer
 * format wins at either end, because it cannot be compared.
 */
export function chooseCopies(
  atCurrentEnd: SuperblockCopies,
  atOldEnd: SuperblockCopies,
): SuperblockCopies {
  const old = toLegMetadata(atOldEnd);
  const current = toLegMetadata(atCurrentEnd);
  if (isNewerFormat(old)) return atOldEnd;
  if (old.kind !== 'superblock' || isNewerFormat(current)) return atCurrentEnd;
  if (current.kind !== 'superblock') return atOldEnd;
  const { mirrorUuid, sequence } = old.superblock;
  const isCurrentNewer =
    current.superblock.mirrorUuid === mirrorUuid && current.superblock.sequence > sequence;
  return isCurrentNewer ? atCurrentEnd : atOldEnd;
}

/** A leg whose bitmap is read. `slot` is needed only for `MergedBitmap.sequenceBySlot`. */
type BitmapSource = MetadataLocation & { readonly slot?: number };

/**
 * Reads the bitmaps of `legs` and merges them into their union, in which a region is dirty or out
 * of sync if any leg says so. There must be at least one leg, and the superblocks of all legs must
 * have the same mirror UUID and generation number. `slots` lists the leg numbers whose out-of-sync
 * bitmaps are needed.
 *
 * The function never fails. A sector that is unreadable or invalid on one leg is taken from
 * another. If no leg has a valid copy, all regions of that sector count as dirty or out of sync.
 */
export function* readBitmap(
  client: DmIoClient,
  legs: readonly BitmapSource[],
  geometry: Pick<Superblock, 'mirrorUuid' | 'isZeroing'> & { readonly regions: number },
  slots: readonly number[],
): Task<MergedBitmap> {
  const bitmap = new MergedBitmap(geometry.regions, geometry.mirrorUuid, slots, geometry.isZeroing);
  // Read only as far as the last requested slot, rounded up to a whole unit of 4 KiB.
  const end = Math.ceil(bitmap.sectorsToRead / UNIT_SECTORS) * UNIT_SECTORS;
  const range = { first: 0, end, step: BITMAP_CHUNK_SECTORS };
  yield* runParallel(legs.map((leg) => readBitmapRange(client, leg, bitmap, range)));
  bitmap.finish();
  return bitmap;
}

function* readBitmapRange(
  client: DmIoClient,
  leg: BitmapSource,
  bitmap: MergedBitmap,
  { first, end, step }: { readonly first: number; readonly end: number; readonly step: number },
): Task {
  const start = locateBitmap(leg.deviceSectors, bitmap.layout.regions);
  for (let at = first; at < end; at += step) {
    const count = Math.min(step, end - at);
    const { errno, bytes } = yield* readSectors(client, leg.device, start + at, count);
    if (errno === ERRNO.OK) {
      for (let i = 0; i < count; i += 1)
        bitmap.mergeSector(bytes, i * SECTOR_SIZE, at + i, leg.slot);
    } else if (count > UNIT_SECTORS) {
      const chunk = { first: at, end: at + count, step: UNIT_SECTORS };
      yield* readBitmapRange(client, leg, bitmap, chunk);
    }
  }
}
