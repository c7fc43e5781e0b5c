/*
 * The block size and the special values of the data checksums of a RAID 1 mirror. Each block of
 * data has a 32-bit checksum, which ../format.md specifies and core/base/nh.ts computes. In memory,
 * a checksum is a signed integer, and every 32-bit value can occur, including -1.
 */

import { NH_BYTES, computeBlockChecksum } from '../../base/nh.ts';
import { sectorsFloor } from '../../base/units.ts';
import type { BioVec } from '../../block/bio.ts';

export const CHECKSUM_BLOCK_BYTES = NH_BYTES;
export const CHECKSUM_BLOCK_SECTORS = sectorsFloor(CHECKSUM_BLOCK_BYTES);

/** Special checksum values. The hash of a block that is not all zeros never produces the first two. */
export const CHECKSUM = {
  /** The checksum is not known, so the block cannot be verified. */
  UNKNOWN: 0,
  /**
   * The block is all zeros. This value does not depend on the block number, so zeroing a range
   * needs no hashing.
   */
  ZEROS: 1,
  /**
   * The legs hold conflicting versions of the block (cross-check.ts). One block in 2^32 has this hash, so
   * the value marks a conflict only for data that does not match it.
   */
  CONFLICT: 3,
} as const;

export const CHECKSUMS_NOT_LOADED = -1;

/** Compares two equally long lists of checksums. */
export function areEqual(a: Int32Array, b: Int32Array): boolean {
  for (let i = 0; i < a.length; i += 1) if (a[i] !== b[i]) return false;
  return true;
}

/*
 * Computes the checksum of each 4 KiB block in the payload of a block request. The payload is a
 * scatter-gather list of `BioVec` segments, and is hashed in place wherever a block lies within one
 * segment.
 */

const NO_VECS: readonly BioVec[] = [];

/**
 * A forward-only cursor over a payload. The object is reused, so that requests need no allocation.
 */
export class PayloadChecksummer {
  private vecs = NO_VECS;
  private vecIndex = 0;
  /** The offset of `vecs[vecIndex]` within the payload, in bytes. */
  private vecStartOffset = 0;
  private readonly scratch = new Uint8Array(CHECKSUM_BLOCK_BYTES);

  begin(vecs: readonly BioVec[]): void {
    this.vecs = vecs;
    this.vecIndex = 0;
    this.vecStartOffset = 0;
  }

  /**
   * Returns the checksum of the block that starts at `byteOffset` in the payload. `block` is the
   * block's number on the device, which is an input of the checksum. Successive calls must use
   * increasing offsets.
   */
  computeAt(byteOffset: number, block: number): number {
    while (byteOffset - this.vecStartOffset >= this.vecs[this.vecIndex]!.length) this.nextVec();
    const vec = this.vecs[this.vecIndex]!;
    const offsetInVec = byteOffset - this.vecStartOffset;
    if (offsetInVec + CHECKSUM_BLOCK_BYTES <= vec.length)
      return computeBlockChecksum(vec.page, vec.offset + offsetInVec, block);
    this.gatherBlock(offsetInVec);
    return computeBlockChecksum(this.scratch, 0, block);
  }

  private nextVec(): void {
    this.vecStartOffset += this.vecs[this.vecIndex]!.length;
    this.vecIndex += 1;
  }

  /**
   * Copies a block that spans several segments into `scratch`. This is rare, because a client's
   * payload is normally contiguous.
   */
  private gatherBlock(offsetInVec: number): void {
    let offset = offsetInVec;
    for (let copied = 0; copied < CHECKSUM_BLOCK_BYTES;) {
      const vec = this.vecs[this.vecIndex]!;
      const length = Math.min(vec.length - offset, CHECKSUM_BLOCK_BYTES - copied);
      const start = vec.offset + offset;
      // eslint-disable-next-line no-restricted-syntax -- a loop over bytes takes ten times as long
      this.scratch.set(vec.page.subarray(start, start + length), copied);
      copied += length;
      offset = 0;
      if (copied < CHECKSUM_BLOCK_BYTES) this.nextVec();
    }
  }
}
