import { isActiveState, type LegState } from '../legs/leg.ts';
import { canHoldMirror } from '../format/layout.ts';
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
import {
  geometryMismatchReason,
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
  type NativeLegInput,
} from './no-divergent-writes.ts';

/** What becomes of a leg of the set. */
export interface NativeLegPlan {
  /** Which of the inputs it is; null: none of them. */
  readonly input: number | null;
  readonly state: LegState;
  /**
   * For a leg that is no member: it lacks no more than the regions its lack section names and those
   * that are dirty. False: it may lack anything.
   */
  readonly canResyncFromBitmap: boolean;
  /** How long the leg is, as far as its metadata goes: that lies at this end. */
  readonly deviceSectors: number;
  /** The ruling superblock goes back to its own: all it was ever given is in the ruler's map. */
  readonly hasKnownHistory: boolean;
  /** A copy of another day is in its place: it shows none of the last superblocks that it was given for certain. */
  readonly isRolledBack: boolean;
  /** The newest superblock that it is known to have had. */
  readonly lastUpdate: UpdateId;
  /** What the ruling superblock says of it. */
  readonly entry: LegEntry;
  /** Its own superblock, and which copy that is; null: it is not there. */
  readonly onDisk: { readonly superblock: Superblock; readonly copy: SuperblockCopy } | null;
}

export type NativeAssembly =
  | {
      readonly kind: 'assembled';
      /** The superblock whose word counts, and which input it is from. */
      readonly authoritative: Superblock;
      readonly authoritativeInput: number;
      /** In the order of the ruler's table. */
      readonly legs: readonly NativeLegPlan[];
      /** True: no region is in doubt, however the map stands. */
      readonly isClean: boolean;
      /** Sequence numbers up to this one are taken. */
      readonly highestSequence: number;
      /** Inputs that are no legs of this set any more, or whose metadata is damaged. */
      readonly excluded: readonly { readonly input: number; readonly reason: string }[];
    }
  | {
      readonly kind: 'refused';
      readonly reason: string;
      /** True: what is there could be started, and acknowledged writes would be lost. */
      readonly wouldLoseData?: boolean;
      /** True: parts were started apart. What their maps say may help. */
      readonly isSplitBrain?: boolean;
    };

/** How the superblock of a leg stands to the one that rules. */
type Relation =
  /** As of the same generation: it has seen every change of who is in sync. */
  | 'current'
  /** The ruler goes back to it. */
  | 'outdated'
  /** The ruler goes back to it, and the leg has had a later one for certain: a copy was put in its place. */
  | 'rolled-back'
  /** It goes on from the ruler, or beside it, in a superblock that was never complete on the ruler's leg. */
  | 'uncommitted'
  /** Of a past too far back to be told apart from a life of its own, but older for certain. */
  | 'beyond-history'
  /** Of a life apart in which nothing was written. */
  | 'diverged-unwritten';

/**
 * The decision table: what becomes of a leg that is there, by what the ruling superblock calls it
 * and how its own superblock stands to the ruling one.
 *
 * | the ruler says | same            | older           | ahead           | ancient, put-back | unwritten       |
 * |----------------|-----------------|-----------------|-----------------|-------------------|-----------------|
 * | in-sync        | in-sync         | resyncing delta | resyncing delta | resyncing         | resyncing       |
 * | resyncing      | resyncing delta | resyncing delta | resyncing delta | resyncing         | resyncing       |
 * | failed, missing, stale | stale delta | stale delta | stale delta     | stale             | resyncing delta |
 * | (not there)    | missing delta, whatever the ruler says                                                      |
 *
 * A leg that was failed manually stays stale in every column.
 *
 * delta: it lacks what its lack section says and what is dirty, and nothing else, if its generation is
 * not below the one since which no bit was cleared: for a leg in the set the ruler's cleared generation,
 * for one that is out the one of the time when it left; and only where it shows the last superblock it was
 * given. Else, and where the table does not say delta, it may lack anything (D1: a leg that was put back). Not
 * even its own superblock tells what it lacks: who copies a leg in use reads the data first, and that last.
 *
 * Who rules: the superblock behind which all others are, by one of these rules; of several the latest.
 *
 * | rule | `other` is behind `one` because | nothing acknowledged is lost because |
 * |---|---|---|
 * | knowsUpdate | `one` is of its run and not before it, or of a run that knew it; | it is all in `one` |
 * | | or a leg that is there knew it, and `one` goes back to that | |
 * | isHarmlessBranch | it counts a leg in sync that went on without it: the leg of | its first superblock never came to |
 * | | `one`, or one that is in sync with `one` since before the two parted, | all it was for |
 * | | and `one` goes back to what it says that leg was given last; | |
 * | | or it is the first of its life, and was for the leg of `one` | |
 * | isOrphanedUpdate | it is of a leg that is no member by it, and all its members have gone on | no member ever had it |
 * | | or have been removed, and it is one superblock beyond what `one` goes back to | |
 * | isAbortedUpdate | all it was for are here, and some had the one before it, but not it | nothing ever stood on it |
 * | isSupersededByAge | `one` forgot its run (14 are kept), is later; each has the other in; | it has seen all but the last |
 * | | or it is no member by its own word, and its members are in sync in `one`, removed, or here after it | |
 * | isUnwritten | by the map of some leg, that of `one` has missed nothing in that life apart | there is nothing |
 *
 * A leg that is no member by its own superblock holds no writes that its members lack: it can only bear
 * witness to a life of theirs. Of one that an operator has removed there is nothing to be told any more.
 *
 * If there is none, two parts of the set were started apart: refused (I11). So are two parts without a
 * leg in common where one of them never came to acknowledge: no superblock that is left can tell. If
 * no member of the ruling one is there, but one that lacks just this one superblock, then that
 * superblock was never complete and nothing was acknowledged under it: the one before rules. Else
 * refused: what is there misses writes (I7).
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

/** Decides from what was found on the legs alone. No device is touched, nothing is remembered. */
export function planAssembly(inputs: readonly NativeLegInput[]): NativeAssembly {
  const probed: ProbedSuperblock[] = [];
  for (const [input, { metadata }] of inputs.entries()) {
    if (metadata.kind !== 'superblock') continue;
    const { superblock, copy, isConfirmed = false } = metadata;
    probed.push({ input, superblock, copy, isConfirmed });
  }
  const inputError = validateInputs(inputs, probed);
  if (inputError !== null) return refuse(inputError, false);
  const present = probed.map(({ superblock }) => superblock);
  // Superblocks that were never complete, newest first: they rule nothing, their legs are `ahead`.
  const discarded: ProbedSuperblock[] = [];
  for (;;) {
    const candidates = probed.filter((leg) => !discarded.includes(leg));
    const selected = selectSuperblock(candidates, present, inputs);
    if (selected === null) return refuse(describeSplitBrain(inputs, candidates), true, true);
    const assembly = buildAssembly(inputs, probed, discarded, selected);
    const inSync = probed.filter(({ input }) =>
      assembly.legs.some((leg) => leg.input === input && leg.state === 'in-sync'),
    );
    const mismatched = inSync.find(
      ({ superblock }) => !hasSameGeometry(superblock, selected.superblock),
    );
    if (mismatched !== undefined)
      return refuse(geometryMismatchReason(inputs, selected, mismatched), false);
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

/** The candidate to which all others stand in a relation; of several the latest, then a member, then the first. */
function selectSuperblock(
  candidates: readonly ProbedSuperblock[],
  present: readonly Superblock[],
  inputs: readonly NativeLegInput[],
): ProbedSuperblock | null {
  let best: ProbedSuperblock | null = null;
  for (const candidate of candidates) {
    const { superblock } = candidate;
    const isSupersededByCandidate = (other: ProbedSuperblock): boolean =>
      (SELECTION_RULES.isSuperseded(other.superblock, superblock, present) &&
        !(other.isConfirmed && wasRolledBack(superblock, other.superblock))) ||
      isUnwrittenBranch(other.superblock, superblock, inputs);
    if (!candidates.every(isSupersededByCandidate)) continue;
    if (best === null || isPreferred(candidate, best)) best = candidate;
  }
  return best;
}

/**
 * An attempt that no member took is made again under its number, and may all the same be on some leg:
 * of two superblocks of one point the later attempt has the higher generation.
 */
function isPreferred(candidate: ProbedSuperblock, other: ProbedSuperblock): boolean {
  const { sequence, generation } = other.superblock;
  if (candidate.superblock.sequence !== sequence) return candidate.superblock.sequence > sequence;
  if (candidate.superblock.generation !== generation)
    return candidate.superblock.generation > generation;
  return listsSelfInSync(candidate.superblock) && !listsSelfInSync(other.superblock);
}

/** What no two parts of a set that were started apart may say of each other. */
export const SELECTION_RULES = {
  /** True: `other` need not rule where `one` and all that is `there` are. */
  isSuperseded(other: Superblock, candidate: Superblock, present: readonly Superblock[]): boolean {
    // What `one` has forgotten (14 runs are kept) a leg may remember to which it goes back.
    const linksToOther = (link: Superblock): boolean =>
      knowsUpdate(candidate, link) && knowsUpdate(link, other);
    return (
      present.some(linksToOther) ||
      isHarmlessBranch(other, candidate, present) ||
      isSupersededByAge(other, candidate, present)
    );
  },
};

/**
 * `other` is from a life apart from that of `one`, but nothing was acknowledged there: it counts a
 * leg in sync that never got it, the one of `one` or another that was with it ever since.
 */
function isHarmlessBranch(
  other: Superblock,
  candidate: Superblock,
  present: readonly Superblock[],
): boolean {
  if (knowsUpdate(other, candidate)) return false;
  if (isOrphanedUpdate(other, candidate) || isAbortedUpdate(other, candidate, present)) return true;
  const candidateStateInOther = findLegEntry(other, candidate.legUuid)?.state;
  // The first of a life goes to all legs of the set before anything is acknowledged, also to those being filled.
  if (
    isActiveState(candidateStateInOther) &&
    other.sequence === other.firstSequence &&
    isOneUpdatePastFork(other, candidate)
  )
    return true;
  const otherEntryInCandidate = findLegEntry(candidate, other.legUuid);
  // Removed while it was not there to be wiped, and the one superblock it alone had was never complete.
  if (otherEntryInCandidate === undefined) return candidateStateInOther === 'in-sync';
  // Each counts the other in sync: the rest of a torn superblock has made another one whole again.
  if (otherEntryInCandidate.state === 'in-sync') return candidateStateInOther === 'in-sync';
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
 * `other` is from a leg that was being filled, and all that were to fill it have gone on without
 * that superblock, or have been removed: it was cut short by a crash, and nothing ever stood on it.
 */
function isOrphanedUpdate(other: Superblock, candidate: Superblock): boolean {
  if (listsSelfInSync(other)) return false;
  return listInSyncLegs(other).every(({ uuid }) => {
    if (uuid === candidate.legUuid) return true;
    const entry = findLegEntry(candidate, uuid);
    if (entry === undefined) return isOneUpdatePastFork(other, candidate);
    // In the run of `one`, which the other never heard of; or in one between.
    const lastSeenIn = entry.state === 'in-sync' ? candidate.run : entry.last.run;
    return lastSeenIn !== other.run && other.history.every((mark) => mark.run !== lastSeenIn);
  });
}

/**
 * All legs that `other` was for are here, and none went on from it. One at least never got it, though it
 * had the superblock before it, as `one` had: it was never complete, and nothing ever stood on it.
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

/** All that `other` goes on from is in the past of `one`, up to the superblock before it. */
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

/** `one` has forgotten the run of `other`, since so many have been; then numbers must do. */
function isSupersededByAge(
  other: Superblock,
  candidate: Superblock,
  present: readonly Superblock[],
): boolean {
  if (knowsUpdate(other, candidate) || !isBeyondHistory(candidate, other)) return false;
  // Removed long ago, while it was not there to be wiped: it is left out, whatever it says.
  const entry = findLegEntry(candidate, other.legUuid);
  if (entry === undefined) return true;
  // In, it was given our superblocks: this is a copy of another day. But it may have gone on alone, without our leg.
  if (
    isActiveState(entry.state) &&
    isActiveState(findLegEntry(other, candidate.legUuid)?.state ?? 'in-sync')
  )
    return true;
  // Out, it may have been started alone, if it is a member by its own word. A member that is here speaks for itself.
  if (listsSelfInSync(other)) return false;
  return listInSyncLegs(other).every(({ uuid }) => {
    const sourceEntry = findLegEntry(candidate, uuid);
    if (sourceEntry === undefined || sourceEntry.state === 'in-sync') return true;
    return present.some((leg) => leg.legUuid === uuid && knowsUpdate(leg, other));
  });
}

/**
 * Some leg that the ruler calls in sync is there, and lacks this very superblock alone. One that says
 * of its own leg that it is out was a notice (superblock/mark-faulty.ts), and those are of complete ones only.
 */
function canDiscardUpdate(
  { superblock: selected, isConfirmed }: ProbedSuperblock,
  candidates: readonly ProbedSuperblock[],
  present: readonly Superblock[],
): boolean {
  if (isConfirmed || !isActiveState(findLegEntry(selected, selected.legUuid)?.state)) return false;
  return candidates.some(({ superblock }) => {
    if (findLegEntry(selected, superblock.legUuid)?.state !== 'in-sync') return false;
    if (superblock.run === selected.run) {
      const hasLowerGeneration = superblock.generation < selected.generation;
      const isEarlierAttempt = superblock.sequence === selected.sequence && hasLowerGeneration;
      return isEarlierAttempt || superblock.sequence === selected.sequence - 1;
    }
    const isFirstUpdate = selected.sequence === selected.firstSequence;
    const isAtStartGeneration = isFirstUpdate && superblock.generation === selected.startGeneration;
    // Or two attempts one after the other, each on another leg: neither came to all.
    return (
      (isAtStartGeneration && knowsUpdate(selected, superblock)) ||
      isAbortedUpdate(selected, superblock, present)
    );
  });
}

/**
 * The last superblock that the leg was given for certain. While the set is written there is a new one every few
 * seconds (bitmap/lazy-clear.ts): so a leg that was put back from a copy does not show it.
 */
function getLastStoredUpdate(
  { state, last }: LegEntry,
  { superblock, isConfirmed }: ProbedSuperblock,
): UpdateId {
  // It is written a second time only when all whom it calls in the set have it.
  const { run, sequence } = isConfirmed && isActiveState(state) ? superblock : last;
  return { run, sequence };
}

function classifyLeg(
  onLeg: Superblock,
  entry: LegEntry,
  selected: ProbedSuperblock,
  wasDiscarded: boolean,
  inputs: readonly NativeLegInput[],
): Relation {
  const authoritative = selected.superblock;
  if (wasDiscarded) return 'uncommitted';
  if (knowsUpdate(authoritative, onLeg)) {
    const hasLastStoredUpdate =
      isSameAttempt(onLeg, authoritative) ||
      descendsFrom(onLeg, getLastStoredUpdate(entry, selected));
    if (isActiveState(entry.state) && !hasLastStoredUpdate) return 'rolled-back';
    return onLeg.generation === authoritative.generation ? 'current' : 'outdated';
  }
  if (isUnwrittenBranch(onLeg, authoritative, inputs)) return 'diverged-unwritten';
  // A superblock that predates the history may be an old image, whichever rule superseded it, so the
  // leg needs a full resync. The exception is a leg that was in sync and is now inactive, because
  // `planPresentLeg` detects a rollback of that leg from the last update recorded in the leg table.
  const leftWhileInSync = !isActiveState(entry.state) && listsSelfInSync(onLeg);
  return isBeyondHistory(authoritative, onLeg) && !leftWhileInSync
    ? 'beyond-history'
    : 'uncommitted';
}

function buildAssembly(
  inputs: readonly NativeLegInput[],
  probed: readonly ProbedSuperblock[],
  discarded: readonly ProbedSuperblock[],
  selected: ProbedSuperblock,
): Extract<NativeAssembly, { kind: 'assembled' }> {
  const authoritative = selected.superblock;
  const legs = authoritative.legs.map((entry) => {
    const leg = probed.find(({ superblock }) => superblock.legUuid === entry.uuid);
    const deviceSectors =
      leg === undefined ? 0 : chooseDeviceSectors(inputs[leg.input], leg, authoritative);
    if (leg === undefined || deviceSectors === 0) {
      return planMissingLeg(entry);
    }
    const relation = classifyLeg(leg.superblock, entry, selected, discarded.includes(leg), inputs);
    return { ...planPresentLeg(entry, leg, selected, relation), deviceSectors };
  });
  const excluded = inputs.flatMap(({ metadata }, input) => {
    if (legs.some((plan) => plan.input === input)) return [];
    if (metadata.kind !== 'superblock')
      return [{ input, reason: describeMissingSuperblock(metadata) }];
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
 * Where the metadata of a leg is, or is to be: the set may have grown without it, and then it goes to
 * the end that the leg has now. 0: it is too short.
 */
function chooseDeviceSectors(
  input: NativeLegInput | undefined,
  { superblock }: ProbedSuperblock,
  authoritative: Superblock,
): number {
  const { deviceSectors } = superblock;
  const currentSectors = Math.max(deviceSectors, input?.sectors ?? 0);
  return (
    [deviceSectors, currentSectors].find((sectors) => canHoldMirror(sectors, authoritative)) ?? 0
  );
}

function planMissingLeg(entry: LegEntry): NativeLegPlan {
  const base = { input: null, entry, lastUpdate: entry.last, onDisk: null, deviceSectors: 0 };
  const isRolledBack = false;
  return {
    ...base,
    state: 'missing',
    canResyncFromBitmap: true,
    hasKnownHistory: false,
    isRolledBack,
  };
}

function planPresentLeg(
  entry: LegEntry,
  { input, superblock, copy }: ProbedSuperblock,
  selected: ProbedSuperblock,
  relation: Relation,
): Omit<NativeLegPlan, 'deviceSectors'> {
  const authoritative = selected.superblock;
  const isInactive = !isActiveState(entry.state);
  // Only the operator re-adds a leg that was failed manually.
  const state = isInactive && entry.failedByHand ? 'stale' : NEXT_STATE[entry.state][relation];
  const minGeneration = isInactive ? entry.clearedWhenLeft : authoritative.clearedGeneration;
  // Of a set that has grown since it lacks what is new, which is dirty until something is cleared.
  const isCompatible =
    superblock.dataSectors <= authoritative.dataSectors &&
    superblock.regionSectors === authoritative.regionSectors;
  // One that is out and was put back from a copy lacks what it had when it left, too (D1).
  const { run, sequence } = entry.last;
  const hasDiverged = relation === 'diverged-unwritten';
  const isOnMainBranch = relation === 'current' || relation === 'outdated';
  const hasNotice = isOnMainBranch && hasFailureNotice(superblock, entry);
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
    isRolledBack,
    lastUpdate,
    entry,
    onDisk,
  };
}

/** Its superblock is a notice that it is out since then. The next record would have said that it has that. */
function hasFailureNotice(superblock: Superblock, { state, changedGeneration }: LegEntry): boolean {
  const ownEntry = findLegEntry(superblock, superblock.legUuid);
  const isInactiveInBoth =
    ownEntry !== undefined && !isActiveState(ownEntry.state) && !isActiveState(state);
  return isInactiveInBoth && ownEntry.changedGeneration === changedGeneration;
}

function refuse(reason: string, wouldLoseData: boolean, isSplitBrain?: true): NativeAssembly {
  return { kind: 'refused', reason, wouldLoseData, ...(isSplitBrain && { isSplitBrain }) };
}
