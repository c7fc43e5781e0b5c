/**
 * Encodes and decodes the on-disk dirty log of the kernel's dm-mirror target (the `disk` log type
 * of dm-log.c, format version 2). The log is a write-intent bitmap on a separate device, with one
 * bit for each fixed-size region of the mirror. All integers are little-endian.
 *
 *     offset  contents
 *     0       magic number 0x4d695272 (32 bits, "rRiM" on disk)
 *     4       version 2 (32 bits); version 1 is read in the same way
 *     8       number of regions (64 bits); LVM initializes a log with 2^64 - 1, meaning all regions
 *     16      unused, and preserved as found
 *     1024    bitmap: region r is bit (r & 7) of byte 1024 + (r >> 3), and a SET bit means CLEAN
 *
 * The bitmap is padded with zeros to a multiple of 8 bytes, and the whole log to the logical block
 * size of its device. The log does not say which leg (copy) of the mirror is current: the kernel
 * copies leg 0 to the other legs wherever a bit is 0.
 */
import { assert } from '../../base/assert.ts';
import { SECTOR_SIZE } from '../../base/units.ts';
import { RegionBitset } from './bitset.ts';

const MAGIC = 0x4d695272;
const VERSION = 2;
/** The size of the header, which holds the magic number, the version and the number of regions. */
export const DISK_LOG_HEADER_BYTES = 16;
/** The byte offset of the number of regions. */
export const DISK_LOG_COUNT_OFFSET = 8;
/** The byte offset of the bitmap. */
export const DISK_LOG_BITS_OFFSET = 1024;
const BITS_OFFSET = DISK_LOG_BITS_OFFSET;
const REGIONS_PER_WORD = 64;

/**
 * Returns the offset in the log of the byte that holds a region's bit. This divides instead of
 * shifting, because a JavaScript shift overflows for region numbers of 2^31 and above.
 */
export function regionToByteOffset(region: number): number {
  return BITS_OFFSET + Math.floor(region / 8);
}

/**
 * The optional argument that follows the region size in a dm-mirror table line. `sync` forces a
 * resync of all regions, and `nosync` declares the legs identical.
 */
export type DiskLogSyncMode = 'sync' | 'nosync' | undefined;

export type DecodedDiskLog =
  | {
      readonly kind: 'read';
      /** The regions in which the legs may differ. */
      readonly dirty: RegionBitset;
      /**
       * True if the stored bits were used. False if the device had no log, or if `sync` or `nosync`
       * overrides the log.
       */
      readonly isExisting: boolean;
      /** The number of regions according to the header, or 0 if the device had no log. */
      readonly storedRegionCount: number;
    }
  | { readonly kind: 'refused'; readonly reason: string };

/**
 * Returns the size in bytes of a log for `regions` regions, rounded up to the logical block size
 * `blockBytes`.
 */
export function computeDiskLogBytes(regions: number, blockBytes: number): number {
  const bitBytes = (Math.ceil(regions / REGIONS_PER_WORD) * REGIONS_PER_WORD) / 8;
  return Math.ceil((BITS_OFFSET + bitBytes) / blockBytes) * blockBytes;
}

/**
 * Decodes the log for a mirror with `regions` regions, or refuses a log with an unknown version.
 *
 * As in the kernel, a `DiskLogSyncMode` overrides the stored bits: 'sync' makes all regions dirty,
 * and 'nosync' makes all regions clean. If the mode is undefined, the regions that the log does not
 * cover are dirty. If the magic number is missing, the log covers no region.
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

/**
 * Writes the header and the bitmap into `bytes`, leaving bytes 16 to 1023 unchanged. Regions in
 * `dirty` get a 0 bit and all other regions a 1 bit. The rest of the buffer after the bitmap is
 * zeroed.
 */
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

/**
 * Returns how many of the mirror's regions the log covers. Any larger stored count, such as LVM's
 * 2^64 - 1, covers all of them.
 */
function countValidRegions(view: DataView, regions: number): number {
  return Math.min(readRegionCount(view), regions);
}

function readRegionCount(view: DataView): number {
  return view.getUint32(12, true) * 2 ** 32 + view.getUint32(8, true);
}
