import { ERRNO } from '../../base/errno.ts';
import { sectorsToBytes, SECTOR_SIZE, sectorsFloor } from '../../base/units.ts';
import type { BlockDevice } from '../../block/device.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import type { DmIoClient } from '../../dm-io/client.ts';
import {
  locateAtDeviceEnd,
  canHoldSuperblocks,
  locateBitmap,
  computeBitmapLayout,
  computeDataSectors,
  SUPERBLOCK_BYTES,
  SUPERBLOCK_SECTORS,
  locateChecksums,
  locateSuperblocks,
  type MetadataLocation,
  type BitmapLayout,
  type SectorRange,
} from './layout.ts';
import { sealBitmapSector, computeMirrorTag } from './bitmap-format.ts';
import { readSectors } from './read.ts';
import {
  decodeSuperblock,
  encodeSuperblock,
  markRemoved,
  type LegEntry,
  type Superblock,
  type SuperblockCopy,
} from './superblock.ts';

/** Sectors of fresh map written at once. */
const CHUNK_SECTORS = 2048;
const NO_ERRORS = { read: 0, write: 0, flush: 0, resync: 0 };
export const NO_UPDATE = { run: '0'.repeat(16), sequence: 0 };

interface FormatLegSpec {
  readonly name: string;
  readonly uuid: string;
  readonly device: BlockDevice;
  /** False: it holds nothing of the set yet, and is filled from a leg that is in sync. */
  readonly inSync: boolean;
  readonly writeMostly?: boolean;
}

/** A set that is about to be: its first superblocks, generation 1, clean, nothing ever written. */
export interface FormatSpec {
  readonly uuid: string;
  readonly name: string;
  readonly run: string;
  readonly dataSectors: number;
  readonly regionSectors: number;
  /** Every leg reads zeros everywhere now: what is never written need never be copied. */
  readonly zeroed: boolean;
  /** Checksums are to be kept. Zeros are good ones, which say that nothing is known. */
  readonly keepsChecksums?: boolean;
  readonly nowMs: number;
  /** Leg i gets slot i. */
  readonly legs: readonly FormatLegSpec[];
}

/** The superblock of leg i of a set that is made just now. */
function buildInitialSuperblock(spec: FormatSpec, slot: number, leg: FormatLegSpec): Superblock {
  const legs = spec.legs.map((legSpec, i): LegEntry => ({
    uuid: legSpec.uuid,
    slot: i,
    state: legSpec.inSync ? 'in-sync' : 'resyncing',
    writeMostly: legSpec.writeMostly === true,
    failedByHand: false,
    hasVote: legSpec.inSync,
    replaces: null,
    errors: NO_ERRORS,
    changedGeneration: 1,
    clearedWhenLeft: 0,
    last: { run: spec.run, sequence: 1 },
    name: legSpec.name,
  }));
  return {
    mirrorUuid: spec.uuid,
    mirrorName: spec.name,
    legUuid: leg.uuid,
    slot,
    sequence: 1,
    generation: 1,
    clearedGeneration: 1,
    run: spec.run,
    firstSequence: 1,
    startGeneration: 0,
    history: [],
    clean: true,
    lost: false,
    zeroed: spec.zeroed,
    writtenAtMs: spec.nowMs,
    dataSectors: spec.dataSectors,
    deviceSectors: leg.device.sectors,
    regionSectors: spec.regionSectors,
    scrub: null,
    oldMetadata: null,
    hasChecksums:
      spec.keepsChecksums === true &&
      spec.zeroed &&
      locateChecksums(leg.device.sectors, spec) !== null,
    legs,
  };
}

/** One write of all legs at once, again and again; the first errno ends it. */
class WriteSequence implements DmIoOwner {
  readonly request = new DmIoRequest();
  private readonly client: DmIoClient;
  private readonly prepareNext: (request: DmIoRequest) => boolean;
  private readonly done: (errno: number, legIndex: number) => void;

  /** `fill` makes the next request; false: there is no more to do. */
  constructor(
    client: DmIoClient,
    prepareNext: (request: DmIoRequest) => boolean,
    done: (errno: number, legIndex: number) => void,
  ) {
    this.client = client;
    this.prepareNext = prepareNext;
    this.done = done;
    this.request.owner = this;
    this.request.op = REQ_OP.WRITE;
    this.request.flags = REQ_FLAG.FUA;
  }

  next(): void {
    this.request.clearRegions();
    if (this.prepareNext(this.request)) this.client.submit(this.request);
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
export function formatNativeLegs(
  client: DmIoClient,
  spec: FormatSpec,
  done: (errno: number, legIndex: number) => void,
): void {
  const devices = spec.legs.map(({ device }) => device);
  eraseSuperblocks(client, devices.map(locateAtDeviceEnd), (errno, legIndex) => {
    if (errno === 0) writeInitialMetadata(client, spec, devices, done);
    else done(errno, legIndex);
  });
}

function writeInitialMetadata(
  client: DmIoClient,
  spec: FormatSpec,
  devices: readonly BlockDevice[],
  done: (errno: number, legIndex: number) => void,
): void {
  const layout = computeBitmapLayout(Math.ceil(spec.dataSectors / spec.regionSectors));
  // A leg that starts out of sync lacks everything.
  const outOfSyncSlots = new Set<number>();
  for (const [slot, { inSync }] of spec.legs.entries()) if (!inSync) outOfSyncSlots.add(slot);
  const fill = (sector: Uint8Array, index: number): void => {
    const slot = Math.floor((index - layout.stateSectors) / layout.outOfSyncSectors);
    sector.fill(outOfSyncSlots.has(slot) ? 0xff : 0);
  };
  writeBitmaps(
    client,
    devices.map(locateAtDeviceEnd),
    { layout, mirrorUuid: spec.uuid, fill },
    (errno, legIndex) => {
      if (errno !== 0) {
        done(errno, legIndex);
        return;
      }
      const writes = spec.legs.map((legSpec, slot): SuperblockWrite => {
        return {
          device: legSpec.device,
          copy: 'b',
          superblock: buildInitialSuperblock(spec, slot, legSpec),
        };
      });
      writeSuperblocks(client, writes, withFirstErrno(done));
    },
  );
}

/** A whole map that is written at once. */
interface BitmapImage {
  readonly layout: BitmapLayout;
  readonly mirrorUuid: string;
  /** Puts the payload of the `index`-th sector into it. */
  readonly fill: (sector: Uint8Array, index: number) => void;
}

export function writeBitmaps(
  client: DmIoClient,
  legs: readonly MetadataLocation[],
  { layout, mirrorUuid, fill }: BitmapImage,
  done: (errno: number, legIndex: number) => void,
): void {
  const bytes = new Uint8Array(sectorsToBytes(Math.min(CHUNK_SECTORS, layout.totalSectors)));
  const mirrorTag = computeMirrorTag(mirrorUuid);
  let sector = 0;
  const sequence = new WriteSequence(
    client,
    (request) => {
      if (sector >= layout.totalSectors) return false;
      const count = Math.min(CHUNK_SECTORS, layout.totalSectors - sector);
      for (let i = 0; i < count; i += 1) {
        const offset = i * SECTOR_SIZE;
        fill(bytes.subarray(offset, offset + SECTOR_SIZE), sector + i);
        sealBitmapSector(bytes, offset, sector + i, mirrorTag, 1);
      }
      request.memory.setBytes(bytes, 0);
      for (const { device, deviceSectors } of legs) {
        request.addRegion(device, locateBitmap(deviceSectors, layout.regions) + sector, count);
      }
      sector += count;
      return true;
    },
    done,
  );
  sequence.next();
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
  writeWithFua(client, bytes, done, (request) => {
    for (const [i, { device, copy, superblock }] of writes.entries()) {
      encodeSuperblock(superblock, bytes, i * SUPERBLOCK_BYTES);
      const sector = locateSuperblocks(superblock.deviceSectors)[copy];
      request.addRegion(device, sector, SUPERBLOCK_SECTORS, i * SUPERBLOCK_SECTORS);
    }
  });
}

/** One write of all devices; `addRegions` says what goes where. */
function writeWithFua(
  client: DmIoClient,
  bytes: Uint8Array,
  done: (errnos: readonly number[]) => void,
  addRegions: (request: DmIoRequest) => void,
): void {
  const request = new DmIoRequest();
  request.op = REQ_OP.WRITE;
  request.flags = REQ_FLAG.FUA;
  request.owner = { dmIoDone: () => done(getRegionErrnos(request)) };
  request.memory.setBytes(bytes, 0);
  addRegions(request);
  client.submit(request);
}

/** Of each region; 0: it has gone well. */
export function getRegionErrnos({
  errorBits,
  regions,
  regionCount,
}: DmIoRequest): readonly number[] {
  return regions
    .slice(0, regionCount)
    .map(({ error }, i) => (errorBits.test(i) ? error : ERRNO.OK));
}

/** For who only wants to know the first errno, and whose it is. */
export function withFirstErrno(
  done: (errno: number, legIndex: number) => void,
): (errnos: readonly number[]) => void {
  return (errnos) => {
    const legIndex = errnos.findIndex((errno) => errno !== ERRNO.OK);
    done(errnos[legIndex] ?? ERRNO.OK, legIndex);
  };
}

/** Wipes both copies of the superblock: then nothing says that the devices were legs of a set. */
export function eraseSuperblocks(
  client: DmIoClient,
  legs: readonly MetadataLocation[],
  done: (errno: number, legIndex: number) => void,
): void {
  const zeros = new Uint8Array(2 * SUPERBLOCK_BYTES);
  writeWithFua(client, zeros, withFirstErrno(done), (request) => {
    for (const leg of legs) {
      const { b } = locateSuperblocks(leg.deviceSectors);
      // Who cannot carry them has none to wipe.
      if (canHoldSuperblocks(leg)) request.addRegion(leg.device, b, 2 * SUPERBLOCK_SECTORS);
      else request.addRegion(leg.device, 0, 0);
    }
  });
}

/** As `eraseSuperblocks`, for a leg that was removed: where it has checksums, what they need to be read stays. */
export function retireSuperblocks(
  client: DmIoClient,
  leg: MetadataLocation,
  done: (errno: number) => void,
): void {
  const { device, deviceSectors } = leg;
  if (!canHoldSuperblocks(leg)) {
    done(ERRNO.OK);
    return;
  }
  const { b } = locateSuperblocks(deviceSectors);
  readSectors(client, device, b, 2 * SUPERBLOCK_SECTORS, (errno, bytes) => {
    // A read that was given up on may still write into its memory.
    const retired = new Uint8Array(2 * SUPERBLOCK_BYTES);
    for (const offset of errno === ERRNO.OK ? [0, SUPERBLOCK_BYTES] : []) {
      const decoded = decodeSuperblock(bytes, offset, deviceSectors);
      if (decoded.kind !== 'valid' || !decoded.superblock.hasChecksums) continue;
      retired.set(bytes.subarray(offset, offset + SUPERBLOCK_BYTES), offset);
      markRemoved(retired, offset);
    }
    writeRange(client, device, b, retired, done);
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
  writeWithFua(client, bytes, withFirstErrno(done), (request) => {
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
  const zeros = new Uint8Array(sectorsToBytes(Math.min(CHUNK_SECTORS, sectors)));
  let wipedSectors = 0;
  const sequence = new WriteSequence(
    client,
    (request) => {
      if (wipedSectors >= sectors) return false;
      const count = Math.min(CHUNK_SECTORS, sectors - wipedSectors);
      request.memory.setBytes(zeros, 0);
      request.addRegion(device, firstSector + wipedSectors, count);
      wipedSectors += count;
      return true;
    },
    done,
  );
  sequence.next();
}

/** Data sectors of a set of legs of these sizes: what the smallest holds. */
export function computeMirrorSectors(
  deviceSectors: readonly number[],
  regionSectors: number,
): number {
  return Math.min(...deviceSectors.map((sectors) => computeDataSectors(sectors, regionSectors)));
}
