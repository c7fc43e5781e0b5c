/**
 * Decides whether a leg may be trusted or overwritten. Every command that gives a mirror a leg asks
 * `decideLeg`, which performs no I/O, and no later step changes the verdict.
 *
 * Each purpose has an ordered list of rules over the facts in facts.ts. The first rule that applies gives
 * the verdict, so a rule can assume that none above it has applied. The last rule always applies.
 *
 * An `unknown` fact never permits overwriting a device that lacks the leg's superblock, unless `--force` is
 * given. It is no evidence against a leg either, so that a bad sector costs no redundancy.
 */
import { assert } from '../../../core/base/assert.ts';
import type { LegRefusalReason } from '../../../core/control/refusal.ts';
import { evaluate, type Is, type LegFacts, type Question } from './facts.ts';

export interface CreatePurpose {
  readonly kind: 'create';
  readonly by: 'operator' | 'force';
  /** `from` is the leg that `--from` names, and `first` the first leg with `--read-only` or `--assume-clean`. */
  readonly role: 'first' | 'from' | 'other';
  readonly assumeClean: boolean;
  readonly hasExplicitSize: boolean;
  readonly isReadOnly: boolean;
}

/** A read-only mirror starts even if every leg was modified, because it overwrites nothing. */
export interface StartPurpose {
  readonly kind: 'start';
  readonly isReadOnly: boolean;
}

/** Who asks for an add or re-add: the daemon's retry, an operator, or an operator with `--force`. */
export type AddInitiator = 'automatic' | 'operator' | 'force';

/** An `add` gives a running mirror a new leg, and a `re-add` reactivates an inactive one. */
interface AddPurpose {
  readonly kind: 'add' | 're-add';
  readonly by: AddInitiator;
}

export type LegPurpose = CreatePurpose | StartPurpose | AddPurpose;

/**
 * What speaks against a leg's data, from the least to the most:
 *
 * - `touched`: a write is possible. Usually the time of a file has changed, and not all of its data was verified.
 * - `rolled-back`: the leg has lost writes that it had reported as durable.
 * - `modified`: the leg shows a write by another program, or corruption that looks like one.
 */
const DOUBT_ORDER = ['none', 'touched', 'rolled-back', 'modified'] as const;
type Doubt = (typeof DOUBT_ORDER)[number];
export type Suspicion = Exclude<Doubt, 'none'>;

/**
 * - `in-sync`: the leg's data is the mirror's. With a suspicion, a scrub or a resync compares all regions.
 * - `adopt`: the leg's data becomes the mirror's, whatever the checksums and the bitmaps say.
 * - `bitmap-resync`: the leg's data is trusted, except in the regions that the bitmaps list.
 * - `full-resync`: the leg is overwritten.
 * - `leave-out`: the mirror starts without the leg, and does not write to it.
 * - `refuse`: the whole command fails.
 *
 * A leg that is inactive at a start is resynced only after a re-add, which decides again.
 */
export type LegVerdict =
  | {
      readonly kind: 'in-sync' | 'adopt' | 'bitmap-resync' | 'full-resync';
      readonly suspicion?: Suspicion | undefined;
    }
  | { readonly kind: 'leave-out' | 'refuse'; readonly reason: LegRefusalReason };

/** A verdict, with the name of the rule that gave it. */
export type LegDecision = LegVerdict & { readonly rule: string };

interface Rule<Purpose> {
  readonly name: string;
  readonly when: (is: Is, purpose: Purpose) => boolean;
  readonly verdict: LegVerdict | ((is: Is) => LegVerdict);
}

/** Returns the verdict on a leg, or the next fact that the verdict depends on. */
export function decideLeg(facts: LegFacts, purpose: LegPurpose): LegDecision | Question {
  return evaluate(facts, (is) => {
    switch (purpose.kind) {
      case 'create':
        return applyFirstRule(CREATE_RULES, is, purpose);
      case 'add':
        return applyFirstRule(ADD_RULES, is, purpose);
      case 'start':
        return applyFirstRule(START_RULES, is, purpose);
      case 're-add':
        return applyFirstRule(RE_ADD_RULES, is, purpose);
    }
  });
}

/**
 * Returns the verdict on each present leg of a mirror that starts, or the next fact that a verdict depends on,
 * with the index of its leg.
 */
export function decideStart(
  legs: readonly LegFacts[],
  purpose: StartPurpose,
): readonly LegDecision[] | (Question & { readonly leg: number }) {
  const ranks: number[] = [];
  for (const [leg, facts] of legs.entries()) {
    const rank = evaluate(facts, (is) =>
      is('state', 'in-sync') ? DOUBT_ORDER.indexOf(assessDoubt(is)) : Infinity,
    );
    if (typeof rank !== 'number') return { ...rank, leg };
    ranks.push(rank);
  }
  const verdicts: LegDecision[] = [];
  for (const [leg, facts] of legs.entries()) {
    const hasBetterPeer = ranks[leg] === Math.min(...ranks) ? 'no' : 'yes';
    const verdict = decideLeg({ ...facts, hasBetterPeer }, purpose);
    if (verdict.kind === 'ask') return { ...verdict, leg };
    verdicts.push(verdict);
  }
  return verdicts;
}

function applyFirstRule<P>(rules: readonly Rule<P>[], is: Is, purpose: P): LegDecision {
  const rule = rules.find(({ when }) => when(is, purpose));
  assert(rule !== undefined, 'the last rule of a list must always apply');
  const verdict = typeof rule.verdict === 'function' ? rule.verdict(is) : rule.verdict;
  return { ...verdict, rule: rule.name };
}

const IN_SYNC = { kind: 'in-sync' } as const;
const BITMAP_RESYNC = { kind: 'bitmap-resync' } as const;
const FULL_RESYNC = { kind: 'full-resync' } as const;
const refuse = (reason: LegRefusalReason): LegVerdict => ({ kind: 'refuse', reason });
const leaveOut = (reason: LegRefusalReason): LegVerdict => ({ kind: 'leave-out', reason });
const always = (): boolean => true;

/** The setup is repeated after a reinstall, or the wrong disk is named. Not even --force overwrites it. */
const CURRENT_LEG: Rule<unknown> = {
  name: 'current-leg',
  when: (is) => is('superblock', 'foreign') && is('isCurrentElsewhere', 'yes'),
  verdict: refuse('current-leg'),
};

/** The same mistake, but the legs were partitions, and the command names their disks. */
const CURRENT_PARTITION: Rule<unknown> = {
  name: 'current-partition',
  when: (is) => is('hasCurrentPartition', 'yes'),
  verdict: refuse('current-leg'),
};

/** The disk holds data without a signature, such as plain dm-crypt or a tar archive. */
const UNRECOGNIZED_DATA: Rule<unknown> = {
  name: 'unrecognized-data',
  when: (is) => !is('sample', 'zeros'),
  verdict: (is) => refuse(is('sample', 'unknown') ? 'unchecked' : 'has-data'),
};

// A new mirror.

export const CREATE_RULES: readonly Rule<CreatePurpose>[] = [
  {
    // Two plain images are exported with --read-only. Nothing is written, so nothing can be lost.
    name: 'read-only-source',
    when: (_, purpose) => purpose.isReadOnly && keepsData(purpose),
    verdict: IN_SYNC,
  },
  {
    // The second of those images may differ from the first, and cannot be resynced.
    name: 'read-only-copy',
    when: (_, { isReadOnly }) => isReadOnly,
    verdict: leaveOut('has-data'),
  },
  CURRENT_LEG,
  {
    ...CURRENT_PARTITION,
    when: (is, purpose) => !keepsData(purpose) && CURRENT_PARTITION.when(is, purpose),
  },
  {
    // The operator names an outdated leg of a mirror. With --force, the caller erases the superblock,
    // because `dmio assemble` would otherwise trust the leg after this mirror had overwritten it.
    name: 'leg-of-a-mirror',
    when: (is, { by }) => by !== 'force' && !is('superblock', 'none'),
    verdict: refuseSuperblock,
  },
  {
    // The operator types /dev/sdc instead of /dev/sdd, and sdc has a filesystem. This includes
    // --assume-clean, because nothing checks that the other legs have the same filesystem.
    name: 'recognized-data',
    when: (is, purpose) => mustBeUnused(purpose) && !is('signature', 'none'),
    verdict: refuseSignature,
  },
  {
    // --assume-clean erases nothing.
    ...UNRECOGNIZED_DATA,
    when: (is, purpose) =>
      mustBeUnused(purpose) && !purpose.assumeClean && UNRECOGNIZED_DATA.when(is, purpose),
  },
  {
    // A filesystem fills the --from disk, so the metadata would overwrite its end. Neither --force nor
    // --size permits that.
    name: 'cuts-off-recognized-data',
    when: (is, purpose) => keepsData(purpose) && is('overhang', 'content', 'unknown'),
    verdict: refuse('too-large'),
  },
  {
    // The same for data without a signature. The damaged metadata of an earlier mirror is not data.
    name: 'cuts-off-unrecognized-data',
    when: (is, purpose) =>
      keepsData(purpose) &&
      is('overhang', 'unidentified') &&
      !mayCutOffLeftovers(purpose) &&
      !is('superblock', 'damaged') &&
      !is('tail', 'zeros'),
    verdict: refuse('too-large'),
  },
  {
    // --assume-clean names one file with data, and another that does not exist yet.
    name: 'false-assume-clean',
    when: (is, { assumeClean }) =>
      assumeClean && is('hasEmptyLeg', 'yes') && !is('sample', 'zeros'),
    verdict: refuse('not-identical'),
  },
  {
    // The operator mirrors an existing disk with --from.
    name: 'source',
    when: (_, purpose) => keepsData(purpose),
    verdict: IN_SYNC,
  },
  {
    // The leg is blank, or --force gives up its data. It is zeroed or becomes a copy of the source.
    name: 'expendable',
    when: always,
    verdict: FULL_RESYNC,
  },
];

/** Returns true if the leg's present data becomes the data of the new mirror. */
function keepsData({ role, assumeClean }: CreatePurpose): boolean {
  return role !== 'other' || assumeClean;
}

/** Returns true unless the operator has said what becomes of the leg's data, with --force or --from. */
function mustBeUnused({ by, role }: CreatePurpose): boolean {
  return by !== 'force' && role !== 'from';
}

/**
 * Returns true if data without a signature beyond --size counts as left over from an earlier use. That is
 * never so on the --from leg, whose data the operator has asked to keep.
 */
function mayCutOffLeftovers({ hasExplicitSize, role }: CreatePurpose): boolean {
  return hasExplicitSize && role !== 'from';
}

function refuseSuperblock(is: Is): LegVerdict {
  return refuse(is('superblock', 'unknown') ? 'unreachable' : 'foreign-superblock');
}

function refuseSignature(is: Is): LegVerdict {
  return refuse(is('signature', 'unknown') ? 'unchecked' : 'has-data');
}

// A new leg for a running mirror.

export const ADD_RULES: readonly Rule<AddPurpose>[] = [
  CURRENT_LEG,
  CURRENT_PARTITION,
  {
    // The operator reuses an old disk, and says so.
    name: 'forced',
    when: (_, { by }) => by === 'force',
    verdict: FULL_RESYNC,
  },
  {
    // The disk is an outdated leg of a mirror, or a copy of a leg of this one.
    name: 'leg-of-a-mirror',
    when: (is) => !is('superblock', 'none'),
    verdict: refuseSuperblock,
  },
  {
    // The operator names the wrong disk, which has a filesystem.
    name: 'recognized-data',
    when: (is) => !is('signature', 'none'),
    verdict: refuseSignature,
  },
  UNRECOGNIZED_DATA,
  {
    // The disk is blank.
    name: 'unused',
    when: always,
    verdict: FULL_RESYNC,
  },
];

// A mirror that starts.
//
// Nothing that a power cut can produce counts against a leg here. The mirror itself orders such legs.
//
// Each in-sync leg is a consistent image, but after an outside write a mixture of their blocks need not be. If a
// mount has replayed the journal on leg A, then A's empty journal and B's old inodes together have lost the
// files. A leg with more doubt than another is therefore the source of nothing.

export const START_RULES: readonly Rule<StartPurpose>[] = [
  {
    // Someone has mounted the leg. The holder is not a dmiod that has served requests from the leg,
    // because such a daemon first records in the superblock that it lacks the other legs.
    name: 'held-by-a-program',
    when: (is) => is('state', 'contested') && is('holder', 'idle'),
    verdict: leaveOut('in-use'),
  },
  {
    // A second dmiod may be running the mirror from this leg. Starting here too would be a split brain.
    name: 'held-by-a-daemon',
    when: (is) => is('state', 'contested'),
    verdict: refuse('in-use'),
  },
  {
    // The operator adopts a leg that has missed writes.
    name: 'adopted-stale-leg',
    when: (is) => is('adoption', 'this-leg') && !is('state', 'in-sync'),
    verdict: refuse('stale'),
  },
  {
    // The operator has repaired the filesystem on this leg in a live system, and wants to keep the result.
    name: 'adopted',
    when: (is) => is('adoption', 'this-leg'),
    verdict: (is) => ({
      kind: 'adopt',
      suspicion: mayHaveChangedData(is) ? 'modified' : undefined,
    }),
  },
  {
    // The disk has been wiped or given a new filesystem, so it may be meant for something else now.
    name: 'overwritten-label',
    when: (is) =>
      is('label', 'overwritten') && (is('adoption', 'other-leg') || is('hasBetterPeer', 'yes')),
    verdict: leaveOut('has-data'),
  },
  {
    // The adopted leg can differ from this one anywhere.
    name: 'not-adopted',
    when: (is) => is('adoption', 'other-leg'),
    verdict: FULL_RESYNC,
  },
  {
    // The leg is absent, and a dd clone has taken its place. The clone may be someone's backup.
    name: 'older-copy',
    when: (is, { isReadOnly }) => !isReadOnly && is('recency', 'older-copy'),
    verdict: leaveOut('older-copy'),
  },
  {
    // The usual case, after a clean stop or a crash.
    name: 'intact-source',
    when: (is) => assessDoubt(is) === 'none' && is('state', 'in-sync'),
    verdict: IN_SYNC,
  },
  {
    // The leg had failed or was resyncing, and only the mirror has written to it.
    name: 'intact-target',
    when: (is) => assessDoubt(is) === 'none',
    verdict: resyncAsNeeded,
  },
  {
    // The disk has ignored flushes before a power cut.
    name: 'rolled-back',
    when: (is) => assessDoubt(is) === 'rolled-back' && is('hasBetterPeer', 'yes'),
    verdict: { kind: 'full-resync', suspicion: 'rolled-back' },
  },
  {
    // The leg was mounted, and another leg was not. The leg may have the only copy of new files.
    name: 'outside-write',
    when: (is) => is('hasBetterPeer', 'yes'),
    verdict: leaveOut('modified'),
  },
  {
    // Every in-sync leg was mounted. The checksums would undo a part of each leg's changes, and would
    // turn the filesystem's superblock into a bad block, so the operator has to adopt one leg. A read-only
    // mirror repairs nothing, and is the way to rescue the data if the changes are really corruption.
    name: 'all-sources-changed',
    when: (is, { isReadOnly }) => !isReadOnly && assessDoubt(is) !== 'touched',
    verdict: refuse('modified-source'),
  },
  {
    // All leg files were touched or enlarged, and none shows a write. A time alone must not stop a mirror.
    name: 'best-remaining-source',
    when: always,
    verdict: (is) => ({ kind: 'in-sync', suspicion: findSuspicion(is) }),
  },
];

/** A leg that was restored from an old image of itself lacks more than the bitmaps list. */
function resyncAsNeeded(is: Is): LegVerdict {
  return is('bitmap', 'complete') ? BITMAP_RESYNC : FULL_RESYNC;
}

function assessDoubt(is: Is): Doubt {
  if (showsOutsideWrite(is)) return isCorruptLastFile(is) ? 'touched' : 'modified';
  if (is('state', 'in-sync') && !is('recency', 'current')) return 'rolled-back';
  return is('stamp', 'changed') && is('body', 'unknown') ? 'touched' : 'none';
}

function findSuspicion(is: Is): Suspicion | undefined {
  const doubt = assessDoubt(is);
  return doubt === 'none' ? undefined : doubt;
}

/**
 * Returns true if another program has written to the leg. The data behind a label cannot be written by accident,
 * and is not examined. Neither is that of a file with an unchanged stamp: a change without a write is corruption,
 * which the mirror repairs.
 */
function showsOutsideWrite(is: Is): boolean {
  if (!is('label', 'none')) return is('label', 'overwritten');
  if (is('stamp', 'same', 'left-out')) return is('stamp', 'left-out');
  return is('head', 'modified') || (is('stamp', 'changed', 'late') && is('body', 'modified'));
}

/** Returns true if the time of the only in-sync file shows no write. One corrupt block must not stop its mirror. */
function isCorruptLastFile(is: Is): boolean {
  if (!is('label', 'none') || !is('state', 'in-sync')) return false;
  return is('stamp', 'early') && is('isOnlySource', 'yes');
}

/** Returns true unless the data of an adopted leg, with or without a label, is provably as the mirror left it. */
function mayHaveChangedData(is: Is): boolean {
  if (is('stamp', 'same')) return false;
  return (is('label', 'none') && showsOutsideWrite(is)) || !is('body', 'intact');
}

// An inactive leg that returns to a running mirror. The device at its path may be another one by now.

export const RE_ADD_RULES: readonly Rule<AddPurpose>[] = [
  {
    // The server of an export does not answer. Not even --force helps.
    name: 'unreachable',
    when: (is) => is('superblock', 'unknown'),
    verdict: refuse('unreachable'),
  },
  CURRENT_LEG,
  {
    // A dd clone has been connected, or a server exports an older image. It may be someone's backup.
    name: 'older-copy',
    when: (is, { by }) =>
      by === 'automatic' && is('superblock', 'own') && is('recency', 'older-copy'),
    verdict: refuse('older-copy'),
  },
  {
    // The usual case: a cable was loose, or a server has restarted.
    name: 'unchanged',
    when: (is) => is('superblock', 'own') && assessDoubt(is) === 'none' && is('exportData', 'kept'),
    verdict: resyncAsNeeded,
  },
  {
    // The server of an export has lost writes that it had reported as durable.
    name: 'rolled-back',
    when: (is) => is('superblock', 'own') && assessDoubt(is) === 'none',
    verdict: FULL_RESYNC,
  },

  // The device is not as the mirror left it. Only an operator may give up what it holds.
  {
    // On the leg itself, the partitions are the mirror's data.
    ...CURRENT_PARTITION,
    when: (is, purpose) =>
      purpose.by === 'force' && !isStillTheLeg(is) && CURRENT_PARTITION.when(is, purpose),
  },
  {
    // The operator resolves a split brain, or gives up whatever else is on the device.
    name: 'forced',
    when: (_, { by }) => by === 'force',
    verdict: FULL_RESYNC,
  },
  {
    // The path now leads to an outdated leg of another mirror, or the leg has run alone (a split brain).
    name: 'foreign-superblock',
    when: (is) => is('superblock', 'foreign'),
    verdict: refuse('foreign-superblock'),
  },
  {
    // Someone has mounted the leg, so it may have the only copy of new files.
    name: 'outside-write',
    when: (is, { by }) => by === 'automatic' && isStillTheLeg(is),
    verdict: refuse('modified'),
  },
  {
    // The operator has copied those files, or does not need them.
    name: 'discarded-write',
    when: isStillTheLeg,
    verdict: FULL_RESYNC,
  },
  {
    // The failed disk has been given a new filesystem, or another disk has received its name.
    name: 'other-data',
    when: (is) => is('superblock', 'own') || !is('signature', 'none'),
    verdict: (is) => (is('superblock', 'own') ? refuse('has-data') : refuseSignature(is)),
  },
  {
    ...UNRECOGNIZED_DATA,
    verdict: (is) => refuse(is('sample', 'unknown') ? 'unchecked' : 'not-the-leg'),
  },
  {
    // The operator has put a new disk in place of the failed one.
    name: 'chosen-by-operator',
    when: (_, { by }) => by === 'operator',
    verdict: FULL_RESYNC,
  },
  {
    // That disk may be meant for something else.
    name: 'other-device',
    when: always,
    verdict: refuse('blank'),
  },
];

/** A superblock survives wipefs and mkfs, so it identifies a labeled disk only together with the label. */
function isStillTheLeg(is: Is): boolean {
  return is('superblock', 'own') && !is('label', 'overwritten');
}
