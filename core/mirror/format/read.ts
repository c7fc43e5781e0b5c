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

/** Sectors read at once of a map. */
const BITMAP_CHUNK_SECTORS = 2048;

/** Both copies of a leg's superblock, as they were found. */
export interface SuperblockCopies {
  readonly a: DecodedSuperblock;
  readonly b: DecodedSuperblock;
}

/** `bytes` are good when `errno` is 0. */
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
 * Reads both copies of the superblock; a copy that cannot be read does not hide the other. `decode`: `decodeRemovedSuperblock`
 * for a leg that was removed.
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

export function toLegMetadata(copies: SuperblockCopies): LegMetadata {
  const newer = pickNewerCopy(copies.a, copies.b);
  if (newer.kind !== 'valid') return newer;
  const [copy, other] =
    newer === copies.a ? (['a', copies.b] as const) : (['b', copies.a] as const);
  const { superblock } = newer;
  const isConfirmed = other.kind === 'valid' && isSameAttempt(other.superblock, superblock);
  return { kind: 'superblock', superblock, copy, isConfirmed };
}

/** A device that may be a leg. */
export interface LegCandidate {
  readonly device: BlockDevice;
  /** How long it was when somebody saw it as one. */
  readonly knownSectors?: number | undefined;
  /** How long others were then: it may have changed names with one of them. */
  readonly otherSectors?: readonly number[];
}

/**
 * Reads the superblocks of many devices at once; `done` gets one answer a device, in their order. A
 * device that has grown since may have them where it ended then.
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

/** A disk that has grown may end where another set had its metadata: what is known counts, unless it went on. */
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
 * Reads the map of the given legs, all of one set and generation, and joins what they say. What
 * cannot be read or believed on one leg is taken from another; on all, for the worst.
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
  // Whole units, and no more of them than say something that is asked for.
  const end = Math.ceil(bitmap.sectorsToRead / UNIT_SECTORS) * UNIT_SECTORS;
  for (const leg of legs)
    readBitmapRange(client, leg, bitmap, { first: 0, end, step: BITMAP_CHUNK_SECTORS }, onLegRead);
}

/** Sectors `first` to `end` of the map, `step` at once; where that fails, unit by unit. */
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
