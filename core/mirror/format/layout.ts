/*
 * Computes where data and metadata are located on a leg, which is one copy of a RAID 1 mirror
 * (../format.md). All sizes and positions are in 512-byte sectors unless the name says bytes.
 *
 *     0      dataSectors capacity                        end - 32       end - 16       end
 *     | data | unused | checksums | unused | bitmap area | superblock B | superblock A | 0..7 unused |
 *
 * `end` is the device size rounded down to a unit (4 KiB), so the superblocks can be found from the
 * device size alone. The bitmap area and the two superblock copies together are the trailer.
 *
 * On a disk, a label precedes all this (label.ts). The mirror sees such a disk through a view that starts
 * behind the label, and the positions and device sizes in this file refer to that view. A *recorded* size, in
 * a superblock, a label or a device record, is always that of the whole disk.
 *
 * The bitmap area holds one state byte per region (the write-intent bitmap), followed by one
 * out-of-sync bitmap per slot.
 *
 * The daemon keeps a copy of the superblock in a mirror state file, apart from the legs. That file has
 * the same two superblock copies but no data.
 */

import { assert } from '../../base/assert.ts';
import type { BlockDevice } from '../../block/device.ts';
import { getOffsetSectors } from '../../block/offset-device.ts';

/** The alignment of every part of the trailer: 4 KiB. */
export const UNIT_SECTORS = 8;
/** The size of a label, and thus the sector at which the data of a labeled disk starts: 1 MiB. */
export const LABEL_SECTORS = 2048;
/** The data sectors that one sector of checksums covers: 128 blocks of 4 KiB, with 4 bytes each. */
export const DATA_PER_CHECKSUM_SECTOR = 1024;
export const SUPERBLOCK_BYTES = 8192;
/** The size of a mirror state file, which holds the two superblock copies. */
export const STATE_FILE_BYTES = 2 * SUPERBLOCK_BYTES;
export const SUPERBLOCK_SECTORS = 16;
/** The maximum number of legs, and thus the number of out-of-sync bitmaps. */
export const MAX_SLOTS = 64;
export const BITMAP_HEADER_BYTES = 16;
const BITMAP_PAYLOAD_BYTES = 496;
export const STATES_PER_SECTOR = BITMAP_PAYLOAD_BYTES;
export const OUT_OF_SYNC_BITS_PER_SECTOR = BITMAP_PAYLOAD_BYTES * 8;
/** The default region size is chosen so that a mirror has at most this many regions. */
const MAX_DEFAULT_REGIONS = 2 ** 20;
/**
 * The maximum number of regions in any new mirror, wherever its bitmap is kept, because memory use
 * grows with the region count.
 */
export const MAX_BITMAP_REGIONS = 2 ** 26;
const MIN_DEFAULT_REGION_SECTORS = 1024; // 512 KiB
/**
 * The trailer is written in units of 4 KiB, so a device with a larger logical block cannot hold
 * one.
 */
export const MAX_LOGICAL_BLOCK_BYTES = 4096;

/**
 * A leg's device, and the size of the device when the metadata was placed at its end. The device
 * may have grown since.
 */
export interface MetadataLocation {
  readonly device: BlockDevice;
  readonly deviceSectors: number;
}

export function locateAtDeviceEnd(device: BlockDevice): MetadataLocation {
  return { device, deviceSectors: device.sectors };
}

/** Returns the location that a recorded size stands for. `device` can be any view of the disk. */
export function locateAtRecordedEnd(device: BlockDevice, diskSectors: number): MetadataLocation {
  return { device, deviceSectors: diskSectors - getOffsetSectors(device) };
}

/** Returns the size from which the layout of a leg is computed: the recorded size without the label. */
export function getLayoutSectors(recorded: {
  readonly deviceSectors: number;
  readonly dataOffsetSectors?: number | undefined;
}): number {
  return recorded.deviceSectors - (recorded.dataOffsetSectors ?? 0);
}

export function canHoldSuperblocks({ device, deviceSectors }: MetadataLocation): boolean {
  const { logicalBlockSize } = device.limits;
  return logicalBlockSize <= MAX_LOGICAL_BLOCK_BYTES && locateSuperblocks(deviceSectors).b >= 0;
}

export interface SectorRange {
  readonly firstSector: number;
  readonly sectors: number;
}

export interface BitmapLayout {
  readonly regions: number;
  /** The sectors that hold the region states, with one byte per region. */
  readonly stateSectors: number;
  /** The sectors of one slot's out-of-sync bitmap, with one bit per region. */
  readonly outOfSyncSectors: number;
  /** The sectors of the states and all 64 out-of-sync bitmaps, rounded up to whole units. */
  readonly totalSectors: number;
}

/** Returns the layout of the bitmap area for `regions` regions, which must be at least 1. */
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

/**
 * Returns the first sector of a slot's out-of-sync bitmap, relative to the start of the bitmap
 * area.
 */
export function locateOutOfSyncBitmap(layout: BitmapLayout, slot: number): number {
  assert(slot >= 0 && slot < MAX_SLOTS, 'slot outside 0..63');
  return layout.stateSectors + slot * layout.outOfSyncSectors;
}

/**
 * Returns the first sectors of superblock copies A and B. `b` is negative if the device is too
 * small.
 */
export function locateSuperblocks(deviceSectors: number): {
  readonly a: number;
  readonly b: number;
} {
  const end = getTrailerEnd(deviceSectors);
  return { a: end - SUPERBLOCK_SECTORS, b: end - 2 * SUPERBLOCK_SECTORS };
}

export function locateBitmap(deviceSectors: number, regions: number): number {
  return locateSuperblocks(deviceSectors).b - computeBitmapLayout(regions).totalSectors;
}

/** Returns the range that the bitmap area and both superblock copies occupy. */
export function locateTrailer(deviceSectors: number, regions: number): SectorRange {
  const firstSector = locateBitmap(deviceSectors, regions);
  return { firstSector, sectors: getTrailerEnd(deviceSectors) - firstSector };
}

/**
 * Returns the range of the data checksums, or null if the leg has no space for them. They start at
 * the leg's capacity, so that they stay in place when the mirror grows within that capacity.
 */
export function locateChecksums(
  deviceSectors: number,
  { dataSectors, regionSectors }: { readonly dataSectors: number; readonly regionSectors: number },
): SectorRange | null {
  const firstSector = computeDataSectors(deviceSectors, regionSectors);
  const sectors = roundUpToUnit(dataSectors / DATA_PER_CHECKSUM_SECTOR);
  return firstSector < dataSectors ? null : { firstSector, sectors };
}

/**
 * Returns true if a leg of this size can hold the data and the trailer. Space for checksums is not
 * required.
 */
export function canHoldMirror(
  deviceSectors: number,
  { dataSectors, regionSectors }: { readonly dataSectors: number; readonly regionSectors: number },
): boolean {
  return locateBitmap(deviceSectors, Math.ceil(dataSectors / regionSectors)) >= dataSectors;
}

/**
 * Returns the data size that a new leg of this size can hold, in whole units and with space
 * reserved for checksums. Returns 0 if the device is too small.
 */
export function computeDataSectors(deviceSectors: number, regionSectors: number): number {
  const end = getTrailerEnd(deviceSectors) - 2 * SUPERBLOCK_SECTORS;
  if (end <= 0) return 0;
  // Size the bitmap as if everything before the superblocks were data, and the checksums as if
  // everything before the bitmap were data. Both estimates can be slightly too large, but never too
  // small.
  const availableSectors = end - computeBitmapLayout(Math.ceil(end / regionSectors)).totalSectors;
  return Math.max(0, availableSectors - roundUpToUnit(availableSectors / DATA_PER_CHECKSUM_SECTOR));
}

export interface GrownLeg {
  /** The device size when the metadata was placed at the end of the device. */
  readonly recordedSectors: number;
  readonly sectors: number;
}

interface MirrorGeometry {
  readonly sectors: number;
  readonly regionSectors: number;
}

/**
 * Returns the device size from which the leg's metadata is located after a growth of `mirror`. The
 * metadata stays at the recorded size if the new trailer would overlap the old one, because the old
 * trailer must stay valid until the new one is complete.
 */
export function chooseMetadataEnd(
  { recordedSectors, sectors }: GrownLeg,
  mirror: MirrorGeometry,
): number {
  const { regionSectors } = mirror;
  const { firstSector } = locateTrailer(sectors, Math.ceil(mirror.sectors / regionSectors));
  const gainsSpace =
    computeDataSectors(sectors, regionSectors) > computeDataSectors(recordedSectors, regionSectors);
  return gainsSpace && firstSector >= getTrailerEnd(recordedSectors) ? sectors : recordedSectors;
}

/** Returns the size to which `mirror` can grow on the leg, which is never below its current size. */
export function computeGrownCapacity(leg: GrownLeg, mirror: MirrorGeometry): number {
  const capacity = computeDataSectors(chooseMetadataEnd(leg, mirror), mirror.regionSectors);
  return Math.max(mirror.sectors, Math.min(capacity, MAX_BITMAP_REGIONS * mirror.regionSectors));
}

/** Returns the smallest device size for which `computeDataSectors` is at least `dataSectors`. */
export function computeMinLegSectors(dataSectors: number, regionSectors: number): number {
  let sectors = roundUpToUnit(dataSectors) + 2 * SUPERBLOCK_SECTORS + UNIT_SECTORS;
  for (;;) {
    const missing = dataSectors - computeDataSectors(sectors, regionSectors);
    if (missing <= 0) return sectors;
    sectors += roundUpToUnit(missing);
  }
}

/**
 * Returns the default region size: 512 KiB for up to 512 GiB of data, and above that the smallest
 * power of two that gives at most 2^20 regions (16 MiB for 16 TiB).
 */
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
