/*
 * Determines whether a leg of a RAID 1 mirror holds the last good copy of some region, in which
 * case the leg must not be failed or removed (invariant I10). A region is the range that one bitmap
 * entry covers.
 *
 * Another in-sync leg is not always enough, because a read error sets the region's bit in the
 * `outOfSync` bitmap of that leg until the region has been rewritten. For example, if A and B are
 * in sync and A cannot read region 7, then B holds the last copy of region 7.
 */

import type { Leg } from './leg.ts';
import type { BadBlocks } from './bad-blocks.ts';

/** The legs to consider, and the regions that contain blocks that no leg can read. */
interface LastCopyContext {
  readonly legs: readonly Leg[];
  readonly badBlocks: BadBlocks;
}

/**
 * Returns true if `leg` is the only in-sync leg, or has a current copy of a region that is out of
 * sync on all other in-sync legs. A resyncing leg can hold a last copy too, but a failed, missing
 * or stale leg cannot.
 */
export function holdsLastCopy(mirror: LastCopyContext, leg: Leg): boolean {
  if (!leg.isActive) return false;
  const others = mirror.legs.filter((other) => other !== leg && other.state === 'in-sync');
  if (others.length === 0) return leg.state === 'in-sync';
  return findLegWithUniqueRegion([leg], others, mirror.badBlocks) !== null;
}

/**
 * Checks a reconfiguration that keeps only the legs in `keptNames`. Returns an in-sync or resyncing
 * leg that would be dropped although it has a region that none of the kept in-sync legs can supply.
 * Returns null if there is no such leg, or if no in-sync leg is kept at all.
 */
export function findDroppedLastCopy(
  { legs, badBlocks }: LastCopyContext,
  keptNames: readonly string[],
): Leg | null {
  const isKept = ({ name, state }: Leg): boolean => state === 'in-sync' && keptNames.includes(name);
  const others = legs.filter((leg) => leg.isActive && !isKept(leg));
  return findLegWithUniqueRegion(others, legs.filter(isKept), badBlocks);
}

/**
 * Returns a candidate that has a current copy of a region that is out of sync on all `others`.
 * Returns null if there is none or `others` is empty. Regions with known bad blocks are ignored,
 * because everything readable in them has already been copied.
 */
function findLegWithUniqueRegion(
  candidates: readonly Leg[],
  others: readonly Leg[],
  badBlocks: BadBlocks,
): Leg | null {
  const [first] = others;
  let region = first?.outOfSync.next(0) ?? -1;
  while (first !== undefined && region >= 0) {
    if (!badBlocks.test(region) && others.every(({ outOfSync }) => outOfSync.test(region))) {
      const found = candidates.find(({ outOfSync }) => !outOfSync.test(region));
      if (found !== undefined) return found;
    }
    region = first.outOfSync.next(region + 1);
  }
  return null;
}
