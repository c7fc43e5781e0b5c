/*
 * Writes the on-disk metadata of a mirror (../format.md): formats new legs, and writes or erases
 * superblocks and bitmaps. Every write uses FUA. A task that writes to several legs returns one
 * errno per leg, with 0 for success, and stops after the first step that fails on any leg.
 *
 * A "region" of a `DmIoRequest` is one range of sectors on one device, as in the kernel's dm-io.
 */

import { assert, getItem } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { sectorsToBytes, SECTOR_SIZE, sectorsFloor } from '../../base/units.ts';
import type { BlockDevice } from '../../block/device.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import type { Task } from '../../block/task.ts';
import { DmIoRequest } from '../../dm-io/request.ts';
import type { DmIoClient } from '../../dm-io/client.ts';
import {
  getLayoutSectors,
  locateAtDeviceEnd,
  canHoldSuperblocks,
  locateBitmap,
  computeBitmapLayout,
  STATES_PER_SECTOR,
  SUPERBLOCK_BYTES,
  SUPERBLOCK_SECTORS,
  locateChecksums,
  locateSuperblocks,
  type MetadataLocation,
  type BitmapLayout,
  type SectorRange,
} from './layout.ts';
import { sealBitmapSector, computeMirrorTag, getPayloadOffset, UNZEROED } from './bitmap-format.ts';
import { readSectors, submitRequest } from './read.ts';
import {
  decodeSuperblock,
  encodeSuperblock,
  markRemoved,
  NO_OPTION_CODES,
  type LegEntry,
  type LegMetadata,
  type Superblock,
  type SuperblockCopy,
} from './superblock.ts';
import { getOffsetSectors } from '../../block/offset-device.ts';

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
  /** The first region of the rest of the mirror that reads as zeros, but is not zeroed yet. */
  readonly firstUnzeroedRegion?: number | undefined;
  /**
   * True if the mirror keeps data checksums, and their area is zeroed too. On zeroed legs that area is
   * valid from the start, because a checksum of 0 means "unknown".
   */
  readonly keepsChecksums?: boolean;
  readonly optionCodes?: readonly number[];
  readonly originSectors?: number | undefined;
  readonly blockBytes?: number | undefined;
  readonly nowMs: number;
  /** The legs. The index of a leg becomes its slot. */
  readonly legs: readonly FormatLegSpec[];
}

function buildInitialSuperblock(spec: FormatSpec, slot: number, leg: FormatLegSpec): Superblock {
  const legs = spec.legs.map((legSpec, i): LegEntry => ({
    uuid: legSpec.uuid,
    slot: i,
    state: legSpec.inSync ? 'in-sync' : 'resyncing',
    writeMostly: legSpec.writeMostly === true,
    failedByHand: false,
    hasVote: legSpec.inSync,
    ...(!legSpec.inSync && { hasForeignData: true }),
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
    ...(spec.firstUnzeroedRegion !== undefined && { isZeroing: true }),
    writtenAtMs: spec.nowMs,
    dataSectors: spec.dataSectors,
    deviceSectors: leg.device.sectors + getOffsetSectors(leg.device),
    dataOffsetSectors: leg.device.offsetSectors,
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
 * Writes the metadata of a new mirror to all legs, which have their labels already: erases
 * any old superblocks, writes the bitmaps,
 * and writes the new superblocks last. Only superblock copy B is written, and nothing is rolled
 * back after an error. Every region is marked as never written, and a leg that is not in sync gets
 * all of its out-of-sync bits set.
 *
 * A crash can leave superblocks on only some legs. When the creation is retried, the caller
 * recognizes those superblocks by their sequence number of 1 and starts over.
 */
export function* writeInitialMetadata(
  client: DmIoClient,
  spec: FormatSpec,
): Task<readonly number[]> {
  const legs = spec.legs.map(({ device }) => locateAtDeviceEnd(device));
  const eraseErrnos = yield* eraseSuperblocks(client, legs);
  if (hasError(eraseErrnos)) return eraseErrnos;
  const layout = computeBitmapLayout(Math.ceil(spec.dataSectors / spec.regionSectors));
  const fill = (sector: Uint8Array, index: number): void => {
    const slot = Math.floor((index - layout.stateSectors) / layout.outOfSyncSectors);
    sector.fill(spec.legs[slot]?.inSync === false ? 0xff : 0);
    if (index >= layout.stateSectors) return;
    const zeroedRegions = (spec.firstUnzeroedRegion ?? Infinity) - index * STATES_PER_SECTOR;
    sector.fill(UNZEROED.WHOLE, getPayloadOffset(0) + Math.max(0, zeroedRegions));
  };
  const bitmapErrnos = yield* writeBitmaps(client, legs, { layout, mirrorUuid: spec.uuid, fill });
  if (hasError(bitmapErrnos)) return bitmapErrnos;
  const writes = spec.legs.map((leg, slot): SuperblockWrite => {
    return { device: leg.device, copy: 'b', superblock: buildInitialSuperblock(spec, slot, leg) };
  });
  return yield* writeSuperblocks(client, writes);
}

function hasError(errnos: readonly number[]): boolean {
  return errnos.some((errno) => errno !== ERRNO.OK);
}

interface BitmapImage {
  /** The sequence number for the headers. The default is that of a new mirror. */
  readonly sequence?: number;
  readonly layout: BitmapLayout;
  readonly mirrorUuid: string;
  /**
   * Fills in the payload of the bitmap sector at position `index`. The header is written afterward.
   */
  readonly fill: (sector: Uint8Array, index: number) => void;
}

/** Writes the same complete bitmap area to all `legs`. */
export function* writeBitmaps(
  client: DmIoClient,
  legs: readonly MetadataLocation[],
  { layout, mirrorUuid, fill, sequence = 1 }: BitmapImage,
): Task<readonly number[]> {
  const bytes = new Uint8Array(sectorsToBytes(Math.min(CHUNK_SECTORS, layout.totalSectors)));
  const mirrorTag = computeMirrorTag(mirrorUuid);
  for (let sector = 0; sector < layout.totalSectors; sector += CHUNK_SECTORS) {
    const count = Math.min(CHUNK_SECTORS, layout.totalSectors - sector);
    for (let i = 0; i < count; i += 1) {
      const offset = i * SECTOR_SIZE;
      fill(bytes.subarray(offset, offset + SECTOR_SIZE), sector + i);
      sealBitmapSector(bytes, offset, sector + i, mirrorTag, sequence);
    }
    const request = createFuaWrite(bytes);
    for (const { device, deviceSectors } of legs)
      request.addRegion(device, locateBitmap(deviceSectors, layout.regions) + sector, count);
    const errnos = yield* submitRequest(client, request);
    if (hasError(errnos)) return errnos;
  }
  return legs.map(() => ERRNO.OK);
}

export interface SuperblockWrite {
  readonly device: BlockDevice;
  readonly copy: SuperblockCopy;
  readonly superblock: Superblock;
}

/** Writes all superblocks in parallel. */
export function writeSuperblocks(
  client: DmIoClient,
  writes: readonly SuperblockWrite[],
): Task<readonly number[]> {
  // Allocate a new buffer for each call, because an earlier write that timed out may still be
  // reading its buffer.
  const bytes = new Uint8Array(Math.max(1, writes.length) * SUPERBLOCK_BYTES);
  const request = createFuaWrite(bytes);
  for (const [i, { device, copy, superblock }] of writes.entries()) {
    encodeSuperblock(superblock, bytes, i * SUPERBLOCK_BYTES);
    assert(
      (superblock.dataOffsetSectors ?? 0) === getOffsetSectors(device),
      'a superblock describes another layout than its leg has',
    );
    const sector = locateSuperblocks(getLayoutSectors(superblock))[copy];
    request.addRegion(device, sector, SUPERBLOCK_SECTORS, i * SUPERBLOCK_SECTORS);
  }
  return submitRequest(client, request);
}

/**
 * Returns the writes, to be made one after the other, that withdraw the checksums of a leg before its re-add.
 * The mirror writes data and bitmaps to such a leg at once, without checksums. If a crash came before the leg's next
 * superblock, that data would pass for a write by another program. Each write changes only one sector of a copy.
 * @param writtenAtMs the present time, which explains the new modification time of a file
 */
export function planChecksumWithdrawal(
  device: BlockDevice,
  metadata: LegMetadata,
  writtenAtMs: number,
): SuperblockWrite[] {
  if (metadata.kind !== 'superblock' || !metadata.superblock.hasChecksums) return [];
  const superblock = { ...metadata.superblock, hasChecksums: false, writtenAtMs };
  const copies = metadata.isConfirmed === true ? (['a', 'b'] as const) : [metadata.copy];
  return copies.map((copy) => ({ device, copy, superblock }));
}

function createFuaWrite(bytes: Uint8Array): DmIoRequest {
  const request = new DmIoRequest();
  request.op = REQ_OP.WRITE;
  request.flags = REQ_FLAG.FUA;
  request.memory.setBytes(bytes, 0);
  return request;
}

/**
 * Zeroes both superblock copies on each leg, so that the devices are no longer recognized as legs.
 * Nothing is written to a device that cannot hold superblocks.
 */
export function eraseSuperblocks(
  client: DmIoClient,
  legs: readonly MetadataLocation[],
): Task<readonly number[]> {
  const request = createFuaWrite(new Uint8Array(2 * SUPERBLOCK_BYTES));
  for (const leg of legs) {
    const { b } = locateSuperblocks(leg.deviceSectors);
    // The empty range keeps the index of each range equal to the index of its leg.
    if (canHoldSuperblocks(leg)) request.addRegion(leg.device, b, 2 * SUPERBLOCK_SECTORS);
    else request.addRegion(leg.device, 0, 0);
  }
  return submitRequest(client, request);
}

/**
 * Invalidates the superblocks of a leg that was removed from its mirror, and returns 0 or an errno.
 * A valid copy gets a different magic number, so that the device is recognized as a removed leg.
 * Any other copy is zeroed, and both are zeroed if they cannot be read.
 */
export function* retireSuperblocks(client: DmIoClient, leg: MetadataLocation): Task<number> {
  const { device, deviceSectors } = leg;
  if (!canHoldSuperblocks(leg)) return ERRNO.OK;
  const { b } = locateSuperblocks(deviceSectors);
  const { errno, bytes } = yield* readSectors(client, device, b, 2 * SUPERBLOCK_SECTORS);
  const diskSectors = deviceSectors + getOffsetSectors(device);
  // Write from a separate buffer, because a read that timed out may still modify `bytes`.
  const retired = new Uint8Array(2 * SUPERBLOCK_BYTES);
  for (const offset of errno === ERRNO.OK ? [0, SUPERBLOCK_BYTES] : []) {
    if (decodeSuperblock(bytes, offset, diskSectors).kind !== 'valid') continue;
    retired.set(bytes.subarray(offset, offset + SUPERBLOCK_BYTES), offset);
    markRemoved(retired, offset);
  }
  return yield* writeRange(client, device, b, retired);
}

/** Writes `bytes`, a whole number of sectors, at `sector`. Returns 0 or an errno. */
export function* writeRange(
  client: DmIoClient,
  device: BlockDevice,
  sector: number,
  bytes: Uint8Array,
): Task<number> {
  const request = createFuaWrite(bytes);
  request.addRegion(device, sector, sectorsFloor(bytes.length));
  const errno = getItem(yield* submitRequest(client, request), 0);
  return errno;
}

/** Overwrites the old metadata of a leg that has grown with zeros. Returns 0 or an errno. */
export function* wipeRange(
  client: DmIoClient,
  device: BlockDevice,
  { firstSector, sectors }: SectorRange,
): Task<number> {
  const zeros = new Uint8Array(sectorsToBytes(Math.min(CHUNK_SECTORS, sectors)));
  for (let wiped = 0; wiped < sectors; wiped += CHUNK_SECTORS) {
    const chunk = zeros.subarray(0, sectorsToBytes(sectors - wiped));
    const errno = yield* writeRange(client, device, firstSector + wiped, chunk);
    if (errno !== ERRNO.OK) return errno;
  }
  return ERRNO.OK;
}
