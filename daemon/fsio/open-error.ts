import { getErrorCode } from '../os/system-error.ts';

/** Why a file cannot be a device. */
export type OpenErrorCode =
  | 'missing'
  | 'directory'
  /** A FIFO, a socket, a character device. */
  | 'not-a-device'
  | 'permission'
  | 'read-only'
  /** Somebody else has it open or mounted. */
  | 'busy'
  /** An export to which writes of earlier connections may be under way. */
  | 'unfenced'
  /** An export that its server has given to a later writer. */
  | 'taken-over'
  /** Two paths, one file. */
  | 'same-file'
  | 'empty'
  /** Not a whole number of sectors, or more than the file system can hold. */
  | 'size'
  | 'no-space'
  /** The file system has no O_DIRECT. */
  | 'no-direct'
  /** It is there, and answers with I/O errors. */
  | 'broken'
  /** A metadata file that is not the leg's. */
  | 'foreign'
  /** The words of a leg's URI. */
  | 'uri'
  | 'failed';

/** One sentence for the user, with the path in it, and a code for the program. */
export class OpenError extends Error {
  override readonly name = 'OpenError';
  readonly code: OpenErrorCode;

  constructor(code: OpenErrorCode, message: string) {
    super(message);
    this.code = code;
  }
}

/** `why`: as its server says it. */
export function takenOverError(leg: string, reason: string): OpenError {
  const remedy =
    'To take it back, use dmio leg re-add --force if the mirror is running, and dmio assemble ' +
    'otherwise. For a mirror without metadata, use dmio remove and then dmio create --force';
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
  ENOSPC: ['no-space', 'cannot be created: no space left on the filesystem'],
  EDQUOT: ['no-space', 'cannot be created: disk quota exceeded'],
  EFBIG: ['size', 'cannot be created: the size exceeds the limit of its filesystem'],
  EIO: ['broken', 'returned an I/O error'],
  EREMOTEIO: ['broken', 'returned an I/O error'],
  ETIMEDOUT: ['broken', 'timed out'],
  ENOMEDIUM: ['not-a-device', 'has no medium'],
  ENXIO: ['not-a-device', 'cannot be opened: no such device'],
  ENODEV: ['not-a-device', 'cannot be opened: no such device'],
};

/** Node's error -> an OpenError about `path`; an OpenError stays what it is. */
export function toOpenError(path: string, error: unknown): OpenError {
  if (error instanceof OpenError) return error;
  const known = ERRORS_BY_CODE[getErrorCode(error) ?? ''];
  if (known !== undefined) return new OpenError(known[0], `${path} ${known[1]}`);
  const reason = error instanceof Error ? error.message : String(error);
  return new OpenError('failed', `${path} cannot be opened: ${reason}`);
}
