import type { Leg } from './leg.ts';
import type { BadBlocks } from './bad-blocks.ts';

/** A set, as far as copies go. */
interface CopySet {
  readonly legs: readonly Leg[];
  readonly badBlocks: BadBlocks;
}

/**
 * Some region could not be read from any other member: `leg` is the last that has it (I10). It may be one that is being
 * filled, and has that region.
 */
export function holdsLastCopy(mirror: CopySet, leg: Leg): boolean {
  if (!leg.isActive) return false;
  const others = mirror.legs.filter((other) => other !== leg && other.state === 'in-sync');
  if (others.length === 0) return leg.state === 'in-sync';
  return findLegWithUniqueRegion([leg], others, mirror.badBlocks) !== null;
}

/**
 * Another table takes the place of this one, and believes only the legs `names`: another leg that has what none of them
 * can read. Null: there is none, or the next table goes on with no leg of this one.
 */
export function findDroppedLastCopy(
  { legs, badBlocks }: CopySet,
  keptNames: readonly string[],
): Leg | null {
  const isKept = ({ name, state }: Leg): boolean => state === 'in-sync' && keptNames.includes(name);
  const others = legs.filter((leg) => leg.isActive && !isKept(leg));
  return findLegWithUniqueRegion(others, legs.filter(isKept), badBlocks);
}

/** Who of `some` has a region that all of `others` lack; null: nobody, or there are no others. */
function findLegWithUniqueRegion(
  candidates: readonly Leg[],
  others: readonly Leg[],
  gapped: BadBlocks,
): Leg | null {
  const [first] = others;
  let region = first?.outOfSync.next(0) ?? -1;
  while (first !== undefined && region >= 0) {
    if (!gapped.test(region) && others.every(({ outOfSync }) => outOfSync.test(region))) {
      const found = candidates.find(({ outOfSync }) => !outOfSync.test(region));
      if (found !== undefined) return found;
    }
    region = first.outOfSync.next(region + 1);
  }
  return null;
}
