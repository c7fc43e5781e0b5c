// Parses a mirror's read policy, which selects the in-sync leg (copy of the data) that serves each
// read.

import { DEFAULT_READ_POLICY, type ReadPolicy } from '../../core/mirror/options.ts';
import { MAX_REGIONS } from '../../core/base/error-bits.ts';
import { ControlError } from '../../core/control/error.ts';

/** What `parseReadPolicy` accepts, for error messages. */
export const READ_POLICY_FORMAT = 'least-pending, round-robin or prefer=N (leg number N)';

/**
 * Returns the policy, or undefined if the text is invalid. The caller must check that the leg in
 * `prefer=N` exists.
 */
export function parseReadPolicy(text: string): ReadPolicy | undefined {
  if (text === 'least-pending' || text === 'round-robin') return { kind: text };
  const match = /^prefer=(\d{1,2})$/.exec(text);
  return match === null ? undefined : { kind: 'prefer', leg: Number(match[1]) };
}

/**
 * Parses and returns the policy, or the default policy if `text` is undefined.
 * @param legCount the number of legs. The default is the maximum number of legs of any mirror.
 *   (MAX_REGIONS is dm-io's name for the limit on the destinations of one request.)
 * @throws ControlError with code `bad-argument` if the text is invalid or the preferred leg does
 *   not exist
 */
export function requireReadPolicy(
  text: string | undefined,
  legCount: number = MAX_REGIONS,
): ReadPolicy {
  const policy = parseReadPolicy(text ?? DEFAULT_READ_POLICY);
  if (policy === undefined) {
    throw new ControlError(
      'bad-argument',
      `read policy ${JSON.stringify(text)}: expected ${READ_POLICY_FORMAT}`,
    );
  }
  if (policy.kind === 'prefer' && policy.leg >= legCount) {
    throw new ControlError(
      'bad-argument',
      `read policy prefer=${policy.leg}: the leg number must be from 0 to ${legCount - 1}`,
    );
  }
  return policy;
}
