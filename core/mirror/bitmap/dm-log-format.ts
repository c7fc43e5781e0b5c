/**
 * The kernel's dirty log on a device of its own (dm-log.c, `disk`), format version 2, byte for byte:
 *
 *   0     magic 0x4d695272, LE32 ("rRiM" on the disk)
 *   4     version 2, LE32; 1 is read as 2
 *   8     number of regions, LE64; 2^64 - 1: "whatever there are", as LVM initialises a log
 *   16    not used, kept as found
 *   1024  a bit a region, LE: region r is mask 1 << (r & 7) of byte 1024 + (r >> 3); 1 is clean
 *
 * The bits are padded with zeros to 8 bytes, the whole to the log device's logical block. Nothing says
 * which leg is good: the kernel copies leg 0 over the others wherever a bit is 0.
 */
import { assert } from '../../base/assert.ts';
import { SECTOR_SIZE } from '../../base/units.ts';
import { RegionBitset } from './bitset.ts';

const MAGIC = 0x4d695272;
const VERSION = 2;
/** Magic, version, and for how many regions: nothing of what is clean. */
export const DISK_LOG_HEADER_BYTES = 16;
/** Where it says for how many. */
export const DISK_LOG_COUNT_OFFSET = 8;
/** Where the bits begin. */
export const DISK_LOG_BITS_OFFSET = 1024;
const BITS_OFFSET = DISK_LOG_BITS_OFFSET;
const REGIONS_PER_WORD = 64;

/** Where in the log the region's bit is. Not by a shift: there may be 2^31 regions and more. */
export function regionToByteOffset(region: number): number {
  return BITS_OFFSET + Math.floor(region / 8);
}

/** What the table line says after the region size. */
export type DiskLogSyncMode = 'sync' | 'nosync' | undefined;

export type DecodedDiskLog =
  | {
      readonly kind: 'read';
      /** Regions where the legs may differ. */
      readonly dirty: RegionBitset;
      /** False: no log was there, or the line says to forget it. */
      readonly isExisting: boolean;
      /** As many regions as its header says; 0 where no log was there. */
      readonly storedRegionCount: number;
    }
  | { readonly kind: 'refused'; readonly reason: string };

/** Bytes of the log of so many regions, on a device of such blocks. */
export function computeDiskLogBytes(regions: number, blockBytes: number): number {
  const bitBytes = (Math.ceil(regions / REGIONS_PER_WORD) * REGIONS_PER_WORD) / 8;
  return Math.ceil((BITS_OFFSET + bitBytes) / blockBytes) * blockBytes;
}

/**
 * What the log says of a mirror of `regions` regions. Regions it does not know are dirty, or with
 * `nosync` clean; `sync` and `nosync` forget what it knows, at every start.
 */
export function decodeDiskLog(
  bytes: Uint8Array,
  regions: number,
  sync: DiskLogSyncMode,
): DecodedDiskLog {
  assert(
    bytes.length >= computeDiskLogBytes(regions, SECTOR_SIZE),
    'the dirty log buffer is too small',
  );
  const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.byteLength);
  const hasMagic = view.getUint32(0, true) === MAGIC;
  const version = view.getUint32(4, true);
  if (hasMagic && version !== 1 && version !== VERSION) {
    return {
      kind: 'refused',
      reason: `unsupported dirty log version ${version} (supported: 1 and ${VERSION})`,
    };
  }
  const isExisting = hasMagic && sync === undefined;
  const validRegions = isExisting ? countValidRegions(view, regions) : 0;
  const dirty = new RegionBitset(regions);
  for (let region = 0; region < validRegions; region += 1) {
    const bit = ((bytes[regionToByteOffset(region)] ?? 0) >>> (region & 7)) & 1;
    if (bit === 0) dirty.setRange(region, region);
  }
  if (validRegions < regions && sync !== 'nosync') dirty.setRange(validRegions, regions - 1);
  return {
    kind: 'read',
    dirty,
    isExisting,
    storedRegionCount: hasMagic ? readRegionCount(view) : 0,
  };
}

/** Writes header and bits; bytes 16 to 1023 stay what they were. */
export function encodeDiskLog(bytes: Uint8Array, dirty: RegionBitset): void {
  const regions = dirty.total;
  assert(
    bytes.length >= computeDiskLogBytes(regions, SECTOR_SIZE),
    'the dirty log buffer is too small',
  );
  const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.byteLength);
  view.setUint32(0, MAGIC, true);
  view.setUint32(4, VERSION, true);
  view.setUint32(8, regions >>> 0, true);
  view.setUint32(12, Math.floor(regions / 2 ** 32), true);
  bytes.fill(0, BITS_OFFSET);
  for (let region = 0; region < regions; region += 1) {
    if (dirty.test(region)) continue;
    const offset = regionToByteOffset(region);
    bytes[offset] = (bytes[offset] ?? 0) | (1 << (region & 7));
  }
}

/** 2^64 - 1 and everything else above is all there are. */
function countValidRegions(view: DataView, regions: number): number {
  return Math.min(readRegionCount(view), regions);
}

function readRegionCount(view: DataView): number {
  return view.getUint32(12, true) * 2 ** 32 + view.getUint32(8, true);
}
