import { assert } from '../../base/assert.ts';
import type { BlockDevice } from '../../block/device.ts';

// Where things lie on a leg (format.md). All numbers are sectors of 512 bytes unless a name says bytes.
//
//   0             dataSectors      bitmapSector                    end - 32     end - 16     end
//   | data ...    | unused, sums   | map: states, lack bits     | copy B     | copy A     | 0..7 unused |
//
// `end` is the device's size rounded down to 4 KiB, so that the trailer is found from the end alone. A set file is the
// end of a leg whose rest is not there: both copies of a superblock.

/** Everything of the trailer begins and ends on this boundary: 4 KiB. */
export const UNIT_SECTORS = 8;
/** A sector of checksums is for so many of data: 128 blocks of 4 KiB. New legs leave room for them before the map. */
export const DATA_PER_CHECKSUM_SECTOR = 1024;
export const SUPERBLOCK_BYTES = 8192;
/** Both copies, and nothing else. */
export const STATE_FILE_BYTES = 2 * SUPERBLOCK_BYTES;
export const SUPERBLOCK_SECTORS = 16;
/** Slots of legs, and so sections of lack bits. */
export const MAX_SLOTS = 64;
/** In every sector of the map, before its payload: a state byte a region, or a lack bit a region. */
export const BITMAP_HEADER_BYTES = 16;
const BITMAP_PAYLOAD_BYTES = 496;
export const STATES_PER_SECTOR = BITMAP_PAYLOAD_BYTES;
export const OUT_OF_SYNC_BITS_PER_SECTOR = BITMAP_PAYLOAD_BYTES * 8;
/** More regions than this are not asked for: the region size grows instead. */
const MAX_DEFAULT_REGIONS = 2 ** 20;
/** No new set has more, whatever its log and region size: memory is taken by the region. */
export const MAX_BITMAP_REGIONS = 2 ** 26;
const MIN_DEFAULT_REGION_SECTORS = 1024; // 512 KiB
/** The trailer is written in units of 4 KiB, so a device with a longer block cannot hold it. */
export const MAX_LOGICAL_BLOCK_BYTES = 4096;

/** A leg, and how long it was when its metadata was laid at its end: it may have grown since. */
export interface MetadataLocation {
  readonly device: BlockDevice;
  readonly deviceSectors: number;
}

export function locateAtDeviceEnd(device: BlockDevice): MetadataLocation {
  return { device, deviceSectors: device.sectors };
}

/** It has room for both copies of a superblock, and blocks that they can be read and written in. */
export function canHoldSuperblocks({ device, deviceSectors }: MetadataLocation): boolean {
  const { logicalBlockSize } = device.limits;
  return logicalBlockSize <= MAX_LOGICAL_BLOCK_BYTES && locateSuperblocks(deviceSectors).b >= 0;
}

export interface SectorRange {
  readonly firstSector: number;
  readonly sectors: number;
}

/** How the map of so many regions is cut up. */
export interface BitmapLayout {
  readonly regions: number;
  /** Sectors of section 0: one state byte a region. */
  readonly stateSectors: number;
  /** Sectors of each section 1 + slot: one bit a region. */
  readonly outOfSyncSectors: number;
  /** Of all sections, in whole units. */
  readonly totalSectors: number;
}

export function computeBitmapLayout(regions: number): BitmapLayout {
  assert(Number.isInteger(regions) && regions >= 1, 'a bitmap needs at least one region');
  const stateSectors = Math.ceil(regions / STATES_PER_SECTOR);
  const outOfSyncSectors = Math.ceil(regions / OUT_OF_SYNC_BITS_PER_SECTOR);
  return {
    regions,
    stateSectors,
    outOfSyncSectors,
    totalSectors: roundUpToUnit(stateSectors + MAX_SLOTS * outOfSyncSectors),
  };
}

/** First sector of the lack bits of a slot, counted from the start of the map. */
export function locateOutOfSyncBitmap(layout: BitmapLayout, slot: number): number {
  assert(slot >= 0 && slot < MAX_SLOTS, 'slot outside 0..63');
  return layout.stateSectors + slot * layout.outOfSyncSectors;
}

/** Where copy A and copy B of the superblock begin, on a device of this size. */
export function locateSuperblocks(deviceSectors: number): {
  readonly a: number;
  readonly b: number;
} {
  const end = getTrailerEnd(deviceSectors);
  return { a: end - SUPERBLOCK_SECTORS, b: end - 2 * SUPERBLOCK_SECTORS };
}

/** Where the map of so many regions begins, on a device of this size. */
export function locateBitmap(deviceSectors: number, regions: number): number {
  return locateSuperblocks(deviceSectors).b - computeBitmapLayout(regions).totalSectors;
}

/** Map and superblocks, on a device of this size. */
export function locateTrailer(deviceSectors: number, regions: number): SectorRange {
  const firstSector = locateBitmap(deviceSectors, regions);
  return { firstSector, sectors: getTrailerEnd(deviceSectors) - firstSector };
}

/** Where a leg has the sums of its data: before the map. Null: it was made without room for them. */
export function locateChecksums(
  deviceSectors: number,
  { dataSectors, regionSectors }: { readonly dataSectors: number; readonly regionSectors: number },
): SectorRange | null {
  const sectors = roundUpToUnit(dataSectors / DATA_PER_CHECKSUM_SECTOR);
  const bitmapSector = locateBitmap(deviceSectors, Math.ceil(dataSectors / regionSectors));
  const firstSector = bitmapSector - sectors;
  return firstSector < dataSectors ? null : { firstSector, sectors };
}

/** True: a leg of this size holds so much data, and the metadata for it. */
export function canHoldMirror(
  deviceSectors: number,
  { dataSectors, regionSectors }: { readonly dataSectors: number; readonly regionSectors: number },
): boolean {
  return locateBitmap(deviceSectors, Math.ceil(dataSectors / regionSectors)) >= dataSectors;
}

/** Data a device of this size can hold as a new leg, in whole units of 4 KiB; 0: it is too small. */
export function computeDataSectors(deviceSectors: number, regionSectors: number): number {
  const end = getTrailerEnd(deviceSectors) - 2 * SUPERBLOCK_SECTORS;
  if (end <= 0) return 0;
  // The map as if the superblocks' neighbours were all data: never too short, at most a unit too long. So the sums.
  const availableSectors = end - computeBitmapLayout(Math.ceil(end / regionSectors)).totalSectors;
  return Math.max(0, availableSectors - roundUpToUnit(availableSectors / DATA_PER_CHECKSUM_SECTOR));
}

/** The smallest device that holds so much data as a leg. */
export function computeMinLegSectors(dataSectors: number, regionSectors: number): number {
  let sectors = roundUpToUnit(dataSectors) + 2 * SUPERBLOCK_SECTORS + UNIT_SECTORS;
  for (;;) {
    const missing = dataSectors - computeDataSectors(sectors, regionSectors);
    if (missing <= 0) return sectors;
    sectors += roundUpToUnit(missing);
  }
}

/** 512 KiB up to 512 GiB of data, then as much as keeps the map at 2^20 regions: 16 MiB at 16 TiB. */
export function chooseRegionSectors(dataSectors: number): number {
  let regionSectors = MIN_DEFAULT_REGION_SECTORS;
  while (dataSectors / regionSectors > MAX_DEFAULT_REGIONS) regionSectors *= 2;
  return regionSectors;
}

function getTrailerEnd(deviceSectors: number): number {
  return deviceSectors - (deviceSectors % UNIT_SECTORS);
}

function roundUpToUnit(sectors: number): number {
  return Math.ceil(sectors / UNIT_SECTORS) * UNIT_SECTORS;
}
