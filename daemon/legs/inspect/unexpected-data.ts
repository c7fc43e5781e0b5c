// Compares the data of a stopped leg with what the leg's own metadata says about it. Performs no I/O.
import { computeBlockChecksum } from '../../../core/base/nh.ts';
import { sectorsFloor } from '../../../core/base/units.ts';
import {
  CHECKSUM,
  CHECKSUM_BLOCK_BYTES,
  CHECKSUM_BLOCK_SECTORS,
} from '../../../core/mirror/checksums/block-checksum.ts';
import { REGION_STATE } from '../../../core/mirror/format/bitmap-format.ts';
import type { Superblock } from '../../../core/mirror/format/superblock.ts';

/** The "head" of a leg holds the partition table, and the superblock of the first filesystem. */
export const HEAD_SECTORS = sectorsFloor(2 * 2 ** 20);

/**
 * - `unexpected`: a block differs from its checksum, and no crash explains that.
 * - `unverified`: a block has no checksum, is listed as bad, or differs in a dirty region.
 * - `verified`: every block matches.
 */
export type DataMatch = 'unexpected' | 'unverified' | 'verified';

/**
 * Compares the blocks in `data` with their checksums.
 * @param superblock the leg's own superblock, which must declare checksums
 * @param states the region states in the leg's own bitmap
 * @param data the data from the 4 KiB block `firstBlock` on, with zeros in place of unzeroed space
 * @param checksums the stored checksums from that block on
 */
export function matchChecksums(
  superblock: Superblock,
  states: Uint8Array,
  firstBlock: number,
  data: Uint8Array,
  checksums: Buffer,
): DataMatch {
  const { regionSectors, zeroed, badBlocks = [] } = superblock;
  const blocks = Math.floor(data.length / CHECKSUM_BLOCK_BYTES);
  let isVerified = data.length === blocks * CHECKSUM_BLOCK_BYTES;
  for (let i = 0; i < blocks; i += 1) {
    const sector = (firstBlock + i) * CHECKSUM_BLOCK_SECTORS;
    const state = states[Math.floor(sector / regionSectors)];
    const stored = checksums.readInt32LE(4 * i);
    const isBlank = zeroed && state === REGION_STATE.NEVER_WRITTEN;
    const expected = isBlank ? CHECKSUM.ZEROS : stored;
    if (computeBlockChecksum(data, i * CHECKSUM_BLOCK_BYTES, firstBlock + i) === expected) continue;
    const isBad = badBlocks.some(
      ({ firstSector, sectors }) => firstSector <= sector && sector < firstSector + sectors,
    );
    const hasChecksum = expected !== CHECKSUM.UNKNOWN && expected !== CHECKSUM.CONFLICT;
    if (hasChecksum && state !== REGION_STATE.DIRTY && !isBad) return 'unexpected';
    isVerified = false;
  }
  return isVerified ? 'verified' : 'unverified';
}
