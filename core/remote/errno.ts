/*
 * Translates the error codes in a remote NBD server's replies into the errno values that dmiod
 * uses.
 */

import { ERRNO } from '../base/errno.ts';
import { NBD_ERROR } from '../nbd/proto.ts';

/**
 * Returns the errno for an NBD error code, or 0 for success. NBD codes equal the Linux errno values
 * of the same names. A code that the NBD specification does not define becomes EIO.
 */
export function nbdErrorToErrno(error: number): number {
  switch (error) {
    case NBD_ERROR.OK:
    case NBD_ERROR.EPERM:
    case NBD_ERROR.EIO:
    case NBD_ERROR.ENOMEM:
    case NBD_ERROR.EINVAL:
    case NBD_ERROR.ENOSPC:
    case NBD_ERROR.EOVERFLOW:
    case NBD_ERROR.ESHUTDOWN:
      return error;
    case NBD_ERROR.ENOTSUP:
      return ERRNO.EOPNOTSUPP;
    default:
      return ERRNO.EIO;
  }
}
