/*
 * The errors that the dmiod daemon and its command-line client `dmio` report to users. Each error
 * has a one-line message for people and a stable code for scripts, and each code maps to one
 * process exit code.
 */

import { escapeControlChars } from '../base/control-chars.ts';
import type { Refusal } from './refusal.ts';
import { shellQuote } from './shell-quote.ts';

/**
 * The exit codes of `dmio` and `dmiod`. Scripts depend on these values, which dmio(1) documents.
 */
export const EXIT = {
  DONE: 0,
  FAILED: 1,
  /** The command line is invalid, regardless of the state of the host. */
  USAGE: 2,
  UNREACHABLE: 3,
  NOT_FOUND: 4,
  /**
   * The device is busy, or data would be lost. If `--force` overrides the refusal, the message says
   * so.
   */
  REFUSED: 5,
  /** The legs of a mirror contain different data, or a leg or backup fails its checksums. */
  DIFFER: 13,
  /** No mismatch was found, but some written data has no checksum and could not be verified. */
  UNVERIFIED: 14,
} as const;

export type ExitCode = (typeof EXIT)[keyof typeof EXIT];

/** Maps each error code to its exit code. The error codes are stable, because scripts use them. */
export const ERROR_EXIT = {
  /**
   * An argument that is never valid, such as a name with a slash or a size that is not a multiple
   * of 512.
   */
  'bad-argument': EXIT.USAGE,
  /** An unusable leg, such as a directory, a file that is too small, or a leg given twice. */
  'bad-leg': EXIT.FAILED,
  'bad-config': EXIT.FAILED,
  /** A line on the control socket that is not a valid request. */
  'bad-request': EXIT.FAILED,
  /** A valid request that this version does not support. */
  unsupported: EXIT.FAILED,
  io: EXIT.FAILED,
  /** The snapshot store, or the filesystem that would have to hold it, is too full. */
  'no-space': EXIT.FAILED,
  /** Another process is already listening on the TCP port or the Unix socket. */
  'address-in-use': EXIT.FAILED,
  timeout: EXIT.FAILED,
  /** A bug in dmiod. The daemon's log has the details. */
  internal: EXIT.FAILED,
  unreachable: EXIT.UNREACHABLE,
  'no-device': EXIT.NOT_FOUND,
  'no-leg': EXIT.NOT_FOUND,
  'no-snapshot': EXIT.NOT_FOUND,
  exists: EXIT.REFUSED,
  busy: EXIT.REFUSED,
  /** The server that exports a remote leg has handed the leg over to another host. */
  'taken-over': EXIT.REFUSED,
  /** The device only forwards its clients, and the command needs the host that serves the mirror. */
  forwarded: EXIT.REFUSED,
  /** The mirror, or the way in which the hosts reach each other, does not allow a move. */
  'not-movable': EXIT.REFUSED,
  'would-lose-data': EXIT.REFUSED,
  'legs-differ': EXIT.DIFFER,
  /** A backup image does not match its checksums, or the files that accompany it are damaged. */
  'bad-image': EXIT.DIFFER,
  /** A comparison found differences where changed-block tracking reported none. */
  'untracked-change': EXIT.DIFFER,
  unverified: EXIT.UNVERIFIED,
} as const satisfies Readonly<Record<string, ExitCode>>;

export type ErrorCode = keyof typeof ERROR_EXIT;

export function isErrorCode(code: string): code is ErrorCode {
  return Object.hasOwn(ERROR_EXIT, code);
}

/**
 * The error class for all failures of commands and configuration, as opposed to client I/O, which
 * fails with errno values.
 */
export class ControlError extends Error {
  override readonly name = 'ControlError';
  readonly code: ErrorCode;
  /** Distinguishes errors that share a code, for programs that must react to them differently. */
  readonly refusal: Refusal | undefined;

  /**
   * `message` is one line that says what failed, on which object, why, and what to do next. Control
   * characters in the message are escaped.
   */
  constructor(code: ErrorCode, message: string, refusal?: Refusal) {
    super(escapeControlChars(message));
    this.code = code;
    this.refusal = refusal;
  }

  get exit(): ExitCode {
    return ERROR_EXIT[this.code];
  }
}

export { escapeControlChars };

/** Refuses `action`, such as "cannot back up data", on a host that only forwards the device `name`. */
export function forwardedError(action: string, name: string, host: string): ControlError {
  return new ControlError(
    'forwarded',
    `${action}: it is served by host ${host}. Run the command there, or first run here: dmio move ${shellQuote(name)}`,
  );
}

export function getErrorMessage(error: unknown): string {
  return error instanceof Error ? error.message : String(error);
}

export function isControlError(error: unknown): error is ControlError {
  return error instanceof ControlError;
}
