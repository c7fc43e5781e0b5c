/*
 * Translates the errno values that dmiod uses internally into the error codes that an NBD server
 * may send. This is the only place where that translation happens.
 */

import { ERRNO } from '../base/errno.ts';
import { COMMAND, COMMAND_FLAG, NBD_ERROR, type NbdError } from './proto.ts';

/**
 * Returns the NBD error for `errno` (NBD specification, "Error values"). An errno with no NBD
 * counterpart becomes EIO.
 *
 * `type` and `flags` are the command and the command flags of the failed request. A client may
 * receive EOVERFLOW only for a READ with DF, and ENOTSUP only for a WRITE_ZEROES with FAST_ZERO.
 * For any other request, both become EINVAL.
 */
export function toNbdError(errno: number, type: number, flags: number): NbdError {
  switch (errno) {
    case ERRNO.OK:
      return NBD_ERROR.OK;
    case ERRNO.EPERM:
    case ERRNO.EACCES:
    case ERRNO.EROFS:
      return NBD_ERROR.EPERM;
    case ERRNO.ENOMEM:
      return NBD_ERROR.ENOMEM;
    case ERRNO.EINVAL:
      return NBD_ERROR.EINVAL;
    case ERRNO.ENOSPC:
    case ERRNO.EDQUOT:
    case ERRNO.EFBIG:
      return NBD_ERROR.ENOSPC;
    case ERRNO.SHUTTING_DOWN:
      return NBD_ERROR.ESHUTDOWN;
    case ERRNO.EOVERFLOW:
      return type === COMMAND.READ && (flags & COMMAND_FLAG.DF) !== 0
        ? NBD_ERROR.EOVERFLOW
        : NBD_ERROR.EINVAL;
    case ERRNO.EOPNOTSUPP:
      return type === COMMAND.WRITE_ZEROES && (flags & COMMAND_FLAG.FAST_ZERO) !== 0
        ? NBD_ERROR.ENOTSUP
        : NBD_ERROR.EINVAL;
    default:
      return NBD_ERROR.EIO;
  }
}

/**
 * Returns the errno to report for a valid request that the device has failed. A disk can fail with the errnos
 * below (`blk_status_to_errno`), from which a client would conclude that its request was wrong and changed nothing.
 */
export function toDeviceFailure(errno: number): number {
  const isRefusal =
    errno === ERRNO.EINVAL || errno === ERRNO.EOVERFLOW || errno === ERRNO.EOPNOTSUPP;
  return isRefusal || errno === ERRNO.ENOMEM ? ERRNO.EIO : errno;
}
