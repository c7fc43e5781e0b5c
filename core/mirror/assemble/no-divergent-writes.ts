/*
 * Helps select-superblock.ts to decide whether a separate branch of a mirror holds any writes.
 *
 * A mirror has two branches if two groups of its legs were activated separately. That is normally a
 * split brain, but a branch that wrote nothing can be dropped without loss. The branch's bitmaps
 * are the evidence. A region is durably marked dirty before data is written to it. The region
 * becomes clean again only after it is durably recorded in the out-of-sync bitmap of every inactive
 * leg, and that bit stays set until the same branch resyncs the leg. A branch with no dirty region
 * and no out-of-sync bit has therefore written nothing that its inactive legs missed.
 *
 * A superblock knows an update if the update is among its ancestors or is recorded in its leg table
 * (`knowsUpdate`). `candidate` is the superblock from which the mirror might be started, and the
 * candidate's leg is the leg that holds it. `other` is a competing superblock.
 */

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

export interface LegInput {
  /** The path or URI as the user gave it. */
  readonly name: string;
  readonly metadata: LegMetadata;
  /** The current size of the device. Defaults to the size recorded in the leg's superblock. */
  readonly sectors?: number;
  /**
   * True if this leg's bitmaps prove that no other leg has missed a write that this leg received
   * (`showsNoMissedWrites`). Undefined if the bitmaps were not read.
   */
  readonly hasNoMissedWrites?: boolean;
}

/**
 * Returns true if one leg's superblock and bitmap prove that no other leg has missed a write. The
 * leg must be in-sync and cleanly stopped, without a failed flush (`lost`), a dirty region or an
 * out-of-sync bit.
 */
export function showsNoMissedWrites(
  superblock: Superblock,
  bitmap: Pick<MergedBitmap, 'states' | 'getOutOfSync'>,
): boolean {
  const { clean, lost } = superblock;
  // A resyncing leg proves nothing, because its copy of the bitmap may be incomplete.
  if (!listsSelfInSync(superblock) || !clean || lost) return false;
  if (bitmap.states.includes(REGION_STATE.DIRTY)) return false;
  return listNotInSyncSlots(superblock).every((slot) => bitmap.getOutOfSync(slot).count === 0);
}

/** Returns the slots (leg numbers) whose out-of-sync bitmaps `showsNoMissedWrites` needs. */
export function listNotInSyncSlots({ legs }: Superblock): number[] {
  return legs.flatMap(({ state, slot }) => (state === 'in-sync' ? [] : [slot]));
}

/**
 * Returns true if `other` is on a branch that wrote nothing that the candidate's leg has missed.
 * The proof can come from any device in `inputs` whose superblock knows `other` and whose bitmap
 * shows no missed writes.
 */
export function isUnwrittenBranch(
  other: Superblock,
  candidate: Superblock,
  inputs: readonly LegInput[],
): boolean {
  return inputs.some(({ metadata, hasNoMissedWrites: hasEvidence }) => {
    if (metadata.kind !== 'superblock' || hasEvidence !== true) return false;
    return (
      knowsUpdate(metadata.superblock, other) && hasAllWritesOf(candidate, metadata.superblock)
    );
  });
}

/**
 * Returns true if `candidate` can replace `other`, given that the bitmap of `other` shows no missed
 * writes.
 *
 * `other` must list the candidate's leg as inactive, and `candidate` must know the last update that
 * `other` recorded for that leg. The leg then has every write up to that update, and there were no
 * later writes. Both superblocks must also list the same legs with the same manual-failure flags,
 * so that dropping `other` does not undo an operator's decision.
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
 * Returns true if a leg that a competing superblock lists as in-sync (`entryInOther`) has stayed
 * with the candidate's branch. `entryInCandidate` is the candidate's entry for the same leg. Two
 * cases are ruled out:
 *
 * - The leg was rolled back to an older image. The candidate would then not know the last update
 *   that `entryInOther` records for the leg.
 * - The leg moved from the candidate's branch to the other branch. Each entry records the
 *   generation (the superblock's event counter) at which the leg became in-sync. After such a move,
 *   that number would be higher in `entryInOther` (`buildWritableOptions` ensures this).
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

/**
 * Returns true if the candidate's leg was restored from an older image and continued from there:
 * `other` lists the leg as active, but `candidate` does not know `other`. The caller must check
 * that `other` is confirmed, which means that all of its active legs stored it.
 */
export function wasRolledBack(candidate: Superblock, other: Superblock): boolean {
  return (
    isActiveState(findLegEntry(other, candidate.legUuid)?.state) && !mayKnowUpdate(candidate, other)
  );
}

/**
 * Returns true if `candidate` knows `update`, or if that cannot be checked because the update is
 * older than all the ancestors that the candidate records.
 */
function mayKnowUpdate(candidate: Superblock, update: UpdateId): boolean {
  return knowsUpdate(candidate, update) || isBeyondHistory(candidate, update);
}
