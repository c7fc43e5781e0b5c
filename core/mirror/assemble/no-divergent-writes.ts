import { isIn } from '../legs/leg.ts';
import { REGION_STATE, type RegionMap } from '../format/bitmap-format.ts';
import {
  entryOf,
  goesBackTo,
  hasForgotten,
  isMemberBySelf,
  type LegEntry,
  type RunMark,
  type Superblock,
  type LegMetadata,
} from '../format/superblock.ts';

/** A leg that was named, and what was found there. */
export interface NativeLegInput {
  /** As the user named it. */
  readonly name: string;
  readonly metadata: LegMetadata;
  /** How long it is now; left out: as long as its superblock says. */
  readonly sectors?: number;
  /** Its map shows that no leg has missed a write (no-divergent-writes.ts); left out: nobody has looked. */
  readonly isUnwritten?: boolean;
}

// Two parts of a set were started apart from each other. One in which nothing was written has nothing to lose, and its
// map is the evidence: a region is dirty there, durably, before data goes to it, and is clean again only when each leg
// that is out is durably said to lack it. That stays so until the leg has been filled, by the same part.

export const EVIDENCE = {
  /** By the map of this leg alone no leg that is out has missed a write. */
  isUnwritten(superblock: Superblock, map: Pick<RegionMap, 'states' | 'lackOf'>): boolean {
    const { clean, lost } = superblock;
    // A leg that is being filled need not have all of the map.
    if (!isMemberBySelf(superblock) || !clean || lost) return false;
    if (map.states.includes(REGION_STATE.DIRTY)) return false;
    return slotsOut(superblock).every((slot) => map.lackOf(slot).count === 0);
  },
};

/** Whose lack bits are asked for. */
export function slotsOut({ legs }: Superblock): number[] {
  return legs.flatMap(({ state, slot }) => (state === 'in-sync' ? [] : [slot]));
}

/** `other` is from a life apart in which, by the map of some leg, that of `one` has missed nothing. */
export function isUnwritten(
  other: Superblock,
  one: Superblock,
  inputs: readonly NativeLegInput[],
): boolean {
  return inputs.some(({ metadata, isUnwritten: isEvidence }) => {
    if (metadata.kind !== 'superblock' || isEvidence !== true) return false;
    return goesBackTo(metadata.superblock, other) && hasAllOf(one, metadata.superblock);
  });
}

/**
 * The leg of `one` was out while `other` went on, and `one` goes back to the last that it was given there: so it has
 * all that was written until then, and nothing was since. Nor is anything undone that an operator has decided.
 */
function hasAllOf(one: Superblock, other: Superblock): boolean {
  const entry = entryOf(other, one.legUuid);
  if (entry === undefined || isIn(entry.state) || !goesBackTo(one, entry.last)) return false;
  const isAsInOne = ({ uuid, failedByHand }: LegEntry): boolean =>
    entryOf(one, uuid)?.failedByHand === failedByHand;
  return other.legs.length === one.legs.length && other.legs.every(isAsInOne);
}

/**
 * A leg that is in sync by `theirs`, and has not come there from the life apart of `one`, which has `ours`: then it
 * would be in sync there since a later generation than here. `nativeParts` sees to that. Nor was it put back to an
 * earlier day since: of what `theirs` says that it was given, `one` would know nothing.
 */
export function isInSince(theirs: LegEntry | undefined, ours: LegEntry, one: Superblock): boolean {
  if (theirs?.state !== 'in-sync') return false;
  if (!mayHaveHad(one, theirs.last)) return false;
  return ours.state !== 'in-sync' || theirs.changedGeneration <= ours.changedGeneration;
}

/** `other` came to all its legs, but that of `one` knows nothing of it: it was put back, and went on from there. */
export function wasPutBack(one: Superblock, other: Superblock): boolean {
  return isIn(entryOf(other, one.legUuid)?.state) && !mayHaveHad(one, other);
}

function mayHaveHad(one: Superblock, mark: RunMark): boolean {
  return goesBackTo(one, mark) || hasForgotten(one, mark);
}
