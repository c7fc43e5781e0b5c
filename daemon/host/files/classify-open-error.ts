/**
 * Classifies the errors from opening a leg. The classification determines the error code that
 * `dmio` (the command-line client) receives, and whether the mirror may start without the leg. An
 * OpenError comes from opening the leg, and a ControlError is the form in which `dmio` receives an
 * error.
 */
import { ControlError } from '../../../core/control/error.ts';
import type { ErrorCode } from '../../../core/control/error.ts';
import { OpenError } from './open-error.ts';
import type { OpenErrorCode } from './open-error.ts';

const ERROR_CODES: Readonly<Record<OpenErrorCode, ErrorCode>> = {
  missing: 'no-leg',
  directory: 'bad-leg',
  'not-a-device': 'bad-leg',
  permission: 'bad-leg',
  'read-only': 'bad-leg',
  busy: 'busy',
  held: 'busy',
  contested: 'busy',
  unfenced: 'busy',
  'taken-over': 'taken-over',
  'same-file': 'bad-leg',
  empty: 'bad-leg',
  size: 'bad-leg',
  'no-space': 'io',
  'no-direct': 'bad-leg',
  zoned: 'bad-leg',
  broken: 'io',
  foreign: 'bad-leg',
  uri: 'bad-argument',
  failed: 'io',
};

/**
 * Converts an OpenError to a ControlError whose message starts with `role`, the purpose of the file.
 * For the code `unfenced`, which means that an NBD server may still
 * execute writes from earlier connections, the ControlError also carries `leg-not-ready` to show
 * that a retry may succeed. Returns other errors unchanged.
 */
export function openErrorToControlError(
  error: unknown,
  role: 'leg' | 'mirror state file' = 'leg',
): unknown {
  if (!(error instanceof OpenError)) return error;
  const refusal = error.code === 'unfenced' ? ({ code: 'leg-not-ready' } as const) : undefined;
  return new ControlError(ERROR_CODES[error.code], `${role} ${error.message}`, refusal);
}

/**
 * The errors that allow a mirror to start without the leg. `busy` and `contested` are not among
 * them, because another dmiod may be running the same mirror on that leg.
 */
const UNAVAILABLE_CODES: readonly OpenErrorCode[] = [
  'missing',
  'directory',
  'not-a-device',
  'permission',
  'read-only',
  'empty',
  'size',
  'no-direct',
  'zoned',
  'broken',
  'foreign',
  'held',
  // The NBD server may still execute writes from earlier connections, and that can last
  // indefinitely.
  'unfenced',
];

/**
 * Returns true if the leg is missing or cannot serve as a leg. A dead disk counts as unavailable
 * whether or not its device node still exists.
 */
export function isLegUnavailable(error: unknown): error is OpenError {
  if (!(error instanceof OpenError)) return false;
  return UNAVAILABLE_CODES.includes(error.code);
}
