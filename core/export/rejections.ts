/*
 * The reasons for which the NBD server rejects a request, and the human-readable messages that it
 * sends in the error chunks of structured replies.
 */

import { ERRNO, errnoName, isSyncError } from '../base/errno.ts';
import { encodeUtf8 } from '../base/utf8.ts';

/**
 * The reasons for rejecting a request before any I/O. REJECTIONS has the errno and message for
 * each.
 */
export const REJECTION = {
  NONE: 0,
  SHUTTING_DOWN: 1,
  UNKNOWN_COMMAND: 2,
  UNKNOWN_FLAG: 3,
  WRONG_FLAG: 4,
  READ_ONLY: 5,
  TOO_LONG: 6,
  WRITE_PAST_END: 7,
  READ_PAST_END: 8,
  NO_CONTEXT: 9,
  NO_RANGE: 10,
  BAD_CONTEXTS: 11,
  NOT_FAST: 12,
} as const;
export type Rejection = (typeof REJECTION)[keyof typeof REJECTION];

interface RejectionInfo {
  readonly errno: number;
  readonly message: string;
}

/**
 * The errno and message of each rejection. The errnos follow "Error values" in the NBD
 * specification.
 */
export const REJECTIONS: Readonly<Record<Rejection, RejectionInfo>> = {
  [REJECTION.NONE]: { errno: ERRNO.OK, message: 'no error' },
  [REJECTION.SHUTTING_DOWN]: { errno: ERRNO.SHUTTING_DOWN, message: 'the export is shutting down' },
  [REJECTION.UNKNOWN_COMMAND]: { errno: ERRNO.EINVAL, message: 'the command is not supported' },
  [REJECTION.UNKNOWN_FLAG]: { errno: ERRNO.EINVAL, message: 'the command has an unknown flag' },
  [REJECTION.WRONG_FLAG]: {
    errno: ERRNO.EINVAL,
    message: 'the flag is not valid for this command',
  },
  [REJECTION.READ_ONLY]: { errno: ERRNO.EPERM, message: 'the export is read-only' },
  [REJECTION.TOO_LONG]: { errno: ERRNO.EINVAL, message: 'more than 32 MiB of data in one request' },
  [REJECTION.WRITE_PAST_END]: {
    errno: ERRNO.ENOSPC,
    message: 'the request extends beyond the end of the export',
  },
  [REJECTION.READ_PAST_END]: {
    errno: ERRNO.EINVAL,
    message: 'the request extends beyond the end of the export',
  },
  [REJECTION.NO_CONTEXT]: { errno: ERRNO.EINVAL, message: 'no metadata context was selected' },
  [REJECTION.NO_RANGE]: {
    errno: ERRNO.EINVAL,
    message: 'the length of a block status request must not be 0',
  },
  [REJECTION.BAD_CONTEXTS]: {
    errno: ERRNO.EINVAL,
    message: 'the payload names a context that was not selected, or names one twice',
  },
  [REJECTION.NOT_FAST]: {
    errno: ERRNO.EOPNOTSUPP,
    message: 'fast zeroing is not supported by this device',
  },
};

const ERRNO_MESSAGES: Readonly<Record<number, string>> = {
  [ERRNO.EIO]: 'input/output error',
  [ERRNO.SECTORS_MISSING]: 'input/output error: the device has shrunk',
  [ERRNO.ENOSPC]: 'no space left on the device',
  [ERRNO.EDQUOT]: 'no space left: disk quota exceeded',
  [ERRNO.ENOMEM]: 'the request exceeds the memory limit of the server',
  [ERRNO.EROFS]: 'the device is read-only',
  [ERRNO.EPERM]: 'writing to the device is not permitted',
  [ERRNO.SHUTTING_DOWN]: 'the export is shutting down',
};

/** The messages are encoded once at startup, so that sending an error reply allocates nothing. */
const REJECTION_TEXTS = encodeMessages(
  REJECTION,
  (rejection) => REJECTIONS[rejection as Rejection].message,
);
const ERRNO_TEXTS = encodeMessages(
  ERRNO,
  (errno) => ERRNO_MESSAGES[errno] ?? `the device returned ${errnoName(errno)}`,
);
const NO_TEXT = new Uint8Array(0);

/**
 * Returns the UTF-8 message for an error chunk. The message describes `rejection`, or `errno` if
 * the request was not rejected. The result is empty for an unknown errno.
 */
export function getErrorText(rejection: Rejection, errno: number): Uint8Array {
  return (
    (rejection === REJECTION.NONE
      ? ERRNO_TEXTS[isSyncError(errno) ? ERRNO.EIO : errno]
      : REJECTION_TEXTS[rejection]) ?? NO_TEXT
  );
}

type Texts = Readonly<Record<number, Uint8Array>>;

function encodeMessages(
  table: Readonly<Record<string, number>>,
  message: (n: number) => string,
): Texts {
  const texts: Record<number, Uint8Array> = {};
  for (const n of Object.values(table)) texts[n] = encodeUtf8(message(n)) ?? NO_TEXT;
  return texts;
}
