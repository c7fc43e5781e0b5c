// The operations and flags of a bio, named after the kernel's REQ_OP_* and REQ_* constants.

import { ERRNO } from '../base/errno.ts';

/** The operations of a bio. The values match `enum req_op` in the kernel's blk_types.h. */
export const REQ_OP = {
  READ: 0,
  WRITE: 1,
  /** Makes all completed writes durable. A FLUSH has no data and no range. */
  FLUSH: 2,
  /** Declares that the contents of the range are no longer needed. Transfers no data. */
  DISCARD: 3,
  /** Makes the range read as zeros. Transfers no data. */
  WRITE_ZEROES: 9,
} as const;

export type ReqOp = (typeof REQ_OP)[keyof typeof REQ_OP];

/** Flags that modify an operation. They are combined with bitwise OR. */
export const REQ_FLAG = {
  NONE: 0,
  /**
   * Force unit access: a WRITE, WRITE_ZEROES or DISCARD completes only once its own range is
   * durable.
   */
  FUA: 1,
  /**
   * Flushes the device before the operation. The dm-io layer, which turns requests into bios, sends
   * a separate FLUSH bio instead, so devices never see the flag.
   */
  PREFLUSH: 2,
  /**
   * The submitting thread is blocked until this bio completes. A synchronous dm-io call sets this
   * flag.
   */
  SYNC: 4,
  /** For WRITE_ZEROES: keeps the range allocated instead of punching a hole. */
  NOUNMAP: 8,
  /**
   * Marks a READ or WRITE of a resync or scrub, whose latency does not matter. A device with a large
   * cache may read past that cache, and may delay the completion of a write until writeback has
   * started, so that the cache does not fill up and the next FLUSH is fast.
   */
  BACKGROUND: 16,
  /**
   * Marks a FUA write as metadata that data writes are waiting for. A device with a large cache
   * writes back only this range instead of the whole cache.
   */
  META: 32,
  /**
   * Declares that the sender can recover from a failed flush: if this bio fails, the sender treats
   * all its unflushed writes as lost.
   *
   * After a failed fdatasync, a file-backed device keeps failing every FLUSH and FUA write, because
   * a later success would hide the lost writes. Once a bio with this flag has received the error,
   * those operations can succeed again (sync-error-latch.ts).
   */
  CLEAR_ERROR: 64,
  /**
   * Asks a mirror to verify this READ against its checksums, even if it does not verify all reads.
   * Set the flag if the data will be stored again under a new checksum, because corruption on one
   * leg would otherwise become undetectable. A block that is corrupt on all legs fails the read with
   * BAD_CHECKSUM. Other devices ignore the flag.
   */
  VERIFY: 128,
  /**
   * A field of 7 bits, which `selectCopy` fills. A mirror serves such a READ from one leg and does not
   * verify it, so that a sender with checksums of its own can examine each copy. The read fails with
   * EIO if that leg has no current copy, and with NO_SUCH_LEG if there is no such leg. Other devices
   * ignore the field.
   */
  COPY: 0x7f00,
} as const;

/** Returns the flags for a READ from a mirror's leg at position `index`, from 0 to 63. */
export function selectCopy(index: number): number {
  return (index + 1) << 8;
}

/** Returns the argument of `selectCopy` that produced the flags, or -1 if any leg may serve the read. */
export function getSelectedCopy(flags: number): number {
  return ((flags & REQ_FLAG.COPY) >> 8) - 1;
}

const OP_NAMES: ReadonlyMap<number, string> = new Map(
  Object.entries(REQ_OP).map(([name, op]) => [op, name]),
);

/** Returns the name of an operation for logs and messages, such as `WRITE_ZEROES` for 9. */
export function opName(op: ReqOp): string {
  return OP_NAMES.get(op) ?? `op ${String(op)}`;
}

/** Returns true for operations that modify data, which a read-only device rejects. */
export function isWriteOp(op: ReqOp): boolean {
  return op === REQ_OP.WRITE || op === REQ_OP.WRITE_ZEROES || op === REQ_OP.DISCARD;
}

export function hasData(op: ReqOp): boolean {
  return op === REQ_OP.READ || op === REQ_OP.WRITE;
}

/**
 * Returns true if a device has declined an optional operation, and so has changed no data. For a READ, WRITE
 * or FLUSH, EOPNOTSUPP is a failure like any other. A detached NVMe namespace returns it (`nvme_error_status`).
 */
export function isDeclined(op: ReqOp, errno: number): boolean {
  return errno === ERRNO.EOPNOTSUPP && (op === REQ_OP.DISCARD || op === REQ_OP.WRITE_ZEROES);
}
