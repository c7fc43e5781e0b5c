import { isIn, type LegState } from '../legs/leg.ts';
import { holdsSet } from '../format/layout.ts';
import {
  entryOf,
  goesBackTo,
  goesOnFrom,
  hasForgotten,
  isMemberBySelf,
  isSameAttempt,
  type LegEntry,
  type RunMark,
  type Superblock,
  type SuperblockCopy,
} from '../format/superblock.ts';
import {
  geometryMismatchReason,
  noMemberReason,
  refuseMixed,
  splitBrainReason,
  whyNot,
  type Found,
} from './errors.ts';
import { isInSince, isUnwritten, wasPutBack, type NativeLegInput } from './no-divergent-writes.ts';

/** What becomes of a leg of the set. */
export interface NativeLegPlan {
  /** Which of the inputs it is; null: none of them. */
  readonly input: number | null;
  readonly state: LegState;
  /**
   * For a leg that is no member: it lacks no more than the regions its lack section names and those
   * that are dirty. False: it may lack anything.
   */
  readonly deltaPossible: boolean;
  /** How long the leg is, as far as its metadata goes: that lies at this end. */
  readonly deviceSectors: number;
  /** The ruling superblock goes back to its own: all it was ever given is in the ruler's map. */
  readonly isOfOurPast: boolean;
  /** A copy of another day is in its place: it shows none of the last superblocks that it was given for certain. */
  readonly isPutBack: boolean;
  /** The newest superblock that it is known to have had. */
  readonly last: RunMark;
  /** What the ruling superblock says of it. */
  readonly entry: LegEntry;
  /** Its own superblock, and which copy that is; null: it is not there. */
  readonly own: { readonly superblock: Superblock; readonly copy: SuperblockCopy } | null;
}

export type NativeAssembly =
  | {
      readonly kind: 'assembled';
      /** The superblock whose word counts, and which input it is from. */
      readonly ruler: Superblock;
      readonly rulerInput: number;
      /** In the order of the ruler's table. */
      readonly legs: readonly NativeLegPlan[];
      /** True: no region is in doubt, however the map stands. */
      readonly membersEqual: boolean;
      /** Sequence numbers up to this one are taken. */
      readonly lastSequence: number;
      /** Inputs that are no legs of this set any more, or whose metadata is damaged. */
      readonly excluded: readonly { readonly input: number; readonly reason: string }[];
    }
  | {
      readonly kind: 'refused';
      readonly reason: string;
      /** True: what is there could be started, and acknowledged writes would be lost. */
      readonly wouldLoseData?: boolean;
      /** True: parts were started apart. What their maps say may help. */
      readonly isApart?: boolean;
    };

/** How the superblock of a leg stands to the one that rules. */
type Relation =
  /** As of the same generation: it has seen every change of who is in sync. */
  | 'same'
  /** The ruler goes back to it. */
  | 'older'
  /** The ruler goes back to it, and the leg has had a later one for certain: a copy was put in its place. */
  | 'put-back'
  /** It goes on from the ruler, or beside it, in a superblock that was never complete on the ruler's leg. */
  | 'ahead'
  /** Of a past too far back to be told apart from a life of its own, but older for certain. */
  | 'ancient'
  /** Of a life apart in which nothing was written. */
  | 'unwritten';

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
 * | goesBackTo | `one` is of its run and not before it, or of a run that knew it; | it is all in `one` |
 * | | or a leg that is there knew it, and `one` goes back to that | |
 * | isUnended | it counts a leg in sync that went on without it: the leg of | its first superblock never came to |
 * | | `one`, or one that is in sync with `one` since before the two parted, | all it was for |
 * | | and `one` goes back to what it says that leg was given last; | |
 * | | or it is the first of its life, and was for the leg of `one` | |
 * | isLeftBehind | it is of a leg that is no member by it, and all its members have gone on | no member ever had it |
 * | | or have been removed, and it is one superblock beyond what `one` goes back to | |
 * | neverCame | all it was for are here, and some had the one before it, but not it | nothing ever stood on it |
 * | isAncient | `one` forgot its run (14 are kept), is later; each has the other in; | it has seen all but the last |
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
const STATE_NOW: Readonly<Record<LegState, Readonly<Record<Relation, LegState>>>> = {
  'in-sync': {
    same: 'in-sync',
    older: 'resyncing',
    'put-back': 'resyncing',
    ahead: 'resyncing',
    ancient: 'resyncing',
    unwritten: 'resyncing',
  },
  resyncing: always('resyncing'),
  failed: always('stale'),
  missing: always('stale'),
  stale: always('stale'),
};

function always(state: LegState): Readonly<Record<Relation, LegState>> {
  return {
    same: state,
    older: state,
    'put-back': state,
    ahead: state,
    ancient: state,
    unwritten: 'resyncing',
  };
}

/** Decides from what was found on the legs alone. No device is touched, nothing is remembered. */
export function assembleNative(inputs: readonly NativeLegInput[]): NativeAssembly {
  const found: Found[] = [];
  for (const [input, { metadata }] of inputs.entries()) {
    if (metadata.kind !== 'superblock') continue;
    const { superblock, copy, isWhole = false } = metadata;
    found.push({ input, superblock, copy, isWhole });
  }
  const mixed = refuseMixed(inputs, found);
  if (mixed !== null) return refused(mixed, false);
  const there = found.map(({ superblock }) => superblock);
  // Superblocks that were never complete, newest first: they rule nothing, their legs are `ahead`.
  const incomplete: Found[] = [];
  for (;;) {
    const candidates = found.filter((each) => !incomplete.includes(each));
    const ruler = findRuler(candidates, there, inputs);
    if (ruler === null) return refused(splitBrainReason(inputs, candidates), true, true);
    const assembly = underRuler(inputs, found, incomplete, ruler);
    const inSync = found.filter(({ input }) =>
      assembly.legs.some((leg) => leg.input === input && leg.state === 'in-sync'),
    );
    const mismatched = inSync.find(
      ({ superblock }) => !hasSameGeometry(superblock, ruler.superblock),
    );
    if (mismatched !== undefined)
      return refused(geometryMismatchReason(inputs, ruler, mismatched), false);
    if (inSync.length > 0) return assembly;
    const same = candidates.filter((each) => isSameAttempt(each.superblock, ruler.superblock));
    if (!isIncomplete(ruler, candidates, there))
      return refused(noMemberReason(inputs, ruler), true);
    incomplete.push(...same);
  }
}

function hasSameGeometry(a: Superblock, b: Superblock): boolean {
  return a.dataSectors === b.dataSectors && a.regionSectors === b.regionSectors;
}

/** The candidate to which all others stand in a relation; of several the latest, then a member, then the first. */
function findRuler(
  candidates: readonly Found[],
  there: readonly Superblock[],
  inputs: readonly NativeLegInput[],
): Found | null {
  let best: Found | null = null;
  for (const one of candidates) {
    const { superblock } = one;
    const isBehind = (other: Found): boolean =>
      (RULES.isBehind(other.superblock, superblock, there) &&
        !(other.isWhole && wasPutBack(superblock, other.superblock))) ||
      isUnwritten(other.superblock, superblock, inputs);
    if (!candidates.every(isBehind)) continue;
    if (best === null || isAbove(one, best)) best = one;
  }
  return best;
}

/**
 * An attempt that no member took is made again under its number, and may all the same be on some leg:
 * of two superblocks of one point the later attempt has the higher generation.
 */
function isAbove(one: Found, other: Found): boolean {
  const { sequence, generation } = other.superblock;
  if (one.superblock.sequence !== sequence) return one.superblock.sequence > sequence;
  if (one.superblock.generation !== generation) return one.superblock.generation > generation;
  return isMemberBySelf(one.superblock) && !isMemberBySelf(other.superblock);
}

/** What no two parts of a set that were started apart may say of each other. */
export const RULES = {
  /** True: `other` need not rule where `one` and all that is `there` are. */
  isBehind(other: Superblock, one: Superblock, there: readonly Superblock[]): boolean {
    // What `one` has forgotten (14 runs are kept) a leg may remember to which it goes back.
    const isRemembered = (leg: Superblock): boolean =>
      goesBackTo(one, leg) && goesBackTo(leg, other);
    return there.some(isRemembered) || isUnended(other, one, there) || isAncient(other, one, there);
  },
};

/**
 * `other` is from a life apart from that of `one`, but nothing was acknowledged there: it counts a
 * leg in sync that never got it, the one of `one` or another that was with it ever since.
 */
function isUnended(other: Superblock, one: Superblock, there: readonly Superblock[]): boolean {
  if (goesBackTo(other, one)) return false;
  if (isLeftBehind(other, one) || neverCame(other, one, there)) return true;
  const theyOfUs = entryOf(other, one.legUuid)?.state;
  // The first of a life goes to all legs of the set before anything is acknowledged, also to those being filled.
  if (isIn(theyOfUs) && other.sequence === other.runStart && isOneBeyond(other, one)) return true;
  const weOfThem = entryOf(one, other.legUuid);
  // Removed while it was not there to be wiped, and the one superblock it alone had was never complete.
  if (weOfThem === undefined) return theyOfUs === 'in-sync';
  // Each counts the other in sync: the rest of a torn superblock has made another one whole again.
  if (weOfThem.state === 'in-sync') return theyOfUs === 'in-sync';
  const hasMissedIt = ({ uuid, state, changedGeneration }: LegEntry): boolean =>
    uuid === one.legUuid || (state === 'in-sync' && changedGeneration < weOfThem.changedGeneration);
  return one.legs.some((leg) => hasMissedIt(leg) && isInSince(entryOf(other, leg.uuid), leg, one));
}

/**
 * `other` is from a leg that was being filled, and all that were to fill it have gone on without
 * that superblock, or have been removed: it was cut short by a crash, and nothing ever stood on it.
 */
function isLeftBehind(other: Superblock, one: Superblock): boolean {
  if (isMemberBySelf(other)) return false;
  return membersOf(other).every(({ uuid }) => {
    if (uuid === one.legUuid) return true;
    const entry = entryOf(one, uuid);
    if (entry === undefined) return isOneBeyond(other, one);
    // In the run of `one`, which the other never heard of; or in one between.
    const run = entry.state === 'in-sync' ? one.run : entry.last.run;
    return run !== other.run && other.history.every((mark) => mark.run !== run);
  });
}

/**
 * All legs that `other` was for are here, and none went on from it. One at least never got it, though it
 * had the superblock before it, as `one` had: it was never complete, and nothing ever stood on it.
 */
function neverCame(other: Superblock, one: Superblock, there: readonly Superblock[]): boolean {
  if (!isOneBeyond(other, one)) return false;
  const isFirst = other.sequence === other.runStart;
  const wasFor = ({ state }: LegEntry): boolean => (isFirst ? isIn(state) : state === 'in-sync');
  let isMissed = false;
  for (const { uuid } of other.legs.filter(wasFor)) {
    const own = there.find(({ legUuid }) => legUuid === uuid);
    if (own === undefined) return false;
    if (isSameAttempt(own, other)) continue;
    if (goesOnFrom(own, other) || !isOneBeyond(other, own)) return false;
    isMissed = true;
  }
  return isMissed;
}

/** All that `other` goes on from is in the past of `one`, up to the superblock before it. */
function isOneBeyond(other: Superblock, one: Superblock): boolean {
  const isFirst = other.sequence === other.runStart;
  const before = isFirst ? other.history[0] : { run: other.run, sequence: other.sequence - 1 };
  return [one, ...one.history].some(
    ({ run, sequence }) => run === before?.run && sequence === before.sequence,
  );
}

function membersOf({ legs }: Superblock): readonly LegEntry[] {
  return legs.filter(({ state }) => state === 'in-sync');
}

/** `one` has forgotten the run of `other`, since so many have been; then numbers must do. */
function isAncient(other: Superblock, one: Superblock, there: readonly Superblock[]): boolean {
  if (goesBackTo(other, one) || !hasForgotten(one, other)) return false;
  // Removed long ago, while it was not there to be wiped: it is left out, whatever it says.
  const entry = entryOf(one, other.legUuid);
  if (entry === undefined) return true;
  // In, it was given our superblocks: this is a copy of another day. But it may have gone on alone, without our leg.
  if (isIn(entry.state) && isIn(entryOf(other, one.legUuid)?.state ?? 'in-sync')) return true;
  // Out, it may have been started alone, if it is a member by its own word. A member that is here speaks for itself.
  if (isMemberBySelf(other)) return false;
  return membersOf(other).every(({ uuid }) => {
    const member = entryOf(one, uuid);
    if (member === undefined || member.state === 'in-sync') return true;
    return there.some((leg) => leg.legUuid === uuid && goesBackTo(leg, other));
  });
}

/**
 * Some leg that the ruler calls in sync is there, and lacks this very superblock alone. One that says
 * of its own leg that it is out was a notice (superblock/mark-faulty.ts), and those are of complete ones only.
 */
function isIncomplete(
  { superblock: ruler, isWhole }: Found,
  candidates: readonly Found[],
  there: readonly Superblock[],
): boolean {
  if (isWhole || !isIn(entryOf(ruler, ruler.legUuid)?.state)) return false;
  return candidates.some(({ superblock }) => {
    if (entryOf(ruler, superblock.legUuid)?.state !== 'in-sync') return false;
    if (superblock.run === ruler.run) {
      const isEarlierAttempt = superblock.generation < ruler.generation;
      const isSameNumber = superblock.sequence === ruler.sequence && isEarlierAttempt;
      return isSameNumber || superblock.sequence === ruler.sequence - 1;
    }
    const isFirst = ruler.sequence === ruler.runStart;
    const isNext = isFirst && superblock.generation === ruler.runGeneration;
    // Or two attempts one after the other, each on another leg: neither came to all.
    return (isNext && goesBackTo(ruler, superblock)) || neverCame(ruler, superblock, there);
  });
}

/**
 * The last superblock that the leg was given for certain. While the set is written there is a new one every few
 * seconds (bitmap/lazy-clear.ts): so a leg that was put back from a copy does not show it.
 */
function lastGiven({ state, last }: LegEntry, { superblock, isWhole }: Found): RunMark {
  // It is written a second time only when all whom it calls in the set have it.
  const { run, sequence } = isWhole && isIn(state) ? superblock : last;
  return { run, sequence };
}

function relationOf(
  one: Superblock,
  entry: LegEntry,
  found: Found,
  isAhead: boolean,
  inputs: readonly NativeLegInput[],
): Relation {
  const ruler = found.superblock;
  if (isAhead) return 'ahead';
  if (goesBackTo(ruler, one)) {
    const isLatest = isSameAttempt(one, ruler) || goesOnFrom(one, lastGiven(entry, found));
    if (isIn(entry.state) && !isLatest) return 'put-back';
    return one.generation === ruler.generation ? 'same' : 'older';
  }
  if (isUnwritten(one, ruler, inputs)) return 'unwritten';
  // A superblock that predates the history may be an old image, whichever rule superseded it, so the
  // leg needs a full resync. The exception is a leg that was in sync and is now inactive, because
  // `planLeg` detects a rollback of that leg from the last update recorded in the leg table.
  const leftWhileInSync = !isIn(entry.state) && isMemberBySelf(one);
  return hasForgotten(ruler, one) && !leftWhileInSync ? 'ancient' : 'ahead';
}

function underRuler(
  inputs: readonly NativeLegInput[],
  found: readonly Found[],
  incomplete: readonly Found[],
  ruler: Found,
): Extract<NativeAssembly, { kind: 'assembled' }> {
  const rules = ruler.superblock;
  const legs = rules.legs.map((entry) => {
    const one = found.find(({ superblock }) => superblock.legUuid === entry.uuid);
    const deviceSectors = one === undefined ? 0 : placeOf(inputs[one.input], one, rules);
    if (one === undefined || deviceSectors === 0) {
      return missingLeg(entry);
    }
    const relation = relationOf(one.superblock, entry, ruler, incomplete.includes(one), inputs);
    return { ...planLeg(entry, one, ruler, relation), deviceSectors };
  });
  const excluded = inputs.flatMap(({ metadata }, input) => {
    if (legs.some((leg) => leg.input === input)) return [];
    if (metadata.kind !== 'superblock') return [{ input, reason: whyNot(metadata) }];
    const isShort = entryOf(rules, metadata.superblock.legUuid) !== undefined;
    const reason = isShort
      ? 'is too small, because the mirror has grown'
      : 'was removed from the mirror';
    return [{ input, reason }];
  });
  return {
    kind: 'assembled',
    ruler: rules,
    rulerInput: ruler.input,
    legs,
    membersEqual: rules.clean,
    lastSequence: Math.max(...found.map(({ superblock }) => superblock.sequence)),
    excluded,
  };
}

/**
 * Where the metadata of a leg is, or is to be: the set may have grown without it, and then it goes to
 * the end that the leg has now. 0: it is too short.
 */
function placeOf(
  input: NativeLegInput | undefined,
  { superblock }: Found,
  rules: Superblock,
): number {
  const { deviceSectors } = superblock;
  const now = Math.max(deviceSectors, input?.sectors ?? 0);
  return [deviceSectors, now].find((sectors) => holdsSet(sectors, rules)) ?? 0;
}

function missingLeg(entry: LegEntry): NativeLegPlan {
  const rest = { input: null, entry, last: entry.last, own: null, deviceSectors: 0 };
  const isPutBack = false;
  return { ...rest, state: 'missing', deltaPossible: true, isOfOurPast: false, isPutBack };
}

function planLeg(
  entry: LegEntry,
  { input, superblock, copy }: Found,
  found: Found,
  relation: Relation,
): Omit<NativeLegPlan, 'deviceSectors'> {
  const ruler = found.superblock;
  const isOut = !isIn(entry.state);
  // Only the operator re-adds a leg that was failed manually.
  const state = isOut && entry.failedByHand ? 'stale' : STATE_NOW[entry.state][relation];
  const cleared = isOut ? entry.clearedWhenLeft : ruler.clearedGeneration;
  // Of a set that has grown since it lacks what is new, which is dirty until something is cleared.
  const fits =
    superblock.dataSectors <= ruler.dataSectors && superblock.regionSectors === ruler.regionSectors;
  // One that is out and was put back from a copy lacks what it had when it left, too (D1).
  const { run, sequence } = entry.last;
  const isApart = relation === 'unwritten';
  const isOurs = relation === 'same' || relation === 'older';
  const isTold = isOurs && wasTold(superblock, entry);
  const isAsItLeft = isApart
    ? superblock.clean && isMemberBySelf(superblock) && goesBackTo(superblock, entry.last)
    : isTold || (superblock.run === run && superblock.sequence >= sequence);
  const isKnown =
    fits && relation !== 'ancient' && (isOut ? isAsItLeft : !isApart && relation !== 'put-back');
  const deltaPossible = isKnown && superblock.generation >= cleared;
  const isPutBack = relation === 'put-back';
  const isOfOurPast = fits && (isOurs || isPutBack);
  const isBehind =
    superblock.run === run ? superblock.sequence < sequence : state === 'stale' && !isTold;
  const shown = { run: superblock.run, sequence: superblock.sequence };
  const last = isPutBack ? lastGiven(entry, found) : isBehind ? entry.last : shown;
  const own = { superblock, copy };
  return { input, state, deltaPossible, isOfOurPast, isPutBack, last, entry, own };
}

/** Its superblock is a notice that it is out since then. The next record would have said that it has that. */
function wasTold(superblock: Superblock, { state, changedGeneration }: LegEntry): boolean {
  const own = entryOf(superblock, superblock.legUuid);
  const isOut = own !== undefined && !isIn(own.state) && !isIn(state);
  return isOut && own.changedGeneration === changedGeneration;
}

function refused(reason: string, wouldLoseData: boolean, isApart?: true): NativeAssembly {
  return { kind: 'refused', reason, wouldLoseData, ...(isApart && { isApart }) };
}
