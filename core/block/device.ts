// The interface that every block device implements, and the validation that all devices share.

import { ERRNO } from '../base/errno.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import type { Bio } from './bio.ts';
import type { QueueLimits } from './limits.ts';
import type { Loop } from './loop.ts';
import { isWriteOp, REQ_OP } from './op.ts';
import type { ExtentSource } from './extent.ts';

/**
 * A device that accepts bios, such as a file, an NBD export, a mirror or a simulated disk.
 * Every implementation must pass the test suite in test/unit/conformance/block-device.ts.
 */
export interface BlockDevice extends ExtentSource {
  /** The name shown to the user: a path, a URI or a device name. */
  readonly name: string;
  /** The capacity in 512-byte sectors. */
  readonly sectors: number;
  /** For a view that omits the start of a larger device (offset-device.ts), the omitted sectors. */
  readonly offsetSectors?: number | undefined;
  readonly limits: QueueLimits;
  readonly loop: Loop;

  /**
   * Starts the bio. This method must not block, and throws only if an assertion fails.
   *
   * The device completes the bio exactly once, by setting `bio.error` to 0 or an errno and calling
   * `loop.defer(bio)`. Completion never happens inside this call. Until then, the bio and its
   * memory belong to the device.
   *
   * - Bios in flight may execute in any order.
   * - A completed WRITE is visible to every later READ. The WRITE is durable once a FLUSH that was
   *   submitted after the WRITE completed has succeeded, or immediately if the WRITE has FUA.
   * - A failed WRITE may have changed any part of its range, and a failed READ may have changed any
   *   part of its memory.
   * - ENOSPC means that this write found no free space and that no earlier write was lost, unless
   *   `limits.flushMayReturnEnospc` is true. Other devices report a failed sync with `toSyncError`.
   * - A bio that `bioError` rejects completes with that errno and has no effect.
   * - Any other bio of zero sectors, except a FLUSH, succeeds and has no effect.
   */
  submit(bio: Bio): void;

  /**
   * Returns a counter that increases as the underlying disk writes back the page cache, or verifies
   * discards. A caller uses it to distinguish a slow FLUSH or DISCARD from a hung one. If the method is
   * absent or the value never changes, progress is unknown.
   */
  progress?(): number;

  /** Accepts I/O up to `sectors` from now on. Absent if the device follows its size by itself. */
  extendTo?(sectors: number): void;

  readonly remote?: RemoteControl | undefined;
}

/**
 * Timeout controls for a device on another host. By default, such a device fails any request that
 * gets no reply within the timeout.
 */
export interface RemoteControl {
  /** True if the server is reached through a Unix socket, so that no data crosses the network. */
  readonly isOnThisHost?: boolean;
  /**
   * If true, a request keeps waiting after the timeout, even across a reconnect, and fails only
   * after four times the timeout. This lets the caller decide when to give up on the device.
   */
  isTimeoutDeferred: boolean;
  /**
   * Set by a caller that defers the timeout. While the function returns true, requests wait for the
   * server without any limit.
   */
  mustWait?: () => boolean;
  /** Set by the same caller. The function returns true while no other device can serve the requests. */
  isLastLeg?: () => boolean;
  /** True while the device completes every bio with an error. */
  readonly isFailed: boolean;
  /**
   * The server's errno if the latest failure of the device was an error reply to a FLUSH that no bio had asked
   * for, or 0. The device drops its connections then, so its bios fail only with DISCONNECTED.
   */
  readonly flushErrno?: number;
  /** Makes all requests in flight fail promptly. */
  abort(reason: string): void;
}

/**
 * Validates a bio against the device, without changing the bio. Returns 0 if the device can accept
 * the bio, which is always the case for a FLUSH. Otherwise returns the errno that every device must
 * report, checked in this order: EROFS for a write to a read-only device, EIO for I/O beyond the
 * end, EINVAL for I/O that is not aligned to the logical block size, and EOPNOTSUPP for an
 * unsupported operation. The maximum sizes in `device.limits` are not checked.
 */
export function bioError(device: BlockDevice, bio: Bio): number {
  const limits = device.limits;
  if (bio.op === REQ_OP.FLUSH) return 0;
  if (isWriteOp(bio.op) && limits.readOnly) return ERRNO.EROFS;
  if (bio.sector + bio.sectors > device.sectors) return ERRNO.EIO;
  const blockSectors = limits.logicalBlockSize / SECTOR_SIZE;
  if (bio.sector % blockSectors !== 0 || bio.sectors % blockSectors !== 0) return ERRNO.EINVAL;
  if (bio.op === REQ_OP.DISCARD && limits.maxDiscardSectors === 0) return ERRNO.EOPNOTSUPP;
  if (bio.op === REQ_OP.WRITE_ZEROES && limits.maxWriteZeroesSectors === 0) {
    return ERRNO.EOPNOTSUPP;
  }
  return 0;
}
