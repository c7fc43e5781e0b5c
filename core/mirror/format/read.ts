/*
 * Reads the superblocks and the write-intent bitmap from the legs (the copies of the data) of a
 * RAID 1 mirror (../format.md).
 *
 * The metadata is at the end of each leg: the bitmap area, then superblock copy B, then copy A. The
 * bitmap area holds the state of each region (a fixed-size range of the data), and for each leg an
 * out-of-sync bitmap of the regions that the leg has missed. An update is one version of the
 * superblock, and a higher sequence number means a newer update.
 *
 * If a device has grown since the metadata was written, the metadata is at an earlier end, so
 * probing also tries the earlier sizes that the caller knows. Read errors are reported as invalid
 * metadata, so that the other copy or another leg can be used. Sizes are in 512-byte sectors.
 */

import { ERRNO, errnoName } from '../../base/errno.ts';
import { sectorsToBytes, SECTOR_SIZE } from '../../base/units.ts';
import type { BlockDevice } from '../../block/device.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { DmIoRequest } from '../../dm-io/request.ts';
import type { DmIoClient } from '../../dm-io/client.ts';
import type { LegMetadata } from './superblock.ts';
import {
  locateAtDeviceEnd,
  canHoldSuperblocks,
  locateBitmap,
  SUPERBLOCK_BYTES,
  SUPERBLOCK_SECTORS,
  locateSuperblocks,
  UNIT_SECTORS,
  type MetadataLocation,
} from './layout.ts';
import { MergedBitmap } from './bitmap-format.ts';
import {
  decodeSuperblock,
  isSameAttempt,
  pickNewerCopy,
  type DecodedSuperblock,
} from './superblock.ts';

/** The bitmap is read in chunks of 1 MiB. */
const BITMAP_CHUNK_SECTORS = 2048;

/** The result of decoding each of a leg's two superblock copies. */
export interface SuperblockCopies {
  readonly a: DecodedSuperblock;
  readonly b: DecodedSuperblock;
}

/** Reads sectors into a new buffer. The contents of `bytes` are valid only if `errno` is 0. */
export function readSectors(
  client: DmIoClient,
  device: BlockDevice,
  sector: number,
  sectors: number,
  done: (errno: number, bytes: Uint8Array) => void,
): void {
  const bytes = new Uint8Array(sectorsToBytes(sectors));
  const request = new DmIoRequest();
  request.owner = {
    dmIoDone: ({ errorBits, regions }) => {
      done(errorBits.isEmpty ? ERRNO.OK : (regions[0]?.error ?? ERRNO.EIO), bytes);
    },
  };
  request.op = REQ_OP.READ;
  request.flags = REQ_FLAG.NONE;
  request.memory.setBytes(bytes, 0);
  request.addRegion(device, sector, sectors);
  client.submit(request);
}

/**
 * Reads and decodes both superblock copies. If the combined read fails, each copy is read
 * separately, so that one bad sector does not hide the other copy. For a removed leg, pass
 * `decodeRemovedSuperblock` as `decode`.
 *
 * If the device is too small or its logical blocks are too large to hold superblocks, `done` is
 * called synchronously with 'none' for both copies.
 */
export function readSuperblocks(
  client: DmIoClient,
  leg: MetadataLocation,
  done: (copies: SuperblockCopies) => void,
  decode = decodeSuperblock,
): void {
  if (!canHoldSuperblocks(leg)) {
    done({ a: { kind: 'none' }, b: { kind: 'none' } });
    return;
  }
  const { device, deviceSectors } = leg;
  const { a, b } = locateSuperblocks(deviceSectors);
  readSectors(client, device, b, 2 * SUPERBLOCK_SECTORS, (errno, bytes) => {
    if (errno === 0) {
      done({
        a: decode(bytes, SUPERBLOCK_BYTES, deviceSectors),
        b: decode(bytes, 0, deviceSectors),
      });
      return;
    }
    readCopy(client, leg, { sector: a, decode }, (copyA) => {
      readCopy(client, leg, { sector: b, decode }, (copyB) => {
        done({ a: copyA, b: copyB });
      });
    });
  });
}

/**
 * Reads and decodes the superblock copy at `sector`. A read error gives an 'invalid' result, with
 * `isUnreachable` set for ENOTCONN and ETIMEDOUT.
 */
function readCopy(
  client: DmIoClient,
  { device, deviceSectors }: MetadataLocation,
  { sector, decode }: { readonly sector: number; readonly decode: typeof decodeSuperblock },
  done: (copy: DecodedSuperblock) => void,
): void {
  readSectors(client, device, sector, SUPERBLOCK_SECTORS, (errno, bytes) => {
    if (errno === 0) {
      done(decode(bytes, 0, deviceSectors));
      return;
    }
    const isUnreachable = errno === ERRNO.ENOTCONN || errno === ERRNO.ETIMEDOUT;
    done({ kind: 'invalid', reason: `cannot be read: ${errnoName(errno)}`, isUnreachable });
  });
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
  const isConfirmed = other.kind === 'valid' && isSameAttempt(other.superblock, superblock);
  return { kind: 'superblock', superblock, copy, isConfirmed };
}

/** A device to probe for superblocks. */
export interface LegCandidate {
  readonly device: BlockDevice;
  /** The size of the device when it was last known to be a leg. */
  readonly knownSectors?: number | undefined;
  /**
   * The last known sizes of the other legs. The superblock is also sought at these sizes, because
   * two legs may have swapped device paths.
   */
  readonly otherSectors?: readonly number[];
}

/**
 * Reads the superblocks of all devices in parallel. `done` receives one result per device, in the
 * same order.
 */
export function probeSuperblocks(
  client: DmIoClient,
  devices: readonly LegCandidate[],
  done: (legs: readonly SuperblockCopies[]) => void,
): void {
  const none: DecodedSuperblock = { kind: 'none' };
  const legs: SuperblockCopies[] = devices.map(() => ({ a: none, b: none }));
  let remaining = devices.length;
  if (remaining === 0) done(legs);
  for (const [i, candidate] of devices.entries()) {
    probeCandidate(client, candidate, (copies) => {
      legs[i] = copies;
      remaining -= 1;
      if (remaining === 0) done(legs);
    });
  }
}

/**
 * Looks for superblocks at the current end of the device and, if the device has grown, at
 * `knownSectors`. If neither place has a valid superblock, tries each of `otherSectors` until one
 * does.
 */
function probeCandidate(
  client: DmIoClient,
  { device, knownSectors = 0, otherSectors = [] }: LegCandidate,
  done: (copies: SuperblockCopies) => void,
): void {
  const isEarlierSize = (sectors: number): boolean => sectors > 0 && sectors < device.sectors;
  const earlierSizes = otherSectors.filter(isEarlierSize);
  const probeAt = (deviceSectors: number, best: SuperblockCopies): void => {
    readSuperblocks(client, { device, deviceSectors }, (atOldEnd) => {
      probeNextSize(chooseCopies(best, atOldEnd));
    });
  };
  const probeNextSize = (best: SuperblockCopies): void => {
    const next = toLegMetadata(best).kind === 'superblock' ? undefined : earlierSizes.pop();
    if (next === undefined) done(best);
    else probeAt(next, best);
  };
  readSuperblocks(client, locateAtDeviceEnd(device), (atCurrentEnd) => {
    if (isEarlierSize(knownSectors)) probeAt(knownSectors, atCurrentEnd);
    else probeNextSize(atCurrentEnd);
  });
}

/**
 * Chooses between the superblocks at the current end and at an earlier end of a grown device.
 *
 * A valid superblock at the earlier end wins, unless the current end holds a newer superblock of
 * the same mirror. The reason is that a grown disk may now end where an unrelated mirror once had
 * its metadata. If the earlier end has no valid superblock, the result is `atCurrentEnd`.
 */
export function chooseCopies(
  atCurrentEnd: SuperblockCopies,
  atOldEnd: SuperblockCopies,
): SuperblockCopies {
  const old = toLegMetadata(atOldEnd);
  const current = toLegMetadata(atCurrentEnd);
  if (old.kind !== 'superblock') return atCurrentEnd;
  if (current.kind !== 'superblock') return atOldEnd;
  const { mirrorUuid, sequence } = old.superblock;
  const isCurrentNewer =
    current.superblock.mirrorUuid === mirrorUuid && current.superblock.sequence > sequence;
  return isCurrentNewer ? atCurrentEnd : atOldEnd;
}

/**
 * Reads the bitmaps of `legs` and merges them into their union, in which a region is dirty or out
 * of sync if any leg says so. There must be at least one leg, and the superblocks of all legs must
 * have the same mirror UUID and generation number. `slots` lists the leg numbers whose out-of-sync
 * bitmaps are needed.
 *
 * The function never fails. A sector that is unreadable or invalid on one leg is taken from
 * another. If no leg has a valid copy, all regions of that sector count as dirty or out of sync.
 */
export function readBitmap(
  client: DmIoClient,
  legs: readonly MetadataLocation[],
  geometry: { readonly mirrorUuid: string; readonly regions: number },
  slots: readonly number[],
  done: (bitmap: MergedBitmap) => void,
): void {
  const bitmap = new MergedBitmap(geometry.regions, geometry.mirrorUuid, slots);
  let remaining = legs.length;
  const onLegRead = (): void => {
    remaining -= 1;
    if (remaining > 0) return;
    bitmap.finish();
    done(bitmap);
  };
  // Read only as far as the last requested slot, rounded up to a whole unit of 4 KiB.
  const end = Math.ceil(bitmap.sectorsToRead / UNIT_SECTORS) * UNIT_SECTORS;
  for (const leg of legs)
    readBitmapRange(client, leg, bitmap, { first: 0, end, step: BITMAP_CHUNK_SECTORS }, onLegRead);
}

/**
 * Reads bitmap sectors `first` to `end` (exclusive) in chunks of `step` sectors, and merges them
 * into `bitmap`. A chunk that fails is retried in units of 4 KiB, and a unit that fails is skipped.
 */
function readBitmapRange(
  client: DmIoClient,
  leg: MetadataLocation,
  bitmap: MergedBitmap,
  { first, end, step }: { readonly first: number; readonly end: number; readonly step: number },
  done: () => void,
): void {
  if (first >= end) {
    done();
    return;
  }
  const next = Math.min(end, first + step);
  const readRest = (): void =>
    readBitmapRange(client, leg, bitmap, { first: next, end, step }, done);
  const start = locateBitmap(leg.deviceSectors, bitmap.layout.regions);
  readSectors(client, leg.device, start + first, next - first, (errno, bytes) => {
    if (errno !== 0 && next - first > UNIT_SECTORS) {
      readBitmapRange(client, leg, bitmap, { first, end: next, step: UNIT_SECTORS }, readRest);
      return;
    }
    for (let index = first; errno === 0 && index < next; index += 1) {
      bitmap.mergeSector(bytes, (index - first) * SECTOR_SIZE, index);
    }
    readRest();
  });
}
