/*
 * Selects the authoritative superblock of a RAID 1 mirror and plans the state of each leg.
 *
 * PROBLEM
 *
 * Every leg stores a superblock that lists the state of all legs. At assembly these superblocks can
 * disagree, because a leg failed, a crash interrupted a superblock update, a leg was restored from
 * an old image, or two parts of the mirror were activated separately. Resyncing in the wrong
 * direction destroys acknowledged writes.
 *
 * Choosing the highest counter is not enough. Two legs that ran separately both advanced their
 * counters, and the leg with the lower counter may hold writes that exist nowhere else. Each
 * superblock therefore records its ancestry, and this module compares ancestry before counters.
 *
 * TERMS (../format.md describes the on-disk fields)
 *
 * active leg     A leg that receives writes: its state is in-sync or resyncing (`isActiveState`).
 *                Failed, missing and stale legs are inactive.
 * leg table      The list of legs and their states in a superblock (`legs`). Each entry also
 *                records the last update that the leg is known to have received (`last`).
 * incarnation    One activation of the mirror, identified by a random ID (`run`).
 * history        The updates from which an incarnation and its ancestors started, newest first. A
 *                superblock keeps at most 12 of them.
 * update         One version of the superblock, written to all active legs and identified by
 *                incarnation and sequence number (`UpdateId`). "R1/10" means sequence number 10 of
 *                incarnation R1. An update that no in-sync leg accepted is retried under the same
 *                number, so one update can have several attempts (`isSameAttempt`).
 * committed      An update is committed once every leg that remains active has stored it.
 * confirmed      Each leg has two copies of the superblock. An update goes to the second copy only
 *                after all active legs have stored the first, so two identical copies on any one
 *                leg prove that the update committed (`isConfirmed`).
 * generation     A counter that increases at every activation, when a leg changes state, and before
 *                bitmap bits are cleared. A periodic refresh increases only the sequence number.
 * descends from  X descends from Y if X is Y, X follows Y in the same incarnation, or the history
 *                of X includes Y or a later update of Y's incarnation (`descendsFrom`).
 * knows          X knows Y if X descends from Y, or if the leg table of X records Y, or a later
 *                update of Y's incarnation, as the last update of some leg (`knowsUpdate`).
 * supersedes     X supersedes Y if choosing X instead of Y loses no acknowledged write.
 * bitmap resync  A resync that copies only the regions set in the write-intent bitmap or in the
 *                leg's out-of-sync bitmap. The alternative is a full resync.
 *
 * APPROACH
 *
 * 1. The inputs are the devices that were named as legs. Refuse if no input has a superblock, the
 *    inputs belong to different mirrors, or two inputs have the same leg UUID.
 * 2. Select a superblock that supersedes all the others. If there is none, refuse: the mirror has a
 *    split brain. X supersedes Y in four cases:
 *      a. X knows Y, directly or through the superblock of another present leg.
 *      b. Y is on a side branch (X does not descend from Y, nor Y from X) that acknowledged no
 *         write of its own (`isHarmlessBranch`).
 *      c. Y predates the history of X and shows no sign of divergence (`isSupersededByAge`).
 *      d. Y diverged, but the bitmaps prove that its branch wrote nothing (`isUnwrittenBranch`).
 * 3. Plan each leg from its entry in the selected leg table and from the relation of its own
 *    superblock to the selected one (`NEXT_STATE`, `planPresentLeg`).
 * 4. Refuse if an in-sync leg of the selected generation disagrees with the selected superblock about
 *    the data size or the region size.
 * 5. If the plan has an in-sync leg of the selected generation, return the plan. Otherwise, if the
 *    selected update never committed, discard that update and repeat from step 2. Otherwise refuse,
 *    because the present legs may be missing acknowledged writes.
 *
 * INVARIANTS (numbered as in ../invariants.md)
 *
 * This module relies on two guarantees of the running mirror:
 *
 * D2   If a write misses a leg, the mirror acknowledges the write only after an update with a new
 *      generation is on every remaining leg. That update lists all leg failures so far, including
 *      failures of the update itself (../superblock/update-queue.ts). No acknowledgment depends on
 *      an uncommitted update.
 * I5   Every acknowledged write is on every in-sync leg.
 *
 * This module enforces the following:
 *
 * I7   A leg is planned as in-sync only if the authoritative superblock lists the leg as in-sync,
 *      and the leg either has the same generation or has merely missed an update that a crash
 *      interrupted (`hasMissedOnlyInterruptedUpdates`). Every plan has a leg of the first kind.
 * I11  Branches that may both have acknowledged writes are never merged automatically.
 * D1   A present leg needs a full resync if bits that the leg depends on may have been cleared.
 * I16  An input without a valid superblock is excluded, and does not block the other legs.
 *
 * The module sees only the legs that are present, which has two consequences. An outdated leg that
 * is assembled alone can look current (example 1); the rollback check (rollback-guard.ts in
 * ../superblock) catches this only on a host that has seen the newer superblock, and any other host
 * starts such a leg only at the operator's request. Also, two branches
 * without a common leg can be refused as a split brain even though one of them never acknowledged a
 * write, because no superblock proves that.
 *
 * EXAMPLE 1: A LEG MISSED WRITES
 *
 * Legs A and B are in sync at R1/10. A write fails on B, the mirror records the failure on A, and
 * the host later crashes.
 *
 *     leg  update  generation  leg table
 *     A    R1/11   6           A in-sync, B failed (last update R1/10)
 *     B    R1/10   5           A in-sync, B in-sync
 *
 * R1/11 descends from R1/10, so A is authoritative (case a). B becomes stale. A bitmap resync is
 * enough for B, because B still holds the last update that A recorded for it. If B had been
 * restored from an image taken at R1/8, B would need a full resync.
 *
 * If only B is present, B assembles as in-sync, because nothing on B records the failure. To narrow
 * this gap, the mirror tries to write the new superblock to a failed leg as well (a failure notice,
 * ../superblock/mark-faulty.ts). If B holds that notice, assembly from B alone is refused.
 *
 * EXAMPLE 2: A CRASH DURING A SUPERBLOCK UPDATE
 *
 * Legs A, B and C are in sync at R1/10. C fails, and the host crashes after the update that records
 * the failure has reached A but before it reaches B.
 *
 *     leg   update  generation  leg table
 *     A     R1/11   6           A in-sync, B in-sync, C failed
 *     B, C  R1/10   5           A in-sync, B in-sync, C in-sync
 *
 * If all three legs are present, A is authoritative (case a). B stays in-sync although it is one
 * generation behind, because it has every acknowledged write (I5). C becomes stale, and a bitmap
 * resync is enough for it.
 *
 * Suppose instead that A is absent after the crash. B and C assemble as in-sync, which is correct
 * because R1/11 never committed, so no write that missed C was acknowledged. The mirror accepts new
 * writes in incarnation R2, and A is present again at the next assembly.
 *
 *     leg   update  generation  history  leg table
 *     A     R1/11   6                    A in-sync, B in-sync, C failed
 *     B, C  R2/11   6           R1/10    A missing (last update R1/10), B in-sync, C in-sync
 *
 * The counters are equal and neither superblock knows the other, but this is not a split brain.
 * R1/11 had to reach B in order to commit, and B went from R1/10 directly to R2 (case b). R2/11 is
 * authoritative, and A becomes stale with a bitmap resync.
 *
 * EXAMPLE 3: A SPLIT BRAIN
 *
 * Legs A and B are in sync at R1/10. Each leg is then activated alone, on a different host.
 *
 *     leg  update  generation  history  leg table
 *     A    R2/14   8           R1/10    A in-sync, B missing (last update R1/10)
 *     B    R3/12   6           R1/10    A missing (last update R1/10), B in-sync
 *
 * Neither superblock knows the other, and each leg could acknowledge writes without the other leg.
 * Assembly is refused with `isSplitBrain`, although A has the higher counters.
 *
 * The caller (`planAssemblyWithBitmaps` in load.ts) then reads the bitmaps of each leg and calls
 * again. If B was stopped cleanly and its bitmaps show no writes, A is authoritative (case d) and B
 * becomes resyncing with a bitmap resync. If both legs were written, the refusal stands.
 */

import { isActiveState, type LegState } from '../legs/leg.ts';
import { getLayoutSectors, canHoldMirror, locateChecksums } from '../format/layout.ts';
import {
  findLegEntry,
  knowsUpdate,
  descendsFrom,
  isBeyondHistory,
  listsSelfInSync,
  isSameAttempt,
  type LegEntry,
  type UpdateId,
  type Superblock,
  type SuperblockCopy,
} from '../format/superblock.ts';
import { isOlderCopy } from '../superblock/lineage.ts';
import {
  describeGeometryMismatch,
  describeNoInSyncLeg,
  validateInputs,
  describeSplitBrain,
  describeMissingSuperblock,
  type ProbedSuperblock,
} from './errors.ts';
import {
  isContinuouslyInSync,
  isUnwrittenBranch,
  wasRolledBack,
  type LegInput,
} from './no-divergent-writes.ts';

export interface LegPlan {
  /** The index of the leg in the inputs, or null if the leg is missing. */
  readonly input: number | null;
  /** The state in which the leg starts. The state is never 'failed' (see `NEXT_STATE`). */
  readonly state: LegState;
  /**
   * True if a bitmap resync is enough, false if any region of the leg may be out of date. The value
   * is meaningful only for a leg that is not in-sync.
   */
  readonly canResyncFromBitmap: boolean;
  /**
   * The device size, in 512-byte sectors, that locates the leg's metadata, which is stored at the
   * end of the device. The value is 0 for a missing leg.
   */
  readonly deviceSectors: number;
  /**
   * True if the authoritative superblock knows the leg's superblock and their geometries are
   * compatible. The authoritative bitmap then accounts for every region ever written on the leg.
   */
  readonly hasKnownHistory: boolean;
  /** True if the leg lacks an update that it is known to have stored, as a clone or a restored image does. */
  readonly isOlderCopy: boolean;
  /** Set by the caller if the leg's data has changed behind its checksums, which are then computed again. */
  readonly hasOutdatedChecksums?: boolean;
  /** The update that the next leg table records as this leg's last update. */
  readonly lastUpdate: UpdateId;
  readonly entry: LegEntry;
  /** The leg's own superblock and the copy it was read from, or null if the leg is missing. */
  readonly onDisk: { readonly superblock: Superblock; readonly copy: SuperblockCopy } | null;
}

export type AssemblyPlan =
  | {
      readonly kind: 'assembled';
      /** The authoritative superblock, and the index of the input that holds it. */
      readonly authoritative: Superblock;
      readonly authoritativeInput: number;
      /** One plan per entry of the authoritative leg table, in table order. */
      readonly legs: readonly LegPlan[];
      /** True if the in-sync legs are identical, even in regions that the bitmap marks dirty. */
      readonly isClean: boolean;
      /**
       * The highest sequence number on any input, including discarded updates and excluded inputs.
       * The next update must use a higher number, so that the update is the newest on every leg.
       */
      readonly highestSequence: number;
      /** Inputs that have no valid superblock, were removed from the mirror, or are too small. */
      readonly excluded: readonly { readonly input: number; readonly reason: string }[];
    }
  | {
      readonly kind: 'refused';
      readonly reason: string;
      /** True if starting from these legs could lose acknowledged writes. */
      readonly wouldLoseData?: boolean;
      /** True for a split brain. A second call with evidence from the bitmaps may succeed. */
      readonly isSplitBrain?: boolean;
    };

type Relation =
  /**
   * The leg saw every state change that has committed. Its superblock is known to the authoritative one
   * (see "knows" above), or is an interrupted update on a side branch.
   */
  | 'current'
  /** The leg's superblock is known, but the leg has missed a change of its own state, or a committed update. */
  | 'outdated'
  /** The leg's superblock is known, but the leg is active and has lost an update that it stored. */
  | 'rolled-back'
  /**
   * The leg's superblock was discarded as uncommitted, or no other relation applies. The second
   * case is usually an update on a side branch (see `isHarmlessBranch`).
   */
  | 'uncommitted'
  /** The leg's superblock predates the recorded history, so its ancestry cannot be checked. */
  | 'beyond-history'
  /** The leg was activated separately, but the bitmaps prove that its branch wrote nothing. */
  | 'diverged-unwritten';

/**
 * Gives the starting state of a present leg, by the leg's state in the authoritative leg table
 * (rows) and the relation of the leg's own superblock (columns).
 *
 * | recorded state         | current   | diverged-unwritten | any other relation |
 * |------------------------|-----------|--------------------|--------------------|
 * | in-sync                | in-sync   | resyncing          | resyncing          |
 * | resyncing              | resyncing | resyncing          | resyncing          |
 * | failed, missing, stale | stale     | resyncing          | stale              |
 *
 * `planPresentLeg` makes one exception: a leg that was failed manually stays stale in every column.
 * That function also decides between a bitmap resync and a full resync.
 */
const NEXT_STATE: Readonly<Record<LegState, Readonly<Record<Relation, LegState>>>> = {
  'in-sync': {
    current: 'in-sync',
    outdated: 'resyncing',
    'rolled-back': 'resyncing',
    uncommitted: 'resyncing',
    'beyond-history': 'resyncing',
    'diverged-unwritten': 'resyncing',
  },
  resyncing: buildStateRow('resyncing'),
  failed: buildStateRow('stale'),
  missing: buildStateRow('stale'),
  stale: buildStateRow('stale'),
};

function buildStateRow(state: LegState): Readonly<Record<Relation, LegState>> {
  return {
    current: state,
    outdated: state,
    'rolled-back': state,
    uncommitted: state,
    'beyond-history': state,
    'diverged-unwritten': 'resyncing',
  };
}

/**
 * Selects the authoritative superblock and returns a plan for every leg, or a refusal. The function
 * performs no I/O and keeps no state. The design comment above describes the steps.
 */
export function planAssembly(inputs: readonly LegInput[]): AssemblyPlan {
  const probed: ProbedSuperblock[] = [];
  for (const [input, { metadata }] of inputs.entries()) {
    if (metadata.kind !== 'superblock') continue;
    const { superblock, copy, isConfirmed = false } = metadata;
    probed.push({ input, superblock, copy, isConfirmed });
  }
  const inputError = validateInputs(inputs, probed);
  if (inputError !== null) return refuse(inputError, false);
  const present = probed.map(({ superblock }) => superblock);
  // A discarded update can no longer be selected, but stays in `present` as evidence. The loop
  // terminates because every pass either returns or discards at least the selected superblock.
  const discarded: ProbedSuperblock[] = [];
  for (;;) {
    const candidates = probed.filter((leg) => !discarded.includes(leg));
    const selected = selectSuperblock(candidates, present, inputs);
    if (selected === null) return refuse(describeSplitBrain(inputs, candidates), true, true);
    const assembly = buildAssembly(inputs, probed, discarded, selected);
    const inSync = probed.filter(
      ({ input, superblock }) =>
        superblock.generation === selected.superblock.generation &&
        knowsUpdate(selected.superblock, superblock) &&
        assembly.legs.some((leg) => leg.input === input && leg.state === 'in-sync'),
    );
    const mismatched = inSync.find(
      ({ superblock }) => !hasSameGeometry(superblock, selected.superblock),
    );
    if (mismatched !== undefined)
      return refuse(describeGeometryMismatch(inputs, selected, mismatched), false);
    if (inSync.length > 0) return assembly;
    const holders = candidates.filter((leg) => isSameAttempt(leg.superblock, selected.superblock));
    if (!canDiscardUpdate(selected, candidates, present))
      return refuse(describeNoInSyncLeg(inputs, selected), true);
    discarded.push(...holders);
  }
}

function hasSameGeometry(a: Superblock, b: Superblock): boolean {
  return a.dataSectors === b.dataSectors && a.regionSectors === b.regionSectors;
}

/**
 * Returns the candidate that supersedes all candidates, or null if there is none (a split brain).
 * If several qualify, `isPreferred` chooses among them, and the earliest input wins a tie.
 */
function selectSuperblock(
  candidates: readonly ProbedSuperblock[],
  present: readonly Superblock[],
  inputs: readonly LegInput[],
): ProbedSuperblock | null {
  let best: ProbedSuperblock | null = null;
  for (const candidate of candidates) {
    const { superblock } = candidate;
    // Cases a to c have one exception. If `other` is confirmed and lists the candidate's leg as
    // active, that leg stored `other`. A candidate that does not know `other`, although its history
    // reaches back far enough, was therefore rolled back and may be missing acknowledged writes.
    const isSupersededByCandidate = (other: ProbedSuperblock): boolean =>
      (isSuperseded(other.superblock, superblock, present) &&
        !(other.isConfirmed && wasRolledBack(superblock, other.superblock))) ||
      isUnwrittenBranch(other.superblock, superblock, inputs);
    if (!candidates.every(isSupersededByCandidate)) continue;
    if (best === null || isPreferred(candidate, best)) best = candidate;
  }
  return best;
}

/**
 * Returns true if `candidate` ranks strictly above `other`: by sequence number, then by generation,
 * then by listing its own leg as in-sync.
 *
 * The generation matters because a failed attempt may still have reached a leg. The retry reuses
 * the sequence number, and has a higher generation if a leg changed state in the meantime.
 */
function isPreferred(candidate: ProbedSuperblock, other: ProbedSuperblock): boolean {
  const { sequence, generation } = other.superblock;
  if (candidate.superblock.sequence !== sequence) return candidate.superblock.sequence > sequence;
  if (candidate.superblock.generation !== generation)
    return candidate.superblock.generation > generation;
  return listsSelfInSync(candidate.superblock) && !listsSelfInSync(other.superblock);
}

/**
 * Returns true if `candidate` supersedes `other` by case a, b or c of the design comment.
 * `present` holds the superblocks of all inputs, including `candidate` and `other`.
 */
function isSuperseded(
  other: Superblock,
  candidate: Superblock,
  present: readonly Superblock[],
): boolean {
  // The history is limited to 12 incarnations, so a third leg may know a superblock that the
  // candidate no longer knows. The direct case is included, because `link` can be the candidate.
  const linksToOther = (link: Superblock): boolean =>
    knowsUpdate(candidate, link) && knowsUpdate(link, other);
  return (
    present.some(linksToOther) ||
    isHarmlessBranch(other, candidate, present) ||
    isSupersededByAge(other, candidate, present)
  );
}

/**
 * Returns true if `other` is on a side branch that acknowledged no write that is missing from the
 * candidate's branch (case b).
 *
 * Every test below looks for a leg that the side branch depended on but that continued on the
 * candidate's branch instead. Without that leg, the side branch could neither commit an update (D2)
 * nor acknowledge a write (I5) until it had recorded the leg as inactive.
 */
function isHarmlessBranch(
  other: Superblock,
  candidate: Superblock,
  present: readonly Superblock[],
): boolean {
  // Return false if `other` knows the candidate, because `other` is then a successor of the
  // candidate, not a side branch.
  if (knowsUpdate(other, candidate)) return false;
  if (isOrphanedUpdate(other, candidate) || isAbortedUpdate(other, candidate, present)) return true;
  const candidateStateInOther = findLegEntry(other, candidate.legUuid)?.state;
  // The branch is harmless if `other` is the first update of an incarnation and lists the
  // candidate's leg as active, but that leg continued from the update before `other`. The reason is
  // that such an update must reach all active legs, including resyncing legs, before any write is
  // acknowledged.
  if (
    isActiveState(candidateStateInOther) &&
    other.sequence === other.firstSequence &&
    isOneUpdatePastFork(other, candidate)
  )
    return true;
  const otherEntryInCandidate = findLegEntry(candidate, other.legUuid);
  // If the candidate does not list the other leg, that leg was removed from the mirror while its
  // superblock could not be erased. The branch is then harmless if `other` lists the candidate's
  // leg as in-sync, because the candidate's leg received every write acknowledged under `other`.
  if (otherEntryInCandidate === undefined) return candidateStateInOther === 'in-sync';
  // If each superblock lists the other's leg as in-sync, neither branch could acknowledge a write
  // alone. If `other` does not list the candidate's leg as in-sync, `other` may have continued
  // without that leg.
  if (otherEntryInCandidate.state === 'in-sync') return candidateStateInOther === 'in-sync';
  // Otherwise, look for a leg that `other` lists as in-sync but that stayed with the candidate:
  // the candidate's own leg, or a leg that has been in-sync since before the other leg last changed
  // state. `isContinuouslyInSync` rules out a leg that was later rolled back or changed branches.
  const stayedWithCandidate = ({ uuid, state, changedGeneration }: LegEntry): boolean =>
    uuid === candidate.legUuid ||
    (state === 'in-sync' && changedGeneration < otherEntryInCandidate.changedGeneration);
  return candidate.legs.some(
    (leg) =>
      stayedWithCandidate(leg) &&
      isContinuouslyInSync(findLegEntry(other, leg.uuid), leg, candidate),
  );
}

/**
 * Returns true if `other` lists its own leg as not in-sync, and every leg that `other` lists as
 * in-sync has continued without `other` or has been removed. A removed leg counts only if `other`
 * is just one update past its fork from the candidate.
 *
 * A leg that is not in-sync holds no acknowledged write that the in-sync legs do not also hold. Its
 * superblock matters only as evidence that those legs may have diverged from the candidate.
 */
function isOrphanedUpdate(other: Superblock, candidate: Superblock): boolean {
  if (listsSelfInSync(other)) return false;
  return listInSyncLegs(other).every(({ uuid }) => {
    if (uuid === candidate.legUuid) return true;
    const entry = findLegEntry(candidate, uuid);
    // The candidate records nothing about a removed leg. Accept one update past the fork, which a
    // crash can explain, but not two, because a second update shows that the branch kept running.
    if (entry === undefined) return isOneUpdatePastFork(other, candidate);
    // The leg continued without `other` if the candidate last saw the leg in an incarnation that is
    // neither the incarnation of `other` nor in the history of `other`.
    const lastSeenIn = entry.state === 'in-sync' ? candidate.run : entry.last.run;
    return lastSeenIn !== other.run && other.history.every((mark) => mark.run !== lastSeenIn);
  });
}

/**
 * Returns true if the present legs prove that `update` never committed, so that no acknowledgment
 * depended on it (D2). All of these conditions must hold:
 *
 * - `update` is one update past its fork from `reference`.
 * - Every required leg is present. The first update of an incarnation requires all active legs, and
 *   a later update requires the in-sync legs.
 * - Every required leg either holds `update` or missed it, and at least one leg missed it. A leg
 *   missed `update` if the leg stopped at the parent of `update` or forked from that parent.
 */
function isAbortedUpdate(
  update: Superblock,
  reference: Superblock,
  present: readonly Superblock[],
): boolean {
  if (!isOneUpdatePastFork(update, reference)) return false;
  const isFirstUpdate = update.sequence === update.firstSequence;
  const isRequired = ({ state }: LegEntry): boolean =>
    isFirstUpdate ? isActiveState(state) : state === 'in-sync';
  let wasMissed = false;
  for (const { uuid } of update.legs.filter(isRequired)) {
    const onLeg = present.find(({ legUuid }) => legUuid === uuid);
    if (onLeg === undefined) return false;
    if (isSameAttempt(onLeg, update)) continue;
    if (descendsFrom(onLeg, update) || !isOneUpdatePastFork(update, onLeg)) return false;
    wasMissed = true;
  }
  return wasMissed;
}

/**
 * Returns true if the parent of `update` is exactly `reference` or exactly one of the updates
 * listed in the history of `reference`. The parent of an incarnation's first update is the newest
 * entry of its history. The parent of any other update has the preceding sequence number.
 *
 * For example, if `reference` is R2/11 with history R1/10, then R1/11 qualifies and R1/12 does not.
 */
function isOneUpdatePastFork(update: Superblock, reference: Superblock): boolean {
  const isFirstUpdate = update.sequence === update.firstSequence;
  const parent = isFirstUpdate
    ? update.history[0]
    : { run: update.run, sequence: update.sequence - 1 };
  return [reference, ...reference.history].some(
    ({ run, sequence }) => run === parent?.run && sequence === parent.sequence,
  );
}

function listInSyncLegs({ legs }: Superblock): readonly LegEntry[] {
  return legs.filter(({ state }) => state === 'in-sync');
}

/**
 * Returns true if `other` predates the candidate's history and the leg tables show no sign that
 * `other` diverged (case c).
 *
 * `other` predates the history if the history is full and its oldest entry has a higher sequence
 * number than `other`. The ancestry can then no longer be checked, so the leg states must decide.
 */
function isSupersededByAge(
  other: Superblock,
  candidate: Superblock,
  present: readonly Superblock[],
): boolean {
  if (knowsUpdate(other, candidate) || !isBeyondHistory(candidate, other)) return false;
  // A leg that was removed from the mirror is excluded, whatever its superblock says.
  const entry = findLegEntry(candidate, other.legUuid);
  if (entry === undefined) return true;
  // An active leg receives the candidate's updates, so a superblock this old comes from a restored
  // image. That conclusion is unsafe if `other` lists the candidate's leg as inactive, because the
  // other leg may then have run alone. A leg that `other` does not list counts as active.
  if (
    isActiveState(entry.state) &&
    isActiveState(findLegEntry(other, candidate.legUuid)?.state ?? 'in-sync')
  )
    return true;
  // Return false if the other leg lists itself as in-sync, because that leg may have been activated
  // alone and may hold unique writes.
  if (listsSelfInSync(other)) return false;
  // Otherwise only the legs that `other` lists as in-sync can hold unique writes. Each of them must
  // be removed, be in-sync with the candidate, or be present with a superblock that knows `other`.
  // The last case is safe because `selectSuperblock` checks that leg's superblock separately.
  return listInSyncLegs(other).every(({ uuid }) => {
    const sourceEntry = findLegEntry(candidate, uuid);
    if (sourceEntry === undefined || sourceEntry.state === 'in-sync') return true;
    return present.some((leg) => leg.legUuid === uuid && knowsUpdate(leg, other));
  });
}

/**
 * Returns true if there is proof that the selected update never committed, so that assembly may
 * fall back to another superblock. The proof is a present leg that the update lists as in-sync and
 * that has missed only that update. A leg that lacks an update which it is known to have stored proves
 * nothing, because that leg was rolled back.
 *
 * For example, A is the only in-sync leg at R1/10, generation 5, and the failed leg B is re-added.
 * Update R1/11, generation 6, lists B as resyncing and reaches only B before a crash. R1/11 is
 * selected first, but no in-sync leg holds it. R1/11 is therefore
 * discarded, and R1/10 becomes authoritative. If A held R1/8, assembly would be refused.
 */
function canDiscardUpdate(
  { superblock: selected, isConfirmed }: ProbedSuperblock,
  candidates: readonly ProbedSuperblock[],
  present: readonly Superblock[],
): boolean {
  // A confirmed update has committed. So has an update that lists its own leg as inactive: that is
  // a failure notice, which is written only after the commit (../superblock/mark-faulty.ts).
  if (isConfirmed || !isActiveState(findLegEntry(selected, selected.legUuid)?.state)) return false;
  return candidates.some(({ superblock }) => {
    const entry = findLegEntry(selected, superblock.legUuid);
    if (entry?.state !== 'in-sync') return false;
    if (superblock.run === selected.run) {
      const hasLowerGeneration = superblock.generation < selected.generation;
      const isEarlierAttempt = superblock.sequence === selected.sequence && hasLowerGeneration;
      return isEarlierAttempt || superblock.sequence === selected.sequence - 1;
    }
    const isFirstUpdate = selected.sequence === selected.firstSequence;
    const isAsAtStart =
      superblock.generation === selected.startGeneration || descendsFrom(superblock, entry.last);
    // Either the leg is still as the selected incarnation found it, or the leg holds a different
    // update with the same parent, as after two interrupted activations.
    return (
      (isFirstUpdate && isAsAtStart && knowsUpdate(selected, superblock)) ||
      isAbortedUpdate(selected, superblock, present)
    );
  });
}

/**
 * Returns the newest update that a leg is known to have stored: the selected update itself if that
 * update is confirmed and lists the leg as active, and otherwise the update in the leg's entry.
 *
 * A mirror refreshes its superblock about every 10 seconds while clients write
 * (../bitmap/lazy-clear.ts), so that an image of a leg soon falls behind and a restore is detected.
 */
function getLastStoredUpdate(
  { state, last }: LegEntry,
  { superblock, isConfirmed }: ProbedSuperblock,
): UpdateId {
  const { run, sequence } = isConfirmed && isActiveState(state) ? superblock : last;
  return { run, sequence };
}

/**
 * Returns true if a leg that lacks the selected update has been in sync throughout, and a crash explains
 * the difference. The leg's superblock must descend from the last update that `entry` records for it.
 *
 * Such a leg has every acknowledged write (I5), and its bitmap has every dirty bit that a write has relied
 * on (D3). md likewise keeps a disk whose event counter is one behind. The generations can differ by more
 * here, because each further crash can interrupt the first update of another incarnation.
 *
 * The size of the mirror may differ too. A growth or a shrink has prepared all active legs before its
 * update begins (../growing.md).
 */
function hasMissedOnlyInterruptedUpdates(
  onLeg: Superblock,
  entry: LegEntry,
  { superblock: selected, isConfirmed }: ProbedSuperblock,
): boolean {
  const ownEntry = findLegEntry(onLeg, onLeg.legUuid);
  return (
    !isConfirmed &&
    entry.state === 'in-sync' &&
    ownEntry?.state === 'in-sync' &&
    ownEntry.changedGeneration === entry.changedGeneration &&
    onLeg.generation >= selected.clearedGeneration &&
    onLeg.regionSectors === selected.regionSectors &&
    canHoldMirror(getLayoutSectors(onLeg), selected)
  );
}

function classifyLeg(
  onLeg: Superblock,
  entry: LegEntry,
  selected: ProbedSuperblock,
  wasDiscarded: boolean,
  inputs: readonly LegInput[],
): Relation {
  const authoritative = selected.superblock;
  if (wasDiscarded) return 'uncommitted';
  if (knowsUpdate(authoritative, onLeg)) {
    const hasLastStoredUpdate =
      isSameAttempt(onLeg, authoritative) ||
      descendsFrom(onLeg, getLastStoredUpdate(entry, selected));
    if (isActiveState(entry.state) && !hasLastStoredUpdate) return 'rolled-back';
    if (onLeg.generation === authoritative.generation) return 'current';
    return hasMissedOnlyInterruptedUpdates(onLeg, entry, selected) ? 'current' : 'outdated';
  }
  if (isUnwrittenBranch(onLeg, authoritative, inputs)) return 'diverged-unwritten';
  // Two crashes can each have interrupted an update with the same parent, on different legs.
  const isSibling = isOneUpdatePastFork(onLeg, authoritative) && descendsFrom(onLeg, entry.last);
  if (isSibling && hasMissedOnlyInterruptedUpdates(onLeg, entry, selected)) return 'current';
  // A superblock that predates the history may be an old image, whichever rule superseded it, so
  // the leg needs a full resync. The exception is a leg that was in sync and is now inactive,
  // because `planPresentLeg` detects a rollback of that leg from the last update in the leg table.
  const leftWhileInSync = !isActiveState(entry.state) && listsSelfInSync(onLeg);
  return isBeyondHistory(authoritative, onLeg) && !leftWhileInSync
    ? 'beyond-history'
    : 'uncommitted';
}

/**
 * Returns the plan that results if `selected` is authoritative, together with the inputs that the
 * plan excludes. A leg that is too small is planned as missing. The plan may contain no in-sync
 * leg, so the caller must check for one.
 */
function buildAssembly(
  inputs: readonly LegInput[],
  probed: readonly ProbedSuperblock[],
  discarded: readonly ProbedSuperblock[],
  selected: ProbedSuperblock,
): Extract<AssemblyPlan, { kind: 'assembled' }> {
  const authoritative = selected.superblock;
  const legs = authoritative.legs.map((entry) => {
    const leg = probed.find(({ superblock }) => superblock.legUuid === entry.uuid);
    const deviceSectors =
      leg === undefined ? 0 : chooseDeviceSectors(inputs[leg.input], leg, authoritative);
    const lastStored = getLastStoredUpdate(entry, selected);
    if (leg === undefined || deviceSectors === 0) return planMissingLeg(entry, lastStored);
    const relation = classifyLeg(leg.superblock, entry, selected, discarded.includes(leg), inputs);
    return {
      ...planPresentLeg(entry, leg, selected, relation),
      deviceSectors,
      isOlderCopy: isOlderCopy(inputs[leg.input]?.metadata, lastStored),
    };
  });
  const excluded = inputs.flatMap(({ metadata }, input) => {
    if (legs.some((plan) => plan.input === input)) return [];
    if (metadata.kind !== 'superblock')
      return [{ input, reason: describeMissingSuperblock(metadata) }];
    // If the authoritative superblock lists this leg, report the leg as too small, because that is
    // the only reason to leave a listed leg with a valid superblock out of the plan.
    const isTooSmall = findLegEntry(authoritative, metadata.superblock.legUuid) !== undefined;
    const reason = isTooSmall
      ? 'is too small, because the mirror has grown'
      : 'was removed from the mirror';
    return [{ input, reason }];
  });
  return {
    kind: 'assembled',
    authoritative,
    authoritativeInput: selected.input,
    legs,
    isClean: authoritative.clean,
    highestSequence: Math.max(...probed.map(({ superblock }) => superblock.sequence)),
    excluded,
  };
}

/**
 * Returns the device size, in sectors, that locates a leg's metadata, or 0 if the leg is too small
 * for the mirror's data and metadata.
 *
 * The size recorded in the leg's superblock is preferred, so that the metadata stays in place. If
 * the mirror has outgrown that size, the metadata must move to the current end of the device.
 */
function chooseDeviceSectors(
  input: LegInput | undefined,
  { superblock }: ProbedSuperblock,
  authoritative: Superblock,
): number {
  const { deviceSectors, dataOffsetSectors = 0 } = superblock;
  const currentSectors = Math.max(deviceSectors, input?.sectors ?? 0);
  // A leg that was inactive during a growth has not been checked for the space for its checksums.
  const state = findLegEntry(authoritative, superblock.legUuid)?.state;
  const needsChecksumSpace =
    superblock.dataSectors < authoritative.dataSectors &&
    state !== undefined &&
    !isActiveState(state);
  const fits = (sectors: number): boolean =>
    needsChecksumSpace
      ? locateChecksums(sectors - dataOffsetSectors, authoritative) !== null
      : canHoldMirror(sectors - dataOffsetSectors, authoritative);
  return [deviceSectors, currentSectors].find(fits) ?? 0;
}

/**
 * Returns the plan for a leg that is absent, unreadable or too small. A bitmap resync stays
 * possible for now, because the leg's superblock is checked when the leg returns.
 */
function planMissingLeg(entry: LegEntry, lastUpdate: UpdateId): LegPlan {
  const base = { input: null, entry, lastUpdate, onDisk: null, deviceSectors: 0 };
  return {
    ...base,
    state: 'missing',
    canResyncFromBitmap: true,
    hasKnownHistory: false,
    isOlderCopy: false,
  };
}

/**
 * Returns the plan for a present leg. A bitmap resync is allowed if all of these conditions hold:
 *
 * 1. The leg has the mirror's region size, and its data size does not exceed the mirror's.
 * 2. The leg's content is accounted for. An active leg must not be 'rolled-back', 'beyond-history'
 *    or 'diverged-unwritten'. An inactive leg must not be 'beyond-history', and must be unchanged
 *    since it became inactive.
 * 3. The leg's generation is not below the generation at which bitmap bits were last cleared (D1).
 *    An inactive leg is compared with the value from the time when it became inactive, because its
 *    out-of-sync bitmap records every region whose dirty bit was cleared after that time.
 *
 * A rolled-back leg needs a full resync even if its generation is recent, because its data can be
 * older than its superblock. A tool that copies a running leg reads the data first and the
 * superblock, which is at the end of the device, last.
 */
function planPresentLeg(
  entry: LegEntry,
  { input, superblock, copy }: ProbedSuperblock,
  selected: ProbedSuperblock,
  relation: Relation,
): Omit<LegPlan, 'deviceSectors' | 'isOlderCopy'> {
  const authoritative = selected.superblock;
  const isInactive = !isActiveState(entry.state);
  // Keep an inactive leg stale if it was failed manually, because only the operator may re-add such
  // a leg.
  const state = isInactive && entry.failedByHand ? 'stale' : NEXT_STATE[entry.state][relation];
  const minGeneration = isInactive ? entry.clearedWhenLeft : authoritative.clearedGeneration;
  // Accept a leg whose superblock records a smaller data size, because growing the mirror marks the
  // new regions dirty.
  const isCompatible =
    superblock.dataSectors <= authoritative.dataSectors &&
    superblock.regionSectors === authoritative.regionSectors;
  const { run, sequence } = entry.last;
  const hasDiverged = relation === 'diverged-unwritten';
  const isOnMainBranch = relation === 'current' || relation === 'outdated';
  const hasNotice = isOnMainBranch && hasFailureNotice(superblock, entry);
  // An inactive leg is unchanged if it holds its failure notice, its recorded last update, or a
  // later update of the same incarnation. A leg that diverged without writing must instead be
  // clean, list itself as in-sync, and know its recorded last update.
  const isUnchanged = hasDiverged
    ? superblock.clean && listsSelfInSync(superblock) && knowsUpdate(superblock, entry.last)
    : hasNotice || (superblock.run === run && superblock.sequence >= sequence);
  const isAccountedFor =
    isCompatible &&
    relation !== 'beyond-history' &&
    (isInactive ? isUnchanged : !hasDiverged && relation !== 'rolled-back');
  const canResyncFromBitmap = isAccountedFor && superblock.generation >= minGeneration;
  const isRolledBack = relation === 'rolled-back';
  const hasKnownHistory = isCompatible && (isOnMainBranch || isRolledBack);
  // Keep the recorded last update in two cases: the leg holds an earlier update of the same
  // incarnation, or the leg is stale and holds an update of another incarnation that is not its
  // failure notice. Recording what is on such a leg would make the leg look unchanged at the next
  // assembly.
  const keepsRecordedUpdate =
    superblock.run === run ? superblock.sequence < sequence : state === 'stale' && !hasNotice;
  const updateOnLeg = { run: superblock.run, sequence: superblock.sequence };
  const lastUpdate = isRolledBack
    ? getLastStoredUpdate(entry, selected)
    : keepsRecordedUpdate
      ? entry.last
      : updateOnLeg;
  const onDisk = { superblock, copy };
  return {
    input,
    state,
    canResyncFromBitmap,
    hasKnownHistory,
    lastUpdate,
    entry,
    onDisk,
  };
}

/**
 * Returns true if a leg's superblock is the failure notice for the state change that the given
 * authoritative entry records: both list the leg as inactive since the same generation.
 *
 * The entry's last update does not always reveal this, because the notice is written after the
 * update that records the failure, and only a later update can record that the notice arrived.
 */
function hasFailureNotice(superblock: Superblock, { state, changedGeneration }: LegEntry): boolean {
  const ownEntry = findLegEntry(superblock, superblock.legUuid);
  const isInactiveInBoth =
    ownEntry !== undefined && !isActiveState(ownEntry.state) && !isActiveState(state);
  return isInactiveInBoth && ownEntry.changedGeneration === changedGeneration;
}

function refuse(reason: string, wouldLoseData: boolean, isSplitBrain?: true): AssemblyPlan {
  return { kind: 'refused', reason, wouldLoseData, ...(isSplitBrain && { isSplitBrain }) };
}
