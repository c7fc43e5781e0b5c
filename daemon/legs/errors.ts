/** What is said of a leg that cannot be opened, and whether the others may go on without it. */
import { ControlError } from '../../core/control/error.ts';
import type { ErrorCode } from '../../core/control/error.ts';
import { OpenError } from '../fsio/open-error.ts';
import type { OpenErrorCode } from '../fsio/open-error.ts';

const ERROR_CODES: Readonly<Record<OpenErrorCode, ErrorCode>> = {
  missing: 'no-leg',
  directory: 'bad-leg',
  'not-a-device': 'bad-leg',
  permission: 'bad-leg',
  'read-only': 'bad-leg',
  busy: 'busy',
  unfenced: 'busy',
  'taken-over': 'taken-over',
  'same-file': 'bad-leg',
  empty: 'bad-leg',
  size: 'bad-leg',
  'no-space': 'io',
  'no-direct': 'bad-leg',
  broken: 'io',
  foreign: 'bad-leg',
  uri: 'bad-argument',
  failed: 'io',
};

/** An OpenError in the words of the control path; anything else as it is. */
export function openErrorToControlError(error: unknown, role: 'leg' | 'log' = 'leg'): unknown {
  if (!(error instanceof OpenError)) return error;
  return new ControlError(ERROR_CODES[error.code], `${role} ${error.message}`);
}

/** Of what is there and cannot be the leg that was. Not `busy`: somebody else may be writing to it. */
const UNAVAILABLE_CODES: readonly OpenErrorCode[] = [
  'missing',
  'directory',
  'not-a-device',
  'permission',
  'read-only',
  'empty',
  'size',
  'no-direct',
  'broken',
  'foreign',
  // Its server may take for ever.
  'unfenced',
];

/** A disk that has died is as good as gone, whether its name is still there or not. */
export function isLegUnavailable(error: unknown): error is OpenError {
  if (!(error instanceof OpenError)) return false;
  return UNAVAILABLE_CODES.includes(error.code);
}

/** Of an export: its server does not answer, or is not done with earlier connections. */
export function isLegUnreachable(error: unknown): error is OpenError {
  return error instanceof OpenError && (error.code === 'missing' || error.code === 'unfenced');
}

export function isLegUnusable(error: unknown): error is OpenError {
  return isLegUnavailable(error) && error.code !== 'missing';
}
