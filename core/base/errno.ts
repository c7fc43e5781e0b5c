/*
 * Error numbers for the I/O path, which reports errors as positive numbers instead of throwing
 * exceptions.
 *
 * A disk can fail with about 20 errnos (`blk_status_to_errno` in block/blk-core.c), and a filesystem or
 * FUSE server with any. A bad sector gives ENODATA, for example, and not EIO. Two rules follow:
 *
 * 1. Code lists the errors that are harmless in its situation, and takes every other for a failure of the disk.
 * 2. dmiod's own errors have numbers above 4095 (MAX_ERRNO), so that no disk can return them.
 */

/** The errno values of Linux (asm-generic/errno*.h) that dmiod uses or that disks return, with 0 for success. */
const LINUX_ERRNO = {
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
  EREMCHG: 78,
  EILSEQ: 84,
  ERESTART: 85,
  EOPNOTSUPP: 95,
  ECONNRESET: 104,
  ENOTCONN: 107,
  ESHUTDOWN: 108,
  ETOOMANYREFS: 109,
  ETIMEDOUT: 110,
  ESTALE: 116,
  EUCLEAN: 117,
  EREMOTEIO: 121,
  EDQUOT: 122,
  ENOMEDIUM: 123,
  ECANCELED: 125,
} as const;

const MAX_ERRNO = 0xfff;
const SYNC_ERROR_FLAG = 0x1000;
const OWN_ERROR_FLAG = 0x2000;

/** The errors of Linux and of dmiod. Messages show each of the latter as the errno in its low bits. */
export const ERRNO = {
  ...LINUX_ERRNO,
  /** dmiod has stopped waiting for the bio, which the device may still execute. */
  TIMED_OUT: OWN_ERROR_FLAG | LINUX_ERRNO.ETIMEDOUT,
  /** A remote device has no connection. */
  DISCONNECTED: OWN_ERROR_FLAG | LINUX_ERRNO.ENOTCONN,
  /** The sectors do not exist, because the file has been truncated, or the device is absent or closed. */
  SECTORS_MISSING: OWN_ERROR_FLAG | LINUX_ERRNO.ENXIO,
  /** The server of a remote device now offers a different export. */
  REPLACED: OWN_ERROR_FLAG | LINUX_ERRNO.ESTALE,
  /** The data has been read, but does not match the mirror's checksum. */
  BAD_CHECKSUM: OWN_ERROR_FLAG | LINUX_ERRNO.EILSEQ,
  /** The READ selects a leg that the mirror does not have (`selectCopy`). */
  NO_SUCH_LEG: OWN_ERROR_FLAG | LINUX_ERRNO.ENODATA,
  /** The bio must be submitted again when its device has resumed, like dm's DM_ENDIO_REQUEUE. */
  REQUEUE: OWN_ERROR_FLAG | LINUX_ERRNO.ERESTART,
  /** The export is being removed. */
  SHUTTING_DOWN: OWN_ERROR_FLAG | LINUX_ERRNO.ESHUTDOWN,
} as const;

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
  return (errno & SYNC_ERROR_FLAG) !== 0;
}

const NAMES: ReadonlyMap<number, string> = new Map(
  Object.entries(LINUX_ERRNO).map(([name, number]) => [number, name]),
);

/**
 * Returns the symbolic name of an errno, such as `EIO` for 5, or `errno 77` for an unlisted number.
 * This is for messages, not for the hot path.
 */
export function errnoName(errno: number): string {
  const original = errno & MAX_ERRNO;
  return NAMES.get(original) ?? `errno ${String(original)}`;
}

/** Returns the positive errno of a thrown system error (Node.js stores it negated), or EIO if it has none. */
export function toErrno(error: unknown): number {
  const hasErrno = typeof error === 'object' && error !== null && 'errno' in error;
  return hasErrno && typeof error.errno === 'number' ? Math.abs(error.errno) : ERRNO.EIO;
}
