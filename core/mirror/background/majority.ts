// The vote among legs that differ, for the scrub and the cross-check of checksums.

import type { ScrubMismatch } from '../../base/status.ts';

/**
 * Returns the slot of a leg in the majority, or null if there is no majority. A majority is a group
 * of legs with identical data that includes more than half of the readable `voters`. The group must
 * also include at least two voters, because a single leg and its copies prove nothing.
 */
export function findMajorityLeg(
  { groups }: Pick<ScrubMismatch, 'groups'>,
  voters: readonly number[],
): number | null {
  const votes = groups.map((legs) => legs.filter((leg) => voters.includes(leg)));
  const majority = votes.find(({ length }) => length > 1 && length * 2 > votes.flat().length);
  return majority?.[0] ?? null;
}
