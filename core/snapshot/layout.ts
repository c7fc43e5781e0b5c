/*
 * The positions of the parts of a snapshot store (format.md). The whole layout follows from three
 * numbers, so a damaged or hostile header cannot describe parts that overlap.
 *
 *   | origin | header | header | slots ... | flags | era map | exception table | zero map |
 */

import type { SnapshotFailure } from '../base/snapshots.ts';
import { isPowerOfTwo, SECTOR_SIZE } from '../base/units.ts';

/** Metadata is read and written in blocks of 4 KiB, the largest supported logical block size. */
export const BLOCK_SECTORS = 8;
export const BLOCK_BYTES = BLOCK_SECTORS * SECTOR_SIZE;
/** The space for one copy of the header (192 KiB). */
export const HEADER_SECTORS = 384;
/** The bytes of a table sector that remain beside its checksum, owner and index. */
export const PAYLOAD_BYTES = 496;
export const ERAS_PER_SECTOR = PAYLOAD_BYTES / 4;
export const EXCEPTION_BYTES = 20;
export const EXCEPTIONS_PER_SECTOR = Math.floor(PAYLOAD_BYTES / EXCEPTION_BYTES);
/** A stored era above this value counts as damage, which keeps eras far from overflowing. */
export const MAX_ERA = 2 ** 30 - 1;

const MIN_CHUNK_BYTES = 4096;
const MAX_CHUNK_BYTES = 16 * 2 ** 20;
const DEFAULT_CHUNK_BYTES = 16 * 1024;
/** The default chunk size keeps the era map within 64 MiB of memory. */
export const DEFAULT_MAX_CHUNKS = 2 ** 24;
/** Bounds the memory that a header can make the layer allocate. */
const MAX_CHUNKS = 2 ** 26;

export interface Geometry {
  readonly chunkSectors: number;
  /** The largest origin that the layout has room for. Growth raises this before the real size. */
  readonly maxOriginSectors: number;
  /** The size of the lower device when the layout was made. */
  readonly endSector: number;
}

export interface Layout extends Geometry {
  readonly chunks: number;
  /** The first sector of slot 0, which is a multiple of the chunk size. */
  readonly slotsSector: number;
  /** Zero or negative if the store is too small. */
  readonly slots: number;
  /** The first sector of the tables. Their block 0 holds the flags, and the era map follows. */
  readonly tablesSector: number;
  readonly firstExceptionBlock: number;
  readonly firstZeroBlock: number;
  readonly tableBlocks: number;
}

export function roundUp(value: number, unit: number): number {
  return Math.ceil(value / unit) * unit;
}

/** Returns the first sector of header copy 0 or 1. "Copy 2" gives the end of the headers. */
export function getHeaderSector(originSectors: number, copy: number): number {
  return roundUp(originSectors, BLOCK_SECTORS) + copy * HEADER_SECTORS;
}

/** Places the parts of the store. `checkGeometry` tells whether the result is usable. */
export function computeLayout({ chunkSectors, maxOriginSectors, endSector }: Geometry): Layout {
  const chunks = Math.ceil(maxOriginSectors / chunkSectors);
  const slotsSector = roundUp(getHeaderSector(maxOriginSectors, 2), chunkSectors);
  // The table is sized as if the tables themselves took no space, which wastes a few entries.
  const maxSlots = Math.max(1, Math.floor((endSector - slotsSector) / chunkSectors));
  const mapBlocks = Math.ceil(chunks / (ERAS_PER_SECTOR * BLOCK_SECTORS));
  const firstExceptionBlock = 1 + mapBlocks;
  const firstZeroBlock =
    firstExceptionBlock + Math.ceil(maxSlots / (EXCEPTIONS_PER_SECTOR * BLOCK_SECTORS));
  const tableBlocks = firstZeroBlock + mapBlocks;
  const tablesSector = (Math.floor(endSector / BLOCK_SECTORS) - tableBlocks) * BLOCK_SECTORS;
  const slots = Math.floor((tablesSector - slotsSector) / chunkSectors);
  return {
    chunkSectors,
    maxOriginSectors,
    endSector,
    chunks,
    slotsSector,
    slots,
    tablesSector,
    firstExceptionBlock,
    firstZeroBlock,
    tableBlocks,
  };
}

/** Returns the smallest end, not below `geometry.endSector`, that gives the store `slots` slots. */
export function findEndSector(geometry: Geometry, slots: number): number {
  let endSector = geometry.endSector;
  for (;;) {
    const layout = computeLayout({ ...geometry, endSector });
    const missingSectors = layout.slotsSector + slots * layout.chunkSectors - layout.tablesSector;
    if (missingSectors <= 0) return endSector;
    endSector = endSector - (endSector % BLOCK_SECTORS) + missingSectors;
  }
}

/** Returns the reason why no store can have this chunk size, or null. */
export function checkChunkSize(chunkBytes: number): SnapshotFailure | null {
  if (isPowerOfTwo(chunkBytes) && chunkBytes >= MIN_CHUNK_BYTES && chunkBytes <= MAX_CHUNK_BYTES) {
    return null;
  }
  const rule = 'a power of two from 4 KiB to 16 MiB';
  return { code: 'invalid-argument', argument: 'chunk-size', rule };
}

/** Returns the reason why no store can have this geometry, or null if the geometry is valid. */
export function checkGeometry(geometry: Geometry): SnapshotFailure | null {
  const invalid = checkChunkSize(geometry.chunkSectors * SECTOR_SIZE);
  if (invalid !== null) return invalid;
  const { chunks, slots } = computeLayout(geometry);
  if (Math.max(chunks, slots) > MAX_CHUNKS) return { code: 'too-many-chunks', limit: MAX_CHUNKS };
  return slots < 1 ? { code: 'store-too-small', minSectors: findEndSector(geometry, 1) } : null;
}

/** Returns the reason why `SnapshotLayer.format` would refuse these sizes, or null. */
export function checkStoreSize(
  originSectors: number,
  lowerSectors: number,
  chunkBytes: number,
): SnapshotFailure | null {
  const chunkSectors = chunkBytes / SECTOR_SIZE;
  return checkGeometry({ chunkSectors, maxOriginSectors: originSectors, endSector: lowerSectors });
}

/** Returns 16 KiB, doubled until neither the origin nor the store has more than 2^24 chunks. */
export function chooseChunkBytes(originSectors: number, storeSectors: number): number {
  const bytes = Math.max(originSectors, storeSectors) * SECTOR_SIZE;
  let chunkBytes = DEFAULT_CHUNK_BYTES;
  while (bytes / chunkBytes > DEFAULT_MAX_CHUNKS && chunkBytes < MAX_CHUNK_BYTES) chunkBytes *= 2;
  return chunkBytes;
}
