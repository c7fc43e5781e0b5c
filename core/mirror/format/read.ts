import { ERRNO, errnoName } from '../../base/errno.ts';
import { bytesOfSectors, SECTOR_SIZE } from '../../base/units.ts';
import type { BlockDevice } from '../../block/device.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { DmIoRequest } from '../../dm-io/request.ts';
import type { DmIoClient } from '../../dm-io/client.ts';
import type { LegMetadata } from './superblock.ts';
import {
  atEnd,
  canCarry,
  mapSectorOf,
  SUPERBLOCK_BYTES,
  SUPERBLOCK_SECTORS,
  superblockSectors,
  UNIT_SECTORS,
  type LaidLeg,
} from './layout.ts';
import { RegionMap } from './bitmap-format.ts';
import { decodeSuperblock, isSameAttempt, newerCopy, type SuperblockRead } from './superblock.ts';

/** Sectors read at once of a map. */
const MAP_CHUNK = 2048;

/** Both copies of a leg's superblock, as they were found. */
export interface SuperblockCopies {
  readonly a: SuperblockRead;
  readonly b: SuperblockRead;
}

/** `bytes` are good when `errno` is 0. */
export function readOnce(
  client: DmIoClient,
  device: BlockDevice,
  sector: number,
  sectors: number,
  done: (errno: number, bytes: Uint8Array) => void,
): void {
  const bytes = new Uint8Array(bytesOfSectors(sectors));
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
 * Reads both copies of the superblock; a copy that cannot be read does not hide the other. `decode`: `decodeRemoved`
 * for a leg that was removed.
 */
export function readSuperblocks(
  client: DmIoClient,
  leg: LaidLeg,
  done: (copies: SuperblockCopies) => void,
  decode = decodeSuperblock,
): void {
  if (!canCarry(leg)) {
    done({ a: { kind: 'none' }, b: { kind: 'none' } });
    return;
  }
  const { device, deviceSectors } = leg;
  const { a, b } = superblockSectors(deviceSectors);
  readOnce(client, device, b, 2 * SUPERBLOCK_SECTORS, (errno, bytes) => {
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
  { device, deviceSectors }: LaidLeg,
  { sector, decode }: { readonly sector: number; readonly decode: typeof decodeSuperblock },
  done: (copy: SuperblockRead) => void,
): void {
  readOnce(client, device, sector, SUPERBLOCK_SECTORS, (errno, bytes) => {
    if (errno === 0) {
      done(decode(bytes, 0, deviceSectors));
      return;
    }
    const isAway = errno === ERRNO.ENOTCONN || errno === ERRNO.ETIMEDOUT;
    done({ kind: 'invalid', reason: `cannot be read: ${errnoName(errno)}`, isAway });
  });
}

export function metadataOf(copies: SuperblockCopies): LegMetadata {
  const newer = newerCopy(copies.a, copies.b);
  if (newer.kind !== 'valid') return newer;
  const [copy, other] =
    newer === copies.a ? (['a', copies.b] as const) : (['b', copies.a] as const);
  const { superblock } = newer;
  const isWhole = other.kind === 'valid' && isSameAttempt(other.superblock, superblock);
  return { kind: 'superblock', superblock, copy, isWhole };
}

/** A device that may be a leg. */
export interface SoughtLeg {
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
export function readLegs(
  client: DmIoClient,
  devices: readonly SoughtLeg[],
  done: (legs: readonly SuperblockCopies[]) => void,
): void {
  const none: SuperblockRead = { kind: 'none' };
  const legs: SuperblockCopies[] = devices.map(() => ({ a: none, b: none }));
  let left = devices.length;
  if (left === 0) done(legs);
  for (const [i, sought] of devices.entries()) {
    readSought(client, sought, (copies) => {
      legs[i] = copies;
      left -= 1;
      if (left === 0) done(legs);
    });
  }
}

function readSought(
  client: DmIoClient,
  { device, knownSectors = 0, otherSectors = [] }: SoughtLeg,
  done: (copies: SuperblockCopies) => void,
): void {
  const isOld = (sectors: number): boolean => sectors > 0 && sectors < device.sectors;
  const others = otherSectors.filter(isOld);
  const lookAt = (deviceSectors: number, found: SuperblockCopies): void => {
    readSuperblocks(client, { device, deviceSectors }, (before) => {
      lookOn(laterOf(found, before));
    });
  };
  const lookOn = (found: SuperblockCopies): void => {
    const next = metadataOf(found).kind === 'superblock' ? undefined : others.pop();
    if (next === undefined) done(found);
    else lookAt(next, found);
  };
  readSuperblocks(client, atEnd(device), (here) => {
    if (isOld(knownSectors)) lookAt(knownSectors, here);
    else lookOn(here);
  });
}

/** A disk that has grown may end where another set had its metadata: what is known counts, unless it went on. */
export function laterOf(here: SuperblockCopies, before: SuperblockCopies): SuperblockCopies {
  const old = metadataOf(before);
  const found = metadataOf(here);
  if (old.kind !== 'superblock') return here;
  if (found.kind !== 'superblock') return before;
  const { setUuid, sequence } = old.superblock;
  const hasGoneOn = found.superblock.setUuid === setUuid && found.superblock.sequence > sequence;
  return hasGoneOn ? here : before;
}

/**
 * Reads the map of the given legs, all of one set and generation, and joins what they say. What
 * cannot be read or believed on one leg is taken from another; on all, for the worst.
 */
export function readMap(
  client: DmIoClient,
  legs: readonly LaidLeg[],
  geometry: { readonly setUuid: string; readonly regions: number },
  slots: readonly number[],
  done: (map: RegionMap) => void,
): void {
  const map = new RegionMap(geometry.regions, geometry.setUuid, slots);
  let left = legs.length;
  const ended = (): void => {
    left -= 1;
    if (left > 0) return;
    map.finish();
    done(map);
  };
  // Whole units, and no more of them than say something that is asked for.
  const end = Math.ceil(map.sectorsWanted / UNIT_SECTORS) * UNIT_SECTORS;
  for (const leg of legs) readPart(client, leg, map, { first: 0, end, step: MAP_CHUNK }, ended);
}

/** Sectors `first` to `end` of the map, `step` at once; where that fails, unit by unit. */
function readPart(
  client: DmIoClient,
  leg: LaidLeg,
  map: RegionMap,
  { first, end, step }: { readonly first: number; readonly end: number; readonly step: number },
  done: () => void,
): void {
  if (first >= end) {
    done();
    return;
  }
  const next = Math.min(end, first + step);
  const goOn = (): void => readPart(client, leg, map, { first: next, end, step }, done);
  const start = mapSectorOf(leg.deviceSectors, map.shape.regions);
  readOnce(client, leg.device, start + first, next - first, (errno, bytes) => {
    if (errno !== 0 && next - first > UNIT_SECTORS) {
      readPart(client, leg, map, { first, end: next, step: UNIT_SECTORS }, goOn);
      return;
    }
    for (let index = first; errno === 0 && index < next; index += 1) {
      map.add(bytes, (index - first) * SECTOR_SIZE, index);
    }
    goOn();
  });
}
