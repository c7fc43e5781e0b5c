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
import { RegionBits } from './bitset.ts';

const MAGIC = 0x4d695272;
const VERSION = 2;
/** Magic, version, and for how many regions: nothing of what is clean. */
export const DISK_LOG_HEADER_BYTES = 16;
/** Where it says for how many. */
export const DISK_LOG_COUNT_AT = 8;
/** Where the bits begin. */
export const DISK_LOG_BITS_AT = 1024;
const BITS_AT = DISK_LOG_BITS_AT;
const WORD_REGIONS = 64;

/** Where in the log the region's bit is. Not by a shift: there may be 2^31 regions and more. */
export function byteOfRegion(region: number): number {
  return BITS_AT + Math.floor(region / 8);
}

/** What the table line says after the region size. */
export type LogSync = 'sync' | 'nosync' | undefined;

export type DiskLogFound =
  | {
      readonly kind: 'read';
      /** Regions where the legs may differ. */
      readonly dirty: RegionBits;
      /** False: no log was there, or the line says to forget it. */
      readonly wasThere: boolean;
      /** As many regions as its header says; 0 where no log was there. */
      readonly stored: number;
    }
  | { readonly kind: 'refused'; readonly reason: string };

/** Bytes of the log of so many regions, on a device of such blocks. */
export function diskLogBytes(regions: number, blockBytes: number): number {
  const bitBytes = (Math.ceil(regions / WORD_REGIONS) * WORD_REGIONS) / 8;
  return Math.ceil((BITS_AT + bitBytes) / blockBytes) * blockBytes;
}

/**
 * What the log says of a mirror of `regions` regions. Regions it does not know are dirty, or with
 * `nosync` clean; `sync` and `nosync` forget what it knows, at every start.
 */
export function readDiskLog(bytes: Uint8Array, regions: number, sync: LogSync): DiskLogFound {
  assert(bytes.length >= diskLogBytes(regions, SECTOR_SIZE), 'the dirty log buffer is too small');
  const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.byteLength);
  const hasMagic = view.getUint32(0, true) === MAGIC;
  const version = view.getUint32(4, true);
  if (hasMagic && version !== 1 && version !== VERSION) {
    return {
      kind: 'refused',
      reason: `unsupported dirty log version ${version} (supported: 1 and ${VERSION})`,
    };
  }
  const wasThere = hasMagic && sync === undefined;
  const known = wasThere ? knownRegions(view, regions) : 0;
  const dirty = new RegionBits(regions);
  for (let region = 0; region < known; region += 1) {
    const bit = ((bytes[byteOfRegion(region)] ?? 0) >>> (region & 7)) & 1;
    if (bit === 0) dirty.setRange(region, region);
  }
  if (known < regions && sync !== 'nosync') dirty.setRange(known, regions - 1);
  return { kind: 'read', dirty, wasThere, stored: hasMagic ? storedRegions(view) : 0 };
}

/** Writes header and bits; bytes 16 to 1023 stay what they were. */
export function writeDiskLog(bytes: Uint8Array, dirty: RegionBits): void {
  const regions = dirty.total;
  assert(bytes.length >= diskLogBytes(regions, SECTOR_SIZE), 'the dirty log buffer is too small');
  const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.byteLength);
  view.setUint32(0, MAGIC, true);
  view.setUint32(4, VERSION, true);
  view.setUint32(8, regions >>> 0, true);
  view.setUint32(12, Math.floor(regions / 2 ** 32), true);
  bytes.fill(0, BITS_AT);
  for (let region = 0; region < regions; region += 1) {
    if (dirty.test(region)) continue;
    const at = byteOfRegion(region);
    bytes[at] = (bytes[at] ?? 0) | (1 << (region & 7));
  }
}

/** 2^64 - 1 and everything else above is all there are. */
function knownRegions(view: DataView, regions: number): number {
  return Math.min(storedRegions(view), regions);
}

function storedRegions(view: DataView): number {
  return view.getUint32(12, true) * 2 ** 32 + view.getUint32(8, true);
}
