// The errors with which the faulty disks of the tests fail.
import { crc32 } from 'node:zlib';

import { ERRNO } from '../../core/base/errno.ts';
import { SEED } from './long-run.ts';
import { Prng } from './util/prng.ts';

/** The names of all results of `blk_status_to_errno` (block/blk-core.c, Linux 6.12). */
export const DISK_ERRNO_NAMES = [
  ...['EIO', 'ENODATA', 'EILSEQ', 'ETIMEDOUT', 'EOPNOTSUPP', 'ENOSPC', 'ENOLINK', 'EREMOTEIO'],
  ...['EBADE', 'ENOMEM', 'EBUSY', 'EAGAIN', 'ENODEV', 'EREMCHG', 'ETOOMANYREFS', 'EOVERFLOW'],
  ...['ETIME', 'EINVAL'],
] as const;

export const DISK_ERRNOS = DISK_ERRNO_NAMES.map((name) => ERRNO[name]);

export type DiskErrnoName = (typeof DISK_ERRNO_NAMES)[number];

/** ENOSPC means that the disk works, ENODEV that it is gone, and a retry absorbs EAGAIN. */
const FAILURES = DISK_ERRNO_NAMES.filter((name) => !['ENOSPC', 'ENODEV', 'EAGAIN'].includes(name));

/** Returns the errno of a failing disk, which depends on the seed and on `salt`, by default the test's name. */
export function pickFailureErrno(salt = expect.getState().currentTestName ?? ''): DiskErrnoName {
  return new Prng(SEED + crc32(salt)).pick(FAILURES);
}
