/*
 * Writes the on-disk metadata of a RAID 1 mirror (../format.md): formats new legs (the copies of
 * the data), and writes or erases superblocks and bitmaps. Every write uses FUA, so the data is
 * durable when the callback reports success.
 *
 * The metadata is at the end of each leg: the bitmap area, then superblock copy B, then copy A. The
 * bitmap area holds the state of each region, which is a fixed-size range of the data. For each
 * slot (leg number), the area also holds an out-of-sync bitmap of the regions that the leg has
 * missed. A "region" of a `DmIoRequest` is something else: one range of sectors on one device, as
 * in the kernel's dm-io.
 *
 * Callbacks of the form `(errno, legIndex)` receive 0 and -1 on success, and otherwise the first
 * error and the index of the leg that failed.
 */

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
  NO_OPTION_CODES,
  type LegEntry,
  type Superblock,
  type SuperblockCopy,
} from './superblock.ts';

/** Bitmaps and zeros are written in chunks of 1 MiB. */
const CHUNK_SECTORS = 2048;
const NO_ERRORS = { read: 0, write: 0, flush: 0, resync: 0 };
/**
 * The placeholder for "the last superblock version that this leg stored", for a leg that has never
 * stored a superblock.
 */
export const NO_UPDATE = { run: '0'.repeat(16), sequence: 0 };

interface FormatLegSpec {
  readonly name: string;
  readonly uuid: string;
  readonly device: BlockDevice;
  /**
   * False if the leg does not hold the mirror's data yet and must be resynced from an in-sync leg.
   */
  readonly inSync: boolean;
  readonly writeMostly?: boolean;
}

/**
 * Describes a new mirror. The mirror starts clean, at generation 1, with all regions marked as
 * never written.
 */
export interface FormatSpec {
  readonly uuid: string;
  readonly name: string;
  /** The ID of the first incarnation (activation) of the mirror: 16 hex digits. */
  readonly run: string;
  readonly dataSectors: number;
  readonly regionSectors: number;
  /** True if every leg reads zeros everywhere, so that never-written regions need no copying. */
  readonly zeroed: boolean;
  /**
   * True if the mirror keeps data checksums. On zeroed legs the checksum area is valid from the
   * start, because a checksum of 0 means "unknown".
   */
  readonly keepsChecksums?: boolean;
  /** See `Superblock.optionCodes`. */
  readonly optionCodes?: readonly number[];
  /** See `Superblock.originSectors`. */
  readonly originSectors?: number | undefined;
  /** See `Superblock.blockBytes`. */
  readonly blockBytes?: number | undefined;
  readonly nowMs: number;
  /** The legs. The index of a leg becomes its slot. */
  readonly legs: readonly FormatLegSpec[];
}

/** Returns the first superblock for the leg in `slot`. */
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
    originSectors: spec.originSectors ?? 0,
    regionSectors: spec.regionSectors,
    scrub: null,
    oldMetadata: null,
    blockBytes: spec.blockBytes,
    optionCodes: spec.optionCodes ?? NO_OPTION_CODES,
    hasChecksums:
      spec.keepsChecksums === true &&
      spec.zeroed &&
      locateChecksums(leg.device.sectors, spec) !== null,
    legs,
  };
}

/**
 * Submits a series of FUA writes one after another, and stops at the first error. Each write can go
 * to several legs.
 */
class WriteSequence implements DmIoOwner {
  readonly request = new DmIoRequest();
  private readonly client: DmIoClient;
  private readonly prepareNext: (request: DmIoRequest) => boolean;
  private readonly done: (errno: number, legIndex: number) => void;

  /**
   * `prepareNext` sets the memory and regions of the next write, or returns false when the series
   * is complete.
   */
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

  /**
   * Submits the next write, or reports success if the series is complete. The first call starts the
   * series.
   */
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
 * Writes the metadata of a new mirror to all legs: erases any old superblocks, writes the bitmaps,
 * and writes the new superblocks last. Only superblock copy B is written. The first error ends the
 * formatting, and nothing is rolled back.
 *
 * A crash can leave superblocks on only some legs. When the creation is retried, the caller
 * recognizes those superblocks by their sequence number of 1 and starts over.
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

/**
 * Writes the initial bitmaps and then superblock copy B to all legs. Every region is marked as
 * never written, and a leg that is not in sync gets all of its out-of-sync bits set.
 */
function writeInitialMetadata(
  client: DmIoClient,
  spec: FormatSpec,
  devices: readonly BlockDevice[],
  done: (errno: number, legIndex: number) => void,
): void {
  const layout = computeBitmapLayout(Math.ceil(spec.dataSectors / spec.regionSectors));
  // For a leg that starts out of sync, set every bit of its out-of-sync bitmap.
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

/** Describes the contents of a complete bitmap area. */
interface BitmapImage {
  readonly layout: BitmapLayout;
  readonly mirrorUuid: string;
  /**
   * Fills in the payload of the bitmap sector at position `index`. The header is written afterward.
   */
  readonly fill: (sector: Uint8Array, index: number) => void;
}

/** Writes the same complete bitmap area to all `legs`. */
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

/** A superblock, and the device and copy to which it is written. */
export interface SuperblockWrite {
  readonly device: BlockDevice;
  readonly copy: SuperblockCopy;
  readonly superblock: Superblock;
}

/** Writes all superblocks in parallel. `done` receives one errno per write, with 0 for success. */
export function writeSuperblocks(
  client: DmIoClient,
  writes: readonly SuperblockWrite[],
  done: (errnos: readonly number[]) => void,
): void {
  // Allocate a new buffer for each call, because an earlier write that timed out may still be
  // reading its buffer.
  const bytes = new Uint8Array(Math.max(1, writes.length) * SUPERBLOCK_BYTES);
  writeWithFua(client, bytes, done, (request) => {
    for (const [i, { device, copy, superblock }] of writes.entries()) {
      encodeSuperblock(superblock, bytes, i * SUPERBLOCK_BYTES);
      const sector = locateSuperblocks(superblock.deviceSectors)[copy];
      request.addRegion(device, sector, SUPERBLOCK_SECTORS, i * SUPERBLOCK_SECTORS);
    }
  });
}

/** Submits one FUA write from `bytes` to the ranges that `addRegions` adds to the request. */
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

/**
 * Returns a callback that takes one errno per leg, and passes the first error and its leg index to
 * `done`.
 */
export function withFirstErrno(
  done: (errno: number, legIndex: number) => void,
): (errnos: readonly number[]) => void {
  return (errnos) => {
    const legIndex = errnos.findIndex((errno) => errno !== ERRNO.OK);
    done(errnos[legIndex] ?? ERRNO.OK, legIndex);
  };
}

/**
 * Zeroes both superblock copies on each leg, so that the devices are no longer recognized as legs.
 * Nothing is written to a device that cannot hold superblocks.
 */
export function eraseSuperblocks(
  client: DmIoClient,
  legs: readonly MetadataLocation[],
  done: (errno: number, legIndex: number) => void,
): void {
  const zeros = new Uint8Array(2 * SUPERBLOCK_BYTES);
  writeWithFua(client, zeros, withFirstErrno(done), (request) => {
    for (const leg of legs) {
      const { b } = locateSuperblocks(leg.deviceSectors);
      // A device that cannot hold superblocks gets an empty range in the request, so that the index
      // of each range still equals the index of its leg.
      if (canHoldSuperblocks(leg)) request.addRegion(leg.device, b, 2 * SUPERBLOCK_SECTORS);
      else request.addRegion(leg.device, 0, 0);
    }
  });
}

/**
 * Invalidates the superblocks of a leg that was removed from its mirror. A valid copy gets a
 * different magic number, so that the device is recognized as a removed leg. Any other copy is
 * zeroed, and both are zeroed if they cannot be read. `done` receives the result of
 * the write, or 0 at once if the device cannot hold superblocks.
 */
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
    // Write from a separate buffer, because a read that timed out may still modify `bytes`.
    const retired = new Uint8Array(2 * SUPERBLOCK_BYTES);
    for (const offset of errno === ERRNO.OK ? [0, SUPERBLOCK_BYTES] : []) {
      const decoded = decodeSuperblock(bytes, offset, deviceSectors);
      if (decoded.kind !== 'valid') continue;
      retired.set(bytes.subarray(offset, offset + SUPERBLOCK_BYTES), offset);
      markRemoved(retired, offset);
    }
    writeRange(client, device, b, retired, done);
  });
}

/** Writes `bytes`, a whole number of sectors, at `sector`. */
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

/** Overwrites a range of sectors with zeros. Used for the old metadata of a leg that has grown. */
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

/**
 * Returns the data size of a new mirror on legs of these sizes, which is the capacity of the
 * smallest leg.
 */
export function computeMirrorSectors(
  deviceSectors: readonly number[],
  regionSectors: number,
): number {
  return Math.min(...deviceSectors.map((sectors) => computeDataSectors(sectors, regionSectors)));
}
