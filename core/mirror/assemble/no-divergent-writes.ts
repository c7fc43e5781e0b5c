import { isActiveState } from '../legs/leg.ts';
import { REGION_STATE, type MergedBitmap } from '../format/bitmap-format.ts';
import {
  findLegEntry,
  knowsUpdate,
  isBeyondHistory,
  listsSelfInSync,
  type LegEntry,
  type UpdateId,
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
  readonly hasNoMissedWrites?: boolean;
}

// Two parts of a set were started apart from each other. One in which nothing was written has nothing to lose, and its
// map is the evidence: a region is dirty there, durably, before data goes to it, and is clean again only when each leg
// that is out is durably said to lack it. That stays so until the leg has been filled, by the same part.

export const BITMAP_EVIDENCE = {
  /** By the map of this leg alone no leg that is out has missed a write. */
  showsNoMissedWrites(
    superblock: Superblock,
    bitmap: Pick<MergedBitmap, 'states' | 'getOutOfSync'>,
  ): boolean {
    const { clean, lost } = superblock;
    // A leg that is being filled need not have all of the map.
    if (!listsSelfInSync(superblock) || !clean || lost) return false;
    if (bitmap.states.includes(REGION_STATE.DIRTY)) return false;
    return listNotInSyncSlots(superblock).every((slot) => bitmap.getOutOfSync(slot).count === 0);
  },
};

/** Whose lack bits are asked for. */
export function listNotInSyncSlots({ legs }: Superblock): number[] {
  return legs.flatMap(({ state, slot }) => (state === 'in-sync' ? [] : [slot]));
}

/** `other` is from a life apart in which, by the map of some leg, that of `one` has missed nothing. */
export function isUnwrittenBranch(
  other: Superblock,
  candidate: Superblock,
  inputs: readonly NativeLegInput[],
): boolean {
  return inputs.some(({ metadata, hasNoMissedWrites: hasEvidence }) => {
    if (metadata.kind !== 'superblock' || hasEvidence !== true) return false;
    return (
      knowsUpdate(metadata.superblock, other) && hasAllWritesOf(candidate, metadata.superblock)
    );
  });
}

/**
 * The leg of `one` was out while `other` went on, and `one` goes back to the last that it was given there: so it has
 * all that was written until then, and nothing was since. Nor is anything undone that an operator has decided.
 */
function hasAllWritesOf(candidate: Superblock, other: Superblock): boolean {
  const entry = findLegEntry(other, candidate.legUuid);
  if (entry === undefined || isActiveState(entry.state) || !knowsUpdate(candidate, entry.last))
    return false;
  const matchesCandidate = ({ uuid, failedByHand }: LegEntry): boolean =>
    findLegEntry(candidate, uuid)?.failedByHand === failedByHand;
  return other.legs.length === candidate.legs.length && other.legs.every(matchesCandidate);
}

/**
 * A leg that is in sync by `theirs`, and has not come there from the life apart of `one`, which has `ours`: then it
 * would be in sync there since a later generation than here. `buildNativeOptions` sees to that. Nor was it put back to an
 * earlier day since: of what `theirs` says that it was given, `one` would know nothing.
 */
export function isContinuouslyInSync(
  entryInOther: LegEntry | undefined,
  entryInCandidate: LegEntry,
  candidate: Superblock,
): boolean {
  if (entryInOther?.state !== 'in-sync') return false;
  if (!mayKnowUpdate(candidate, entryInOther.last)) return false;
  return (
    entryInCandidate.state !== 'in-sync' ||
    entryInOther.changedGeneration <= entryInCandidate.changedGeneration
  );
}

/** `other` came to all its legs, but that of `one` knows nothing of it: it was put back, and went on from there. */
export function wasRolledBack(candidate: Superblock, other: Superblock): boolean {
  return (
    isActiveState(findLegEntry(other, candidate.legUuid)?.state) && !mayKnowUpdate(candidate, other)
  );
}

function mayKnowUpdate(candidate: Superblock, update: UpdateId): boolean {
  return knowsUpdate(candidate, update) || isBeyondHistory(candidate, update);
}
