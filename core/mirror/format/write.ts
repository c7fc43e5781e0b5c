import { ERRNO } from '../../base/errno.ts';
import { bytesOfSectors, SECTOR_SIZE, sectorsFloor } from '../../base/units.ts';
import type { BlockDevice } from '../../block/device.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import type { DmIoClient } from '../../dm-io/client.ts';
import {
  atEnd,
  canCarry,
  mapSectorOf,
  mapShape,
  nativeDataSectors,
  SUPERBLOCK_BYTES,
  SUPERBLOCK_SECTORS,
  sumsOf,
  superblockSectors,
  type LaidLeg,
  type MapShape,
  type SectorRange,
} from './layout.ts';
import { sealMapSector, setTagOf } from './bitmap-format.ts';
import { readOnce } from './read.ts';
import {
  decodeSuperblock,
  encodeSuperblock,
  markRemoved,
  type LegEntry,
  type Superblock,
  type SuperblockCopy,
} from './superblock.ts';

/** Sectors of fresh map written at once. */
const CHUNK = 2048;
const NO_ERRORS = { read: 0, write: 0, flush: 0, resync: 0 };
export const NO_MARK = { run: '0'.repeat(16), sequence: 0 };

interface NewLeg {
  readonly name: string;
  readonly uuid: string;
  readonly device: BlockDevice;
  /** False: it holds nothing of the set yet, and is filled from a leg that is in sync. */
  readonly inSync: boolean;
  readonly writeMostly?: boolean;
}

/** A set that is about to be: its first superblocks, generation 1, clean, nothing ever written. */
export interface NewSet {
  readonly uuid: string;
  readonly name: string;
  readonly run: string;
  readonly dataSectors: number;
  readonly regionSectors: number;
  /** Every leg reads zeros everywhere now: what is never written need never be copied. */
  readonly zeroed: boolean;
  /** Checksums are to be kept. Zeros are good ones, which say that nothing is known. */
  readonly keepsSums?: boolean;
  readonly nowMs: number;
  /** Leg i gets slot i. */
  readonly legs: readonly NewLeg[];
}

/** The superblock of leg i of a set that is made just now. */
function firstSuperblock(set: NewSet, slot: number, leg: NewLeg): Superblock {
  const legs = set.legs.map((each, i): LegEntry => ({
    uuid: each.uuid,
    slot: i,
    state: each.inSync ? 'in-sync' : 'resyncing',
    writeMostly: each.writeMostly === true,
    failedByHand: false,
    hasVote: each.inSync,
    replaces: null,
    errors: NO_ERRORS,
    changedGeneration: 1,
    clearedWhenLeft: 0,
    last: { run: set.run, sequence: 1 },
    name: each.name,
  }));
  return {
    setUuid: set.uuid,
    setName: set.name,
    legUuid: leg.uuid,
    slot,
    sequence: 1,
    generation: 1,
    clearedGeneration: 1,
    run: set.run,
    runStart: 1,
    runGeneration: 0,
    history: [],
    clean: true,
    lost: false,
    zeroed: set.zeroed,
    writtenAtMs: set.nowMs,
    dataSectors: set.dataSectors,
    deviceSectors: leg.device.sectors,
    regionSectors: set.regionSectors,
    scrub: null,
    leftOver: null,
    hasSums: set.keepsSums === true && set.zeroed && sumsOf(leg.device.sectors, set) !== null,
    legs,
  };
}

/** One write of all legs at once, again and again; the first errno ends it. */
class Steps implements DmIoOwner {
  readonly request = new DmIoRequest();
  private readonly client: DmIoClient;
  private readonly fill: (request: DmIoRequest) => boolean;
  private readonly done: (errno: number, leg: number) => void;

  /** `fill` makes the next request; false: there is no more to do. */
  constructor(
    client: DmIoClient,
    fill: (request: DmIoRequest) => boolean,
    done: (errno: number, leg: number) => void,
  ) {
    this.client = client;
    this.fill = fill;
    this.done = done;
    this.request.owner = this;
    this.request.op = REQ_OP.WRITE;
    this.request.flags = REQ_FLAG.FUA;
  }

  next(): void {
    this.request.clearRegions();
    if (this.fill(this.request)) this.client.submit(this.request);
    else this.done(ERRNO.OK, -1);
  }

  dmIoDone(request: DmIoRequest): void {
    for (let i = 0; i < request.regionCount; i += 1) {
      if (!request.errorBits.test(i)) continue;
      this.done(request.regions[i]?.error ?? ERRNO.EIO, i);
      return;
    }
    this.next();
  }
}

/**
 * Writes the metadata of a new set to all its legs: first the maps, the superblocks last. A crash may leave
 * these on some legs only; who makes the set again knows them by their sequence, 1, and starts over. `done`
 * gets 0, or the errno and the leg that gave it.
 */
export function formatNative(
  client: DmIoClient,
  set: NewSet,
  done: (errno: number, leg: number) => void,
): void {
  const devices = set.legs.map(({ device }) => device);
  eraseNative(client, devices.map(atEnd), (errno, leg) => {
    if (errno === 0) writeFreshMaps(client, set, devices, done);
    else done(errno, leg);
  });
}

function writeFreshMaps(
  client: DmIoClient,
  set: NewSet,
  devices: readonly BlockDevice[],
  done: (errno: number, leg: number) => void,
): void {
  const shape = mapShape(Math.ceil(set.dataSectors / set.regionSectors));
  // A leg that starts out of sync lacks everything.
  const lacking = new Set<number>();
  for (const [slot, { inSync }] of set.legs.entries()) if (!inSync) lacking.add(slot);
  const fill = (sector: Uint8Array, index: number): void => {
    const slot = Math.floor((index - shape.stateSectors) / shape.lackSectors);
    sector.fill(lacking.has(slot) ? 0xff : 0);
  };
  writeMaps(client, devices.map(atEnd), { shape, setUuid: set.uuid, fill }, (errno, leg) => {
    if (errno !== 0) {
      done(errno, leg);
      return;
    }
    const writes = set.legs.map((each, slot): SuperblockWrite => {
      return { device: each.device, copy: 'b', superblock: firstSuperblock(set, slot, each) };
    });
    writeSuperblocks(client, writes, firstErrno(done));
  });
}

/** A whole map that is written at once. */
interface WholeMap {
  readonly shape: MapShape;
  readonly setUuid: string;
  /** Puts the payload of the `index`-th sector into it. */
  readonly fill: (sector: Uint8Array, index: number) => void;
}

export function writeMaps(
  client: DmIoClient,
  legs: readonly LaidLeg[],
  { shape, setUuid, fill }: WholeMap,
  done: (errno: number, leg: number) => void,
): void {
  const bytes = new Uint8Array(bytesOfSectors(Math.min(CHUNK, shape.mapSectors)));
  const tag = setTagOf(setUuid);
  let sector = 0;
  const steps = new Steps(
    client,
    (request) => {
      if (sector >= shape.mapSectors) return false;
      const count = Math.min(CHUNK, shape.mapSectors - sector);
      for (let i = 0; i < count; i += 1) {
        const at = i * SECTOR_SIZE;
        fill(bytes.subarray(at, at + SECTOR_SIZE), sector + i);
        sealMapSector(bytes, at, sector + i, tag, 1);
      }
      request.memory.setBytes(bytes, 0);
      for (const { device, deviceSectors } of legs) {
        request.addRegion(device, mapSectorOf(deviceSectors, shape.regions) + sector, count);
      }
      sector += count;
      return true;
    },
    done,
  );
  steps.next();
}

/** A superblock, and the copy of it on the device that is written over. */
export interface SuperblockWrite {
  readonly device: BlockDevice;
  readonly copy: SuperblockCopy;
  readonly superblock: Superblock;
}

/** Writes them all at once, durably. `done` gets an errno for each. */
export function writeSuperblocks(
  client: DmIoClient,
  writes: readonly SuperblockWrite[],
  done: (errnos: readonly number[]) => void,
): void {
  // New memory each time: a device that was given up on may still write from the old.
  const bytes = new Uint8Array(Math.max(1, writes.length) * SUPERBLOCK_BYTES);
  writeOnce(client, bytes, done, (request) => {
    for (const [i, { device, copy, superblock }] of writes.entries()) {
      encodeSuperblock(superblock, bytes, i * SUPERBLOCK_BYTES);
      const sector = superblockSectors(superblock.deviceSectors)[copy];
      request.addRegion(device, sector, SUPERBLOCK_SECTORS, i * SUPERBLOCK_SECTORS);
    }
  });
}

/** One write of all devices; `addRegions` says what goes where. */
function writeOnce(
  client: DmIoClient,
  bytes: Uint8Array,
  done: (errnos: readonly number[]) => void,
  addRegions: (request: DmIoRequest) => void,
): void {
  const request = new DmIoRequest();
  request.op = REQ_OP.WRITE;
  request.flags = REQ_FLAG.FUA;
  request.owner = { dmIoDone: () => done(errnosOf(request)) };
  request.memory.setBytes(bytes, 0);
  addRegions(request);
  client.submit(request);
}

/** Of each region; 0: it has gone well. */
export function errnosOf({ errorBits, regions, regionCount }: DmIoRequest): readonly number[] {
  return regions
    .slice(0, regionCount)
    .map(({ error }, i) => (errorBits.test(i) ? error : ERRNO.OK));
}

/** For who only wants to know the first errno, and whose it is. */
export function firstErrno(
  done: (errno: number, leg: number) => void,
): (errnos: readonly number[]) => void {
  return (errnos) => {
    const leg = errnos.findIndex((errno) => errno !== ERRNO.OK);
    done(errnos[leg] ?? ERRNO.OK, leg);
  };
}

/** Wipes both copies of the superblock: then nothing says that the devices were legs of a set. */
export function eraseNative(
  client: DmIoClient,
  legs: readonly LaidLeg[],
  done: (errno: number, leg: number) => void,
): void {
  const zeros = new Uint8Array(2 * SUPERBLOCK_BYTES);
  writeOnce(client, zeros, firstErrno(done), (request) => {
    for (const leg of legs) {
      const { b } = superblockSectors(leg.deviceSectors);
      // Who cannot carry them has none to wipe.
      if (canCarry(leg)) request.addRegion(leg.device, b, 2 * SUPERBLOCK_SECTORS);
      else request.addRegion(leg.device, 0, 0);
    }
  });
}

/** As `eraseNative`, for a leg that was removed: where it has checksums, what they need to be read stays. */
export function retireNative(
  client: DmIoClient,
  leg: LaidLeg,
  done: (errno: number) => void,
): void {
  const { device, deviceSectors } = leg;
  if (!canCarry(leg)) {
    done(ERRNO.OK);
    return;
  }
  const { b } = superblockSectors(deviceSectors);
  readOnce(client, device, b, 2 * SUPERBLOCK_SECTORS, (errno, bytes) => {
    // A read that was given up on may still write into its memory.
    const next = new Uint8Array(2 * SUPERBLOCK_BYTES);
    for (const at of errno === ERRNO.OK ? [0, SUPERBLOCK_BYTES] : []) {
      const found = decodeSuperblock(bytes, at, deviceSectors);
      if (found.kind !== 'valid' || !found.superblock.hasSums) continue;
      next.set(bytes.subarray(at, at + SUPERBLOCK_BYTES), at);
      markRemoved(next, at);
    }
    writeRange(client, device, b, next, done);
  });
}

/** Durable when `done` is called. */
export function writeRange(
  client: DmIoClient,
  device: BlockDevice,
  sector: number,
  bytes: Uint8Array,
  done: (errno: number) => void,
): void {
  writeOnce(client, bytes, firstErrno(done), (request) => {
    request.addRegion(device, sector, sectorsFloor(bytes.length));
  });
}

/** Writes zeros where an older trailer of the device was. */
export function wipeRange(
  client: DmIoClient,
  device: BlockDevice,
  { firstSector, sectors }: SectorRange,
  done: (errno: number) => void,
): void {
  const zeros = new Uint8Array(bytesOfSectors(Math.min(CHUNK, sectors)));
  let wiped = 0;
  const steps = new Steps(
    client,
    (request) => {
      if (wiped >= sectors) return false;
      const count = Math.min(CHUNK, sectors - wiped);
      request.memory.setBytes(zeros, 0);
      request.addRegion(device, firstSector + wiped, count);
      wiped += count;
      return true;
    },
    done,
  );
  steps.next();
}

/** Data sectors of a set of legs of these sizes: what the smallest holds. */
export function nativeSetSectors(deviceSectors: readonly number[], regionSectors: number): number {
  return Math.min(...deviceSectors.map((sectors) => nativeDataSectors(sectors, regionSectors)));
}
