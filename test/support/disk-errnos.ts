// The errors with which the faulty disks of the tests fail.
import { ERRNO } from '../../core/base/errno.ts';

/** The names of all results of `blk_status_to_errno` (block/blk-core.c, Linux 6.12). */
export const DISK_ERRNO_NAMES = [
  ...['EIO', 'ENODATA', 'EILSEQ', 'ETIMEDOUT', 'EOPNOTSUPP', 'ENOSPC', 'ENOLINK', 'EREMOTEIO'],
  ...['EBADE', 'ENOMEM', 'EBUSY', 'EAGAIN', 'ENODEV', 'EREMCHG', 'ETOOMANYREFS', 'EOVERFLOW'],
  ...['ETIME', 'EINVAL'],
] as const;

export const DISK_ERRNOS = DISK_ERRNO_NAMES.map((name) => ERRNO[name]);
