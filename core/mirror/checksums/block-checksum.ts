import { NH_BYTES } from '../../base/nh.ts';
import { sectorsFloor } from '../../base/units.ts';

/** What a sum is for: 4 KiB of data that begin on such a boundary. */
export const CHECKSUM_BLOCK_BYTES = NH_BYTES;
export const CHECKSUM_BLOCK_SECTORS = sectorsFloor(CHECKSUM_BLOCK_BYTES);

export const CHECKSUM = {
  /** Nobody knows it: it proves nothing, and neither does any block against it. */
  UNKNOWN: 0,
  /** All zeros, whatever the block's number: so an area of holes needs no sums computed. */
  ZEROS: 1,
} as const;

/** Of `Checksums.wrongIn`: the sums have to be loaded first. */
export const CHECKSUMS_NOT_LOADED = -1;
