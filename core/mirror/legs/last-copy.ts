import type { Leg } from './leg.ts';
import type { Gaps } from './bad-blocks.ts';

/** A set, as far as copies go. */
interface Copies {
  readonly legs: readonly Leg[];
  readonly gapped: Gaps;
}

/**
 * Some region could not be read from any other member: `leg` is the last that has it (I10). It may be one that is being
 * filled, and has that region.
 */
export function isLastCopyOfSome(set: Copies, leg: Leg): boolean {
  if (!leg.isActive) return false;
  const others = set.legs.filter((one) => one !== leg && one.state === 'in-sync');
  if (others.length === 0) return leg.state === 'in-sync';
  return whoHasMore([leg], others, set.gapped) !== null;
}

/**
 * Another table takes the place of this one, and believes only the legs `names`: another leg that has what none of them
 * can read. Null: there is none, or the next table goes on with no leg of this one.
 */
export function lastCopyBeside({ legs, gapped }: Copies, names: readonly string[]): Leg | null {
  const isKept = ({ name, state }: Leg): boolean => state === 'in-sync' && names.includes(name);
  const others = legs.filter((leg) => leg.isActive && !isKept(leg));
  return whoHasMore(others, legs.filter(isKept), gapped);
}

/** Who of `some` has a region that all of `others` lack; null: nobody, or there are no others. */
function whoHasMore(some: readonly Leg[], others: readonly Leg[], gapped: Gaps): Leg | null {
  const [first] = others;
  let region = first?.outOfSync.next(0) ?? -1;
  while (first !== undefined && region >= 0) {
    if (!gapped.test(region) && others.every(({ outOfSync }) => outOfSync.test(region))) {
      const found = some.find(({ outOfSync }) => !outOfSync.test(region));
      if (found !== undefined) return found;
    }
    region = first.outOfSync.next(region + 1);
  }
  return null;
}
