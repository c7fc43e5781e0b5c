/*
 * Error numbers for the I/O path, which reports errors as positive numbers instead of throwing
 * exceptions.
 */

/**
 * The errno values in use, with 0 for success. They match Linux (asm-generic/errno*.h), so that an
 * I/O engine can pass on the kernel's errors without translation.
 */
export const ERRNO = {
  OK: 0,
  EPERM: 1,
  ENOENT: 2,
  EINTR: 4,
  EIO: 5,
  ENXIO: 6,
  EBADF: 9,
  EAGAIN: 11,
  ENOMEM: 12,
  EACCES: 13,
  EBUSY: 16,
  EEXIST: 17,
  ENODEV: 19,
  ENOTDIR: 20,
  EISDIR: 21,
  EINVAL: 22,
  EMFILE: 24,
  EFBIG: 27,
  ENOSPC: 28,
  EROFS: 30,
  EPIPE: 32,
  EDEADLK: 35,
  ENOSYS: 38,
  EBADE: 52,
  ENODATA: 61,
  ETIME: 62,
  ENOLINK: 67,
  EBADMSG: 74,
  EOVERFLOW: 75,
  EILSEQ: 84,
  /** The bio must be submitted again when its device has resumed, like dm's DM_ENDIO_REQUEUE. */
  ERESTART: 85,
  EOPNOTSUPP: 95,
  ECONNRESET: 104,
  ENOTCONN: 107,
  ESHUTDOWN: 108,
  ETIMEDOUT: 110,
  ESTALE: 116,
  EUCLEAN: 117,
  EREMOTEIO: 121,
  EDQUOT: 122,
  ENOMEDIUM: 123,
  ECANCELED: 125,
} as const;

/** A bit above the range of Linux errno values, which ends at 4095 (MAX_ERRNO). */
const SYNC_ERROR_FLAG = 0x1000;

/**
 * Returns the error that a device reports when syncing its cache has failed with `errno`.
 *
 * Callers draw conclusions from specific errors, for example that ENOSPC or EOPNOTSUPP has lost no
 * earlier write. None of that holds after a failed sync. The result therefore equals no `ERRNO`
 * value but EIO, and so is handled like EIO everywhere, including in replies to NBD clients. Only
 * `errnoName` shows the original error, which tells the operator what to repair.
 */
export function toSyncError(errno: number): number {
  return errno === ERRNO.EIO ? errno : errno | SYNC_ERROR_FLAG;
}

/** Returns true for a result of `toSyncError` other than EIO. */
export function isSyncError(errno: number): boolean {
  return errno >= SYNC_ERROR_FLAG;
}

const NAMES: ReadonlyMap<number, string> = new Map(
  Object.entries(ERRNO).map(([name, number]) => [number, name]),
);

/**
 * Returns the symbolic name of an errno, such as `EIO` for 5, or `errno 77` for an unlisted number.
 * This is for messages, not for the hot path.
 */
export function errnoName(errno: number): string {
  const original = isSyncError(errno) ? errno & ~SYNC_ERROR_FLAG : errno;
  return NAMES.get(original) ?? `errno ${String(original)}`;
}

/** Returns the positive errno of a thrown system error (Node.js stores it negated), or EIO if it has none. */
export function toErrno(error: unknown): number {
  const hasErrno = typeof error === 'object' && error !== null && 'errno' in error;
  return hasErrno && typeof error.errno === 'number' ? Math.abs(error.errno) : ERRNO.EIO;
}
