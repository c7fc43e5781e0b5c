import type { Leg } from '../legs/leg.ts';
import type { ReadPolicy } from '../options.ts';

/** Where round-robin stands. */
export class RoundRobinCursor {
  next = 0;
}

/** A leg that is good for the regions first..last and not in `tried`, as the policy says; or null. */
export function selectReadLeg(
  legs: readonly Leg[],
  policy: ReadPolicy,
  cursor: RoundRobinCursor,
  first: number,
  last: number,
  tried: Uint8Array,
): Leg | null {
  const isRoundRobin = policy.kind === 'round-robin';
  const start = isRoundRobin ? cursor.next : 0;
  let best: Leg | null = null;
  for (let i = 0; i < legs.length; i += 1) {
    const index = (start + i) % legs.length;
    const leg = legs[index]!;
    if (tried[leg.slot] !== 0 || !leg.canRead(first, last)) continue;
    if (best !== null && !isBetter(leg, best, policy)) continue;
    best = leg;
    if (isRoundRobin) cursor.next = index + 1;
  }
  return best;
}

/**
 * An unsettled leg, whose answer would have to wait, is never better than one that is not; then, a
 * write-mostly leg; then, a slow one. Among equals the policy decides.
 */
function isBetter(leg: Leg, best: Leg, policy: ReadPolicy): boolean {
  if (leg.pendingFlushErrors > 0 !== best.pendingFlushErrors > 0)
    return best.pendingFlushErrors > 0;
  if (leg.writeMostly !== best.writeMostly) return best.writeMostly;
  if (leg.isSlow !== best.isSlow) return best.isSlow;
  switch (policy.kind) {
    case 'least-pending':
      return leg.pendingReads < best.pendingReads;
    case 'round-robin':
      // The first in turn.
      return false;
    case 'prefer':
      if (leg.slot === policy.leg || best.slot === policy.leg) return leg.slot === policy.leg;
      return leg.pendingReads < best.pendingReads;
  }
}
