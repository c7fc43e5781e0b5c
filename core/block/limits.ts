/*
 * The size limits and capabilities of a block device, and how they combine when devices are
 * stacked.
 */

import { ERRNO } from '../base/errno.ts';
import { MAX_SECTORS, SECTOR_SIZE } from '../base/units.ts';

/**
 * The constraints on a single bio. This is the relevant subset of the kernel's `struct
 * queue_limits`.
 */
export interface QueueLimits {
  /**
   * The block size in bytes, a power of two from 512 to 65536. The start and length of every bio
   * must be aligned to this size.
   */
  readonly logicalBlockSize: number;
  /** The largest READ or WRITE, in sectors. This must be a whole number of logical blocks. */
  readonly maxSectors: number;
  readonly maxSegments: number;
  /** The largest DISCARD, in sectors, or 0 if DISCARD is not supported. */
  readonly maxDiscardSectors: number;
  /**
   * The largest WRITE_ZEROES, in sectors. If this is 0, the operation is not supported and the
   * caller must write zeros itself.
   */
  readonly maxWriteZeroesSectors: number;
  /** True if WRITE_ZEROES may take as long as an ordinary write of zeros. */
  readonly slowZeroes?: boolean;
  /** True for a local block device, whose space no other file can take. */
  readonly isDisk?: boolean;
  /** True if discarded sectors are guaranteed to read as zeros. */
  readonly discardZeroes: boolean;
  readonly readOnly: boolean;
  /**
   * True if a FLUSH or a FUA write can fail with ENOSPC while writing back cached data, so that
   * ENOSPC may indicate the loss of earlier writes. Otherwise ENOSPC affects only the write that
   * reports it, and a failed writeback is reported as EIO.
   */
  readonly flushMayReturnEnospc?: boolean;
}

/**
 * The limits of a device with no special constraints, such as a file, a memory device or the `zero`
 * target.
 */
export const DEFAULT_LIMITS: QueueLimits = {
  logicalBlockSize: SECTOR_SIZE,
  maxSectors: 65536,
  maxSegments: 256,
  maxDiscardSectors: MAX_SECTORS,
  maxWriteZeroesSectors: MAX_SECTORS,
  discardZeroes: true,
  readOnly: false,
};

/**
 * Returns the limits of a device that may pass a bio to any of the given lower devices.
 *
 * - The logical block size is the largest of the lower devices.
 * - DISCARD, WRITE_ZEROES and `discardZeroes` are available only if every lower device has them.
 * - `readOnly`, `slowZeroes` and `flushMayReturnEnospc` are true if they are true for any lower
 *   device.
 * - Maximum sizes come from DEFAULT_LIMITS, because dm-io splits requests to fit each lower device.
 */
export function stackLimits(lowerLimits: readonly QueueLimits[]): QueueLimits {
  let stacked = DEFAULT_LIMITS;
  for (const limits of lowerLimits) {
    stacked = {
      ...stacked,
      logicalBlockSize: Math.max(stacked.logicalBlockSize, limits.logicalBlockSize),
      maxDiscardSectors: limits.maxDiscardSectors === 0 ? 0 : stacked.maxDiscardSectors,
      maxWriteZeroesSectors: limits.maxWriteZeroesSectors === 0 ? 0 : stacked.maxWriteZeroesSectors,
      slowZeroes: stacked.slowZeroes === true || limits.slowZeroes === true,
      discardZeroes: stacked.discardZeroes && limits.discardZeroes,
      readOnly: stacked.readOnly || limits.readOnly,
      flushMayReturnEnospc:
        stacked.flushMayReturnEnospc === true || limits.flushMayReturnEnospc === true,
    };
  }
  return stacked;
}

/**
 * Returns true if `errno` is an ENOSPC that affects only the failed write, and not any earlier
 * writes. That is every ENOSPC, unless `limits` is given and has `flushMayReturnEnospc` set.
 */
export function isEnospcWithoutLoss(limits: QueueLimits | undefined, errno: number): boolean {
  return errno === ERRNO.ENOSPC && limits?.flushMayReturnEnospc !== true;
}
