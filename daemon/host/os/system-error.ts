/*
 * Extracts codes and readable messages from thrown values, in particular from Node's system errors.
 */

import { getErrorCode, getErrorField } from '../../../core/base/expected-errors.ts';
import { ControlError } from '../../../core/control/error.ts';
import type { ErrorInfo } from '../../../core/control/status.ts';

export { getErrorCode };

/** Short descriptions in the style of errno(3), which replace Node's own messages. */
const ERRNO_MESSAGES: Readonly<Record<string, string>> = {
  EACCES: 'permission denied',
  EADDRINUSE: 'address already in use',
  EADDRNOTAVAIL: 'no such address on this host',
  EAGAIN: 'temporarily unavailable',
  EBUSY: 'device or resource busy',
  EEXIST: 'file exists',
  EFBIG: 'file too large',
  EINVAL: 'invalid argument',
  EIO: 'input/output error',
  EISDIR: 'is a directory',
  ELOOP: 'too many symbolic links',
  EMFILE: 'too many open files (the limit is LimitNOFILE in dmiod.service, or ulimit -n)',
  ENAMETOOLONG: 'name too long',
  ENODEV: 'no such device',
  ENOENT: 'no such file or directory',
  ENOSPC: 'no space left on device',
  ENOTDIR: 'not a directory',
  ENOTFOUND: 'host not found',
  ENXIO: 'no such device or address',
  EPERM: 'operation not permitted',
  EROFS: 'read-only file system',
};

/** The errors that concern a path, a request, free space or the resources of this process. */
const HARMLESS_CODES = new Set([
  ...['ENOENT', 'EEXIST', 'ENOTDIR', 'EISDIR', 'ENOTEMPTY', 'ELOOP', 'ENAMETOOLONG', 'EXDEV'],
  ...['EACCES', 'EPERM', 'EROFS', 'ETXTBSY', 'EBADF', 'EINTR', 'EAGAIN'],
  ...['ENOSPC', 'EDQUOT', 'EFBIG', 'ENOSYS', 'EMFILE', 'ENFILE', 'ENOMEM'],
]);

/**
 * Returns true if a system error means that the filesystem or its disk is broken. Filesystems pass on the disk's
 * own errno (`blk_status_to_errno`), and add others, such as EUCLEAN for corruption.
 */
export function isDiskError(error: unknown): boolean {
  const isFromKernel = typeof getErrorField(error, 'errno') === 'number';
  return isFromKernel && !HARMLESS_CODES.has(getErrorCode(error) ?? '');
}

/**
 * Returns a short description for use within a message, such as `no such file or directory`. A
 * ControlError (the daemon's own error class) yields its message. Any other error with a code
 * yields the text from `ERRNO_MESSAGES`, or else the bare code. An error without a code yields its
 * message.
 */
export function describeError(error: unknown): string {
  if (error instanceof ControlError) return error.message;
  const code = getErrorCode(error);
  if (code !== undefined) return ERRNO_MESSAGES[code] ?? code;
  const message = getErrorField(error, 'message');
  return typeof message === 'string' ? message : String(error);
}

/**
 * Converts any thrown value to the form that status reports carry. A ControlError keeps its code,
 * message and `refusal` (details of a refused command). Every other value gets the code `io`, even
 * a system error.
 */
export function toErrorInfo(error: unknown): ErrorInfo {
  if (!(error instanceof ControlError)) return { code: 'io', message: describeError(error) };
  const { code, message, refusal } = error;
  return { code, message, ...(refusal && { refusal }) };
}
