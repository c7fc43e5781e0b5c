/*
 * Errors from opening a leg, which is a file, disk or NBD export that holds one copy of a mirror's
 * data.
 */

import { getErrorCode, isDiskError } from '../os/system-error.ts';
import { errnoName, toErrno } from '../../../core/base/errno.ts';
import { getErrorMessage } from '../../../core/control/error.ts';

export type OpenErrorCode =
  | 'missing'
  | 'directory'
  /** The path is a FIFO, socket or character device, or the device or its medium is absent. */
  | 'not-a-device'
  | 'permission'
  | 'read-only'
  /** The file is in use, possibly by another dmiod. */
  | 'busy'
  /** The file is mounted or otherwise in use, by something that is not a dmiod (holder.ts). */
  | 'held'
  /** The file is in use, and the holder cannot be identified (holder.ts). */
  | 'contested'
  /** Writes from earlier connections to the export may still be in flight. */
  | 'unfenced'
  /** Another host has taken over the NBD export, whose server now refuses this host's mirror. */
  | 'taken-over'
  /** Two paths refer to the same file. */
  | 'same-file'
  | 'empty'
  /** The size is not a whole number of sectors, or is too large. */
  | 'size'
  | 'no-space'
  /** The filesystem does not support O_DIRECT. */
  | 'no-direct'
  /** The disk accepts only sequential writes. */
  | 'zoned'
  /** The leg exists, but returns I/O errors or times out. */
  | 'broken'
  /** The separate file that should hold this leg's mirror metadata does not belong to this leg. */
  | 'foreign'
  /** The leg's URI is invalid. */
  | 'uri'
  | 'failed';

/**
 * An error with a message for the user that names the path, and a code on which callers can decide.
 */
export class OpenError extends Error {
  override readonly name = 'OpenError';
  readonly code: OpenErrorCode;

  constructor(code: OpenErrorCode, message: string) {
    super(message);
    this.code = code;
  }
}

/**
 * Returns the error for an export that another host has taken over. `reason` is the server's
 * explanation.
 */
export function takenOverError(leg: string, reason: string): OpenError {
  const takeBack =
    '. To take it back while the mirror is running, run: dmio leg re-add NAME LEG --force. ' +
    'Otherwise, run: dmio assemble LEG...';
  const remedy = `After a failover, leave the mirror on that host, which has the newest data${leg.startsWith('peer:') ? '' : takeBack}`;
  return new OpenError('taken-over', `${leg} is owned by another host (${reason}). ${remedy}`);
}

const ERRORS_BY_CODE: Readonly<Record<string, readonly [OpenErrorCode, string]>> = {
  ENOENT: ['missing', 'does not exist'],
  ENOTDIR: ['missing', 'does not exist: a component of its path is not a directory'],
  EISDIR: ['directory', 'is a directory, not a file or block device'],
  EACCES: ['permission', 'cannot be opened: permission denied'],
  EPERM: ['permission', 'cannot be opened: operation not permitted'],
  EROFS: ['read-only', 'is read-only, or on a read-only filesystem'],
  EBUSY: ['busy', 'is in use by the system, for example as a mounted filesystem'],
  ETXTBSY: ['busy', 'is in use as a running program'],
  EEXIST: ['failed', 'is a dangling symbolic link, or was just created by another process'],
  EINVAL: ['failed', 'cannot be opened: invalid argument'],
  ENOSPC: ['no-space', 'cannot be created: no space left on the filesystem'],
  EDQUOT: ['no-space', 'cannot be created: disk quota exceeded'],
  EFBIG: ['size', 'cannot be created: the size exceeds the limit of its filesystem'],
  ETIMEDOUT: ['broken', 'timed out'],
  ENOMEDIUM: ['not-a-device', 'has no medium'],
  ENXIO: ['not-a-device', 'cannot be opened: no such device'],
  ENODEV: ['not-a-device', 'cannot be opened: no such device'],
};

/**
 * Converts any thrown value to an OpenError about `path`. An existing OpenError is returned
 * unchanged.
 */
export function toOpenError(path: string, error: unknown): OpenError {
  if (error instanceof OpenError) return error;
  const known = ERRORS_BY_CODE[getErrorCode(error) ?? ''];
  if (known !== undefined) return new OpenError(known[0], `${path} ${known[1]}`);
  if (isDiskError(error))
    return new OpenError('broken', `${path} returned an I/O error (${errnoName(toErrno(error))})`);
  const reason = getErrorMessage(error);
  return new OpenError('failed', `${path} cannot be opened: ${reason}`);
}
