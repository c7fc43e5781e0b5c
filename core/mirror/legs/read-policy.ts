// Selects the leg of a RAID 1 mirror that serves a read.

import { sectorsToBytes } from '../../base/units.ts';
import type { Leg } from './leg.ts';
import type { ReadPolicy } from '../settings.ts';

/**
 * A sequential reader moves to another leg once its leg has this much more to read, so that a deep queue
 * still gets the bandwidth of all legs.
 */
const MAX_STREAM_LEAD_BYTES = 2 ** 20;

/** The position in the leg list at which the round-robin policy starts its next search. */
export class RoundRobinCursor {
  next = 0;
}

/**
 * Returns the leg whose latest read ends at `sector`, or null if there is none or if that leg is much
 * busier than another. Hard disks gain nothing from sharing one stream in small pieces, because each
 * still has to pass over all the data. They would also both have to seek to their checksums.
 */
export function findStreamLeg(legs: readonly Leg[], sector: number, sectors: number): Leg | null {
  let streamLeg: Leg | null = null;
  for (let i = 0; i < legs.length; i += 1)
    if (legs[i]!.latency.nextReadSector === sector) streamLeg = legs[i]!;
  if (streamLeg === null) return null;
  let fewestReads = streamLeg.latency.pendingReads;
  for (let i = 0; i < legs.length; i += 1) {
    const { state, latency } = legs[i]!;
    if (state === 'in-sync') fewestReads = Math.min(fewestReads, latency.pendingReads);
  }
  const leadSectors = (streamLeg.latency.pendingReads - fewestReads) * sectors;
  return sectorsToBytes(leadSectors) < MAX_STREAM_LEAD_BYTES ? streamLeg : null;
}

/**
 * Returns the best leg that has a current copy of the regions `first` to `last`, inclusive, or null
 * if there is none. `tried` is indexed by slot, the leg's permanent number, and legs with a nonzero
 * entry are skipped. The round-robin policy advances `cursor` past the selected leg. `streamLeg`
 * comes from `findStreamLeg`.
 */
export function selectReadLeg(
  legs: readonly Leg[],
  policy: ReadPolicy,
  cursor: RoundRobinCursor,
  first: number,
  last: number,
  tried: Uint8Array,
  streamLeg: Leg | null = null,
): Leg | null {
  const isRoundRobin = policy.kind === 'round-robin';
  const start = isRoundRobin ? cursor.next : 0;
  let best: Leg | null = null;
  for (let i = 0; i < legs.length; i += 1) {
    const index = (start + i) % legs.length;
    const leg = legs[index]!;
    if (tried[leg.slot] !== 0 || !leg.canRead(first, last)) continue;
    if (best !== null && !isBetter(leg, best, policy, streamLeg)) continue;
    best = leg;
    if (isRoundRobin) cursor.next = index + 1;
  }
  return best;
}

/**
 * Returns true if `leg` is preferable to `best`. The criteria, in order of priority, are:
 *
 * 1. A leg without an unhandled flush error wins, because reads from a leg with such an error are
 *    deferred.
 * 2. A leg that is not write-mostly wins.
 * 3. A leg that is not marked as slow wins.
 * 4. The policy decides. Under `least-pending`, a leg on this host wins, then `streamLeg`, and then
 *    the leg with fewer reads in flight. `prefer` does the same unless one of the two is the preferred
 *    leg. Under `round-robin`, `best` stays.
 */
function isBetter(leg: Leg, best: Leg, policy: ReadPolicy, streamLeg: Leg | null): boolean {
  if (leg.health.pendingFlushErrors > 0 !== best.health.pendingFlushErrors > 0)
    return best.health.pendingFlushErrors > 0;
  if (leg.writeMostly !== best.writeMostly) return best.writeMostly;
  if (leg.latency.isSlow !== best.latency.isSlow) return best.latency.isSlow;
  if (policy.kind === 'round-robin') return false;
  if (policy.kind === 'prefer' && (leg.slot === policy.leg || best.slot === policy.leg))
    return leg.slot === policy.leg;
  if (isOnThisHost(leg) !== isOnThisHost(best)) return isOnThisHost(leg);
  if (leg === streamLeg || best === streamLeg) return leg === streamLeg;
  return leg.latency.pendingReads < best.latency.pendingReads;
}

export function isOnThisHost({ device }: Leg): boolean {
  return device?.remote === undefined || device.remote.isOnThisHost === true;
}
