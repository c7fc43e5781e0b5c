/*
 * Reads all metadata of a single leg, without assembling the mirror, and converts the metadata to
 * the plain data that `dmio examine` prints. ../format.md describes the fields.
 *
 * Some property names are keys of the JSON output and keep an older vocabulary: `set` is the
 * mirror, `map` is the bitmap area, and `run` is the ID of one activation of the mirror.
 */

import { sectorsToBytes } from '../../base/units.ts';
import type { Task } from '../../block/task.ts';
import type { DmIoClient } from '../../dm-io/client.ts';
import { formatIsoTime } from './bytes.ts';
import {
  locateBitmap,
  computeBitmapLayout,
  locateSuperblocks,
  type MetadataLocation,
  DATA_PER_CHECKSUM_SECTOR,
} from './layout.ts';
import { readBitmap, readSuperblocks, type SuperblockCopies } from './read.ts';
import type { MergedBitmap } from './bitmap-format.ts';
import {
  decodeRemovedSuperblock,
  getImageSectors,
  pickNewerCopy,
  type LegEntry,
  type Superblock,
  type DecodedSuperblock,
} from './superblock.ts';
import { getOffsetSectors } from '../../block/offset-device.ts';

/**
 * The out-of-sync bitmaps of an examined leg are read only if they fit into 32 MiB, because the leg
 * may be a crafted image. The region states, which take at most 64 MiB, are always read.
 */
const MAX_OUT_OF_SYNC_BITS = 2 ** 28;

interface CopyDescription {
  readonly sector: number;
  readonly state: 'valid' | 'none' | 'invalid';
  /**
   * Why the copy is invalid, or null if the copy is valid or has no dmiod magic number ('none').
   */
  readonly reason: string | null;
  readonly sequence: number | null;
  readonly generation: number | null;
}

export interface LegDescription {
  readonly superblockA: CopyDescription;
  readonly superblockB: CopyDescription;
  /** The newer valid copy, or null if neither copy is valid. */
  readonly superblock: SuperblockDescription | null;
  /** True if the leg was removed from its mirror. The metadata then dates from the removal. */
  readonly removed: boolean;
  readonly map: BitmapDescription | null;
}

interface SuperblockDescription {
  readonly set: { readonly uuid: string; readonly name: string };
  readonly leg: { readonly uuid: string; readonly slot: number };
  readonly generation: number;
  readonly clearedGeneration: number;
  readonly sequence: number;
  readonly run: string;
  readonly clean: boolean;
  readonly writtenAt: string;
  /** The position of the data on the leg: 1 MiB behind a label, and otherwise 0. */
  readonly dataOffsetBytes: number;
  /** The size of the device, which is the image at the start of the data. */
  readonly dataBytes: number;
  /** The size of the snapshot store that follows the image, or 0. */
  readonly snapshotStoreBytes: number;
  readonly deviceBytes: number;
  readonly regionBytes: number;
  readonly regions: number;
  /** The state of all legs when this superblock was written. */
  readonly legs: readonly LegEntry[];
}

interface BitmapDescription {
  readonly sector: number;
  readonly sectors: number;
  readonly neverWritten: number;
  readonly clean: number;
  readonly dirty: number;
  readonly badSectors: number;
  /** For each leg in the superblock, the number of regions set in the leg's out-of-sync bitmap. */
  readonly lacks: readonly { readonly slot: number; readonly regions: number }[];
}

/**
 * All metadata read from one leg. `superblock` and `bitmap` are the leg's decoded superblock and
 * bitmap, or null if neither superblock copy is valid.
 *
 * A leg that was removed from its mirror can keep its superblocks under a different magic number.
 * If neither copy has the regular magic number, `copies` is the result of looking for that other
 * number, and `isRemoved` is true even if nothing was found.
 */
export interface LegMetadataDump {
  readonly copies: SuperblockCopies;
  readonly superblock: Superblock | null;
  readonly isRemoved: boolean;
  readonly bitmap: MergedBitmap | null;
  /** The size of the whole device from which the superblocks and the bitmap were located. */
  readonly deviceSectors: number;
}

/**
 * Reads the superblock and the bitmap of a leg.
 * If neither copy has the regular magic number, the function looks for the superblock of a
 * removed leg, which has a different magic number. Read errors appear as invalid copies or bad
 * bitmap sectors.
 */
export function* dumpLegMetadata(client: DmIoClient, leg: MetadataLocation): Task<LegMetadataDump> {
  let copies = yield* readSuperblocks(client, leg);
  const isRemoved = copies.a.kind === 'none' && copies.b.kind === 'none';
  if (isRemoved) copies = yield* readSuperblocks(client, leg, decodeRemovedSuperblock);
  const newer = pickNewerCopy(copies.a, copies.b);
  const deviceSectors = leg.deviceSectors + getOffsetSectors(leg.device);
  if (newer.kind !== 'valid')
    return { copies, isRemoved, superblock: null, bitmap: null, deviceSectors };
  const { superblock } = newer;
  const geometry = { ...superblock, regions: countRegions(superblock) };
  const fitsInMemory = geometry.regions * superblock.legs.length <= MAX_OUT_OF_SYNC_BITS;
  const slots = fitsInMemory ? superblock.legs.map(({ slot }) => slot) : [];
  const bitmap = yield* readBitmap(client, [leg], geometry, slots);
  return { copies, isRemoved, superblock, bitmap, deviceSectors };
}

/** Returns the number of regions in the mirror, including a partial last region. */
export function countRegions({ dataSectors, regionSectors }: Superblock): number {
  return Math.ceil(dataSectors / regionSectors);
}

/** Converts the result of `dumpLegMetadata` to its printable form. Performs no I/O. */
export function describeLeg(dump: LegMetadataDump): LegDescription {
  const { copies, superblock, isRemoved, bitmap, deviceSectors } = dump;
  const { a, b } = locateSuperblocks(deviceSectors);
  return {
    superblockA: describeCopy(copies.a, a),
    superblockB: describeCopy(copies.b, b),
    superblock: superblock === null ? null : describeSuperblock(superblock),
    removed: isRemoved && superblock !== null,
    map: bitmap === null ? null : describeBitmap(deviceSectors, bitmap),
  };
}

function describeCopy(copy: DecodedSuperblock, sector: number): CopyDescription {
  const isValid = copy.kind === 'valid';
  return {
    sector,
    state: copy.kind,
    reason: copy.kind === 'invalid' ? copy.reason : null,
    sequence: isValid ? copy.superblock.sequence : null,
    generation: isValid ? copy.superblock.generation : null,
  };
}

function describeSuperblock(superblock: Superblock): SuperblockDescription {
  const imageSectors = getImageSectors(superblock.dataSectors, superblock);
  return {
    set: { uuid: superblock.mirrorUuid, name: superblock.mirrorName },
    leg: { uuid: superblock.legUuid, slot: superblock.slot },
    generation: superblock.generation,
    clearedGeneration: superblock.clearedGeneration,
    sequence: superblock.sequence,
    run: superblock.run,
    clean: superblock.clean,
    writtenAt: formatIsoTime(superblock.writtenAtMs),
    dataOffsetBytes: sectorsToBytes(superblock.dataOffsetSectors ?? 0),
    dataBytes: sectorsToBytes(imageSectors),
    snapshotStoreBytes: sectorsToBytes(superblock.dataSectors - imageSectors),
    deviceBytes: sectorsToBytes(superblock.deviceSectors),
    regionBytes: sectorsToBytes(superblock.regionSectors),
    regions: countRegions(superblock),
    legs: superblock.legs,
  };
}

function describeBitmap(deviceSectors: number, bitmap: MergedBitmap): BitmapDescription {
  const counts = bitmap.countStates();
  return {
    sector: locateBitmap(deviceSectors, bitmap.layout.regions),
    sectors: computeBitmapLayout(bitmap.layout.regions).totalSectors,
    neverWritten: counts.neverWritten,
    clean: counts.clean,
    dirty: counts.dirty,
    badSectors: counts.badSectors,
    lacks: [...counts.outOfSyncBySlot].map(([slot, regions]) => ({ slot, regions })),
  };
}

/*
 * Estimates how much memory a superblock asks for. A sparse image of 16 KiB can describe 64 legs and
 * 2^26 regions, so a superblock that this host has not written is checked against a limit before
 * anything is allocated for its mirror.
 */

/**
 * The most memory that unknown metadata may demand without the administrator's consent. A mirror of
 * 64 legs and 64 TiB with the default region size stays below this limit.
 */
export const MAX_METADATA_MEMORY_BYTES = 256 * 2 ** 20;

/** Covers the region states, their copies during assembly, and the counts of pending writes. */
const BYTES_PER_REGION = 16;
/** Covers each leg's bitsets, and the copies of its out-of-sync bitmap during assembly. */
const BYTES_PER_REGION_AND_LEG = 1.5;
/** Covers the bitsets that track the sectors of the checksum area. */
const BYTES_PER_CHECKSUM_SECTOR = 0.5;

/** Returns an estimate of the memory, in bytes, that the bitmaps of a running mirror need. */
export function estimateMirrorMemory({ dataSectors, regionSectors, legs }: Superblock): number {
  const regions = Math.ceil(dataSectors / regionSectors);
  const regionBytes = regions * (BYTES_PER_REGION + legs.length * BYTES_PER_REGION_AND_LEG);
  const checksumBytes = (dataSectors / DATA_PER_CHECKSUM_SECTOR) * BYTES_PER_CHECKSUM_SECTOR;
  return Math.ceil(regionBytes + checksumBytes);
}
