/**
 * Decides whether a leg may be trusted or overwritten. Every command that gives a mirror a leg asks
 * `decideLeg`, which performs no I/O, and no later step changes the verdict.
 *
 * Each purpose has an ordered list of rules over the facts in facts.ts. The first rule that applies gives
 * the verdict, so a rule can assume that none above it has applied. The last rule always applies.
 *
 * Without `--force`, an `unknown` fact permits no more than its worst known value would. The rules
 * `best-remaining-source`, `adopted`, `repair-by-operator` and `chosen-by-operator` explain the exceptions.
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

/**
 * An operator has named the legs for `assemble`, whereas a `restart` takes them from the device record.
 * Only the rule `all-sources-changed` treats a read-only mirror differently.
 */
export interface StartPurpose {
  readonly kind: 'assemble' | 'restart';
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
 * Why a leg's data may not be what the mirror left there. A re-add uses the suspicion only for its
 * warning, and reports every changed stamp as `modified`.
 *
 * - `behind`: the leg may have lost its last writes, all of which are in dirty regions.
 * - `touched`: the stamp allows for a write, but the examined content is intact.
 * - `maybe-replayed`: a mount may have replayed the journal, in the same way on every in-sync leg.
 * - `unchecked`: the leg cannot be read or probed.
 * - `rolled-back`: the leg has lost writes that it had reported as durable.
 * - `modified`: the content shows a write by another program, or corruption that looks like one.
 */
export type Suspicion = Exclude<(typeof DOUBT_ORDER)[number], 'none'>;

/** What speaks against a leg's data, from the least to the most. */
export const DOUBT_ORDER = [
  'none',
  'behind',
  'touched',
  'maybe-replayed',
  'unchecked',
  'rolled-back',
  'modified',
] as const;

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
      case 'assemble':
      case 'restart':
        return applyFirstRule(START_RULES, is, purpose);
      case 're-add':
        return applyFirstRule(RE_ADD_RULES, is, purpose);
    }
  });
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
    // The disk holds data without a signature, such as plain dm-crypt. --assume-clean erases nothing.
    name: 'unrecognized-data',
    when: (is, purpose) => mustBeUnused(purpose) && !purpose.assumeClean && !is('sample', 'zeros'),
    verdict: (is) => refuse(is('sample', 'unknown') ? 'unchecked' : 'has-data'),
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
  {
    // The disk is new, or was erased with wipefs. Its content is not sampled, so wipefs is enough.
    name: 'unused',
    when: always,
    verdict: FULL_RESYNC,
  },
];

// A mirror that starts.
//
// A superblock survives wipefs, and usually mkfs and pvcreate too, so it does not prove that a disk still
// belongs to the mirror. The signatures decide instead: a leg stays in sync only with those of the
// reference, and no resync destroys a signature that the reference lacks.
//
// Each in-sync leg is a consistent image, but a mixture of their blocks need not be. If a mount has replayed
// the journal on leg A, then A's empty journal and B's old inodes together have lost the files. A leg with
// more doubt than another is therefore the source of nothing.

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
    // After `dmio remove`, every in-sync disk was given a new filesystem.
    name: 'all-sources-reused',
    when: (is) => is('tag', 'reused') && isSource(is) && is('reference', 'none'),
    verdict: refuse('no-source'),
  },
  {
    // After `dmio remove`, this disk was given a new filesystem, which a resync would destroy.
    name: 'reused',
    when: (is) => is('tag', 'reused'),
    verdict: leaveOut('has-data'),
  },
  {
    // blkid fails on a leg that is about to be resynced, so nobody knows what the resync would destroy.
    // An inactive leg is probed again at its re-add.
    name: 'unprobed-target',
    when: (is) => isUnprobed(is) && !isSource(is) && !is('state', 'inactive'),
    verdict: leaveOut('unchecked'),
  },
  {
    // After a crash, one leg has ext4 and the other XFS, and nothing shows which was reformatted.
    name: 'ambiguous-sources',
    when: (is) => differsFromReference(is) && isSource(is) && is('reference', 'equal'),
    verdict: refuse('ambiguous'),
  },
  {
    // The leg has a filesystem or a partition that the reference lacks.
    name: 'foreign-signature',
    when: (is) => differsFromReference(is) && is('contentMatch', 'foreign', 'unknown'),
    verdict: leaveOut('has-data'),
  },
  {
    // wipefs was run on an in-sync leg, so the disk may be meant for something else now. A leg that is not
    // a source may lack signatures, because its resync restores them.
    name: 'wiped-source',
    when: (is) => differsFromReference(is) && isSource(is),
    verdict: leaveOut('has-data'),
  },
  {
    // The operator has repaired the filesystem on this leg in a live system, and wants to keep the result.
    name: 'adopted',
    when: (is) => is('adoption', 'this-leg'),
    verdict: (is) => ({ kind: 'adopt', suspicion: findSuspicion(is) }),
  },
  {
    // The adopted leg can differ from this one anywhere.
    name: 'not-adopted',
    when: (is) => is('adoption', 'other-leg'),
    verdict: FULL_RESYNC,
  },
  {
    // The usual case, after a clean stop or a crash.
    name: 'intact-source',
    when: (is) => assessDoubt(is) === 'none' && isSource(is),
    verdict: IN_SYNC,
  },
  {
    // The leg had failed or was resyncing, and only the mirror has written to it.
    name: 'intact-target',
    when: (is) => assessDoubt(is) === 'none' && is('bitmap', 'complete'),
    verdict: BITMAP_RESYNC,
  },
  {
    // The leg was restored from an old image of itself.
    name: 'older-than-the-bitmap',
    when: (is) => assessDoubt(is) === 'none',
    verdict: FULL_RESYNC,
  },
  {
    // The power failed during a bitmap write, or the disk has lost its last second.
    name: 'behind',
    when: (is) => assessDoubt(is) === 'behind' && !isSource(is),
    verdict: { kind: 'bitmap-resync', suspicion: 'behind' },
  },
  {
    // `mount -a` has found this leg in place of the stopped mirror, so the leg may have the newest files.
    name: 'mounted-by-mistake',
    when: (is, { isReadOnly }) =>
      !isReadOnly &&
      !isSource(is) &&
      !is('state', 'inactive') &&
      mayHaveOutsideChanges(is) &&
      !is('fstab', 'none'),
    verdict: (is) => leaveOut(is('fstab', 'listed') ? 'in-fstab' : 'unchecked'),
  },
  {
    // The leg was mounted, repaired by fsck or rolled back, and another leg was not.
    name: 'doubtful-target',
    when: (is) => !isSource(is),
    verdict: (is) => ({ kind: 'full-resync', suspicion: findSuspicion(is) }),
  },
  {
    // The newer leg was mounted elsewhere. This one lacks nothing that the crash cannot explain.
    name: 'unchanged-source',
    when: (is) => assessDoubt(is) === 'behind',
    verdict: IN_SYNC,
  },
  {
    // Every in-sync leg was mounted. The checksums would undo a part of each leg's changes, and would
    // turn the filesystem's superblock into a bad block, so the operator has to adopt one leg. A read-only
    // mirror repairs nothing, and is the way to rescue the data if the changes are really corruption.
    name: 'all-sources-changed',
    when: (is, { isReadOnly }) => !isReadOnly && wasChanged(is),
    verdict: refuse('modified-source'),
  },
  {
    // An unreadable disk appears at boot before the intact one, which it would later overwrite. Only an
    // operator may choose that disk, with `dmio assemble`. An export has no stamp, and is exempt.
    name: 'better-source-may-be-absent',
    when: (is, { kind }) =>
      kind === 'restart' &&
      assessDoubt(is) !== 'touched' &&
      assessDoubt(is) !== 'maybe-replayed' &&
      is('kind', 'local') &&
      is('peer', 'absent'),
    verdict: refuse('unchecked'),
  },
  {
    // Every in-sync leg was touched or is damaged, but none shows a write. The best of them stay in
    // sync despite unknown facts, because a bad sector must not keep a mirror from starting.
    name: 'best-remaining-source',
    when: always,
    verdict: (is) => ({ kind: 'in-sync', suspicion: findSuspicion(is) }),
  },
];

/** The evidence that a leg still has the mirror's signatures, from the best to the worst. */
export const EVIDENCE_ORDER = ['unchanged', 'unproven', 'written', 'reused'] as const;

/**
 * What a leg's own facts say at a start. The in-sync legs with the least doubt are the sources, and the
 * source with the best evidence is the reference.
 */
export interface LegRank {
  readonly kind: 'rank';
  readonly doubt: (typeof DOUBT_ORDER)[number];
  readonly evidence: (typeof EVIDENCE_ORDER)[number];
}

/** Returns the rank of a leg, or the next fact that the rank depends on. */
export function rankLeg(facts: LegFacts): LegRank | Question {
  return evaluate<LegRank>(facts, (is) => ({
    kind: 'rank',
    doubt: assessDoubt(is),
    evidence: assessEvidence(is),
  }));
}

function assessDoubt(is: Is): LegRank['doubt'] {
  const written =
    wasWrittenWhileStopped(is) && !wasWrittenByAnotherDaemon(is) ? classifyWrite(is) : null;
  if (written === 'modified') return written;
  if (is('state', 'in-sync') && is('recency', 'rolled-back')) return 'rolled-back';
  if (isUnprobed(is)) return 'unchecked';
  return written ?? (is('state', 'in-sync') && is('recency', 'behind') ? 'behind' : 'none');
}

/**
 * Returns true if a source was written or rolled back. Without a changed stamp, a leg that nobody has mounted is
 * merely corrupt, unless that would have had to strike the heads of several disks.
 */
function wasChanged(is: Is): boolean {
  if (assessDoubt(is) !== 'modified') return assessDoubt(is) === 'rolled-back';
  if (is('stamp', 'changed', 'held') || is('mount', 'possible', 'unknown')) return true;
  // For raw data, a head that differs from the digest of a clean stop is the only sign that a write leaves.
  if (is('mount', 'no-content') && is('stamp', 'unusable')) return true;
  return is('head', 'modified') && !is('peer', 'none');
}

/** Returns true if the leg's content shows a write by another program, or cannot be checked for one. */
function mayHaveOutsideChanges(is: Is): boolean {
  if (!wasWrittenWhileStopped(is) || wasWrittenByAnotherDaemon(is)) return false;
  return classifyWrite(is) === 'modified' || classifyWrite(is) === 'unchecked';
}

function findSuspicion(is: Is): Suspicion | undefined {
  const doubt = assessDoubt(is);
  return doubt === 'none' ? undefined : doubt;
}

/** Returns what the content says about a leg to which another program may have written. */
function classifyWrite(is: Is): Suspicion {
  if (is('head', 'modified') || is('crashEvidence', 'found')) return 'modified';
  if (is('head', 'intact') && is('crashEvidence', 'ambiguous')) return 'maybe-replayed';
  if (is('head', 'unknown') || is('crashEvidence', 'unknown') || is('body', 'unknown'))
    return 'unchecked';
  return is('body', 'modified') ? 'modified' : 'touched';
}

function assessEvidence(is: Is): LegRank['evidence'] {
  if (is('tag', 'reused')) return 'reused';
  if (wasWrittenWhileStopped(is)) return 'written';
  return is('tag', 'as-left') ? 'unchanged' : 'unproven';
}

/** Returns true if the leg is adopted, or else is in sync and no such leg has less doubt. */
function isSource(is: Is): boolean {
  if (!is('adoption', 'none')) return is('adoption', 'this-leg');
  return is('state', 'in-sync') && (assessDoubt(is) === 'none' || !is('peer', 'better'));
}

/** Returns true if only blkid can tell whether the leg still has the mirror's signatures. */
function needsProbe(is: Is): boolean {
  const evidence = assessEvidence(is);
  return evidence === 'unproven' || evidence === 'written';
}

/** Returns true if the leg's signatures matter but cannot be read. */
function isUnprobed(is: Is): boolean {
  return needsProbe(is) && is('signature', 'unknown');
}

/** Returns true if the leg's signatures have been read, and are not known to equal the reference's. */
function differsFromReference(is: Is): boolean {
  return needsProbe(is) && !is('signature', 'unknown') && !is('contentMatch', 'same');
}

/**
 * Returns true if anything may have written to the leg since this daemon left it. A usable stamp decides
 * alone: a change without a write is corruption, which a scrub repairs without discarding the whole leg.
 */
function wasWrittenWhileStopped(is: Is): boolean {
  if (is('stamp', 'same')) return false;
  return is('stamp', 'changed') || cannotRuleOutWrite(is);
}

/**
 * Returns true if the writes stem from a dmiod, which has tracked them in the bitmaps. The head is checked
 * too, because the superblocks can also look newer after a failed write to the state file.
 */
function wasWrittenByAnotherDaemon(is: Is): boolean {
  return (
    !is('state', 'inactive') &&
    is('hasRunElsewhere', 'yes') &&
    is('head', 'intact', 'no-baseline') &&
    is('crashEvidence', 'none')
  );
}

/** Returns true if the leg counts as written by another program, although no changed stamp proves that. */
function cannotRuleOutWrite(is: Is): boolean {
  // A program that has held the leg may have written beyond the head.
  if (is('stamp', 'held')) return true;
  if (is('head', 'modified', 'unknown')) return true;
  if (!is('stamp', 'same') && !is('crashEvidence', 'none')) return true;
  // A crash of a mirror without checksums leaves neither a baseline nor a stamp. The write-intent bitmap
  // then decides alone, because every such crash would otherwise cost a full resync.
  return is('head', 'no-baseline') && is('stamp', 'unusable');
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
    // The path now leads to an outdated leg of another mirror, or the leg has run alone (a split brain).
    name: 'foreign-superblock',
    when: (is, { by }) => by !== 'force' && is('superblock', 'foreign'),
    verdict: refuse('foreign-superblock'),
  },
  {
    // The mirror was started from an old clone of its other leg, so this leg has the newer data.
    name: 'newer-than-the-mirror',
    when: (is, { by }) => by !== 'force' && is('superblock', 'own') && is('newerWrites', 'yes'),
    verdict: refuse('newer-writes'),
  },
  {
    // A disk that is still broken answers some probes from the page cache. A full resync would discard
    // the out-of-sync bitmap, which is enough once the disk works again, so the daemon tries later.
    name: 'still-unreadable',
    when: (is, { by }) =>
      by === 'automatic' &&
      is('superblock', 'own') &&
      (is('newerWrites', 'unknown') ||
        is('head', 'unknown') ||
        (!is('stamp', 'same') && is('crashEvidence', 'unknown'))),
    verdict: refuse('unchecked'),
  },
  {
    // blkid fails, so the daemon cannot tell whether the resync would destroy a filesystem.
    name: 'unprobed',
    when: (is, { by }) => assessReturn(is, by) === 'unknown',
    verdict: refuse('unchecked'),
  },
  {
    // The usual case: a cable was loose, or a server has restarted.
    name: 'unchanged',
    when: (is, { by }) => assessReturn(is, by) === 'unchanged' && is('bitmap', 'complete'),
    verdict: BITMAP_RESYNC,
  },
  {
    // The leg was restored from an old image of itself, or the mirror has shrunk without it.
    name: 'older-than-the-bitmap',
    when: (is, { by }) => assessReturn(is, by) === 'unchanged',
    verdict: FULL_RESYNC,
  },

  // The leg's data cannot be trusted. The remaining rules decide whether it may be overwritten.
  {
    // Without --force, `other-data` refuses such a disk. On the leg itself, the partitions are the mirror's data.
    ...CURRENT_PARTITION,
    when: (is, purpose) =>
      purpose.by === 'force' && !is('superblock', 'own') && CURRENT_PARTITION.when(is, purpose),
  },
  {
    // The operator resolves a split brain, or gives up whatever else is on the leg.
    name: 'forced',
    when: (_, { by }) => by === 'force',
    verdict: overwriteReturningLeg,
  },
  {
    // The failed disk has been given a new filesystem.
    name: 'other-data',
    when: (is) => identifyContent(is) === 'other',
    verdict: refuse('has-data'),
  },
  {
    // A bad sector in the head makes the probes fail, and only a resync rewrites that sector. The leg's
    // own superblock and the operator's request are then enough.
    name: 'repair-by-operator',
    when: (is, { by }) =>
      by === 'operator' &&
      is('superblock', 'own') &&
      identifyContent(is) === 'unknown' &&
      is('head', 'unknown'),
    verdict: overwriteReturningLeg,
  },
  {
    // blkid fails for any other reason, so the leg may hold anything.
    name: 'unidentified-content',
    when: (is) => identifyContent(is) === 'unknown',
    verdict: refuse('unchecked'),
  },

  // The leg has no signature, or only those of the mirror.
  {
    // The operator has put a new disk in place of the failed one. This rule also accepts a leg whose
    // `newerWrites` a bad sector has left unknown, for the reason given in `repair-by-operator`.
    name: 'chosen-by-operator',
    when: (_, { by }) => by === 'operator',
    verdict: overwriteReturningLeg,
  },
  {
    // As at a start, the leg may have the newest files, which only an operator can give up.
    name: 'mounted-by-mistake',
    when: (is) => is('superblock', 'own') && showsMount(is) && !is('fstab', 'none'),
    verdict: (is) => refuse(is('fstab', 'listed') ? 'in-fstab' : 'unchecked'),
  },
  {
    // The same disk returns after someone has mounted it, or the same file after a truncation.
    name: 'same-device',
    when: (is) => isIdentifiedBySuperblock(is) || is('key', 'same'),
    verdict: overwriteReturningLeg,
  },
  {
    // A new disk has received the name of the failed one, but may be meant for something else.
    name: 'other-blank-device',
    when: (is) => is('signature', 'none') && is('sample', 'zeros'),
    verdict: refuse('blank'),
  },
  {
    // Another disk has received that name, and holds a backup or data without a signature.
    name: 'other-device',
    when: always,
    verdict: refuse('not-the-leg'),
  },
];

/** Returns `unchanged` if the leg's data is what its superblock describes, and may be resynced. */
function assessReturn(is: Is, by: AddInitiator): 'unchanged' | 'changed' | 'unknown' {
  if (!isIdentifiedBySuperblock(is) || !is('newerWrites', 'no')) return 'changed';
  if (wasWrittenWhileInactive(is)) return 'changed';
  if (is('kind', 'export')) return 'unchanged';

  // Unless the stamp or the tag rules it out, the leg may have been reused under its superblock.
  if (!is('stamp', 'same') && !is('tag', 'as-left'))
    return is('contentMatch', 'same') && is('untrackedHead', 'no') ? 'unchanged' : 'changed';

  // Even a disk that is as the mirror left it loses a signature only at an operator's request. After a crash,
  // the mirror may have started from a reformatted disk, and this leg then has the only real data.
  if (by !== 'automatic' || is('signature', 'none')) return 'unchanged';
  if (is('signature', 'unknown') || is('contentMatch', 'unknown')) return 'unknown';
  return is('contentMatch', 'foreign') ? 'changed' : 'unchanged';
}

/** Returns true if the leg has its own superblock, and is not an export that has lost data under it. */
function isIdentifiedBySuperblock(is: Is): boolean {
  return is('superblock', 'own') && is('exportData', 'kept');
}

/**
 * Returns true if the leg may have changed since it failed. A failing disk can change without a write, so
 * the head counts even if the stamp is the same.
 */
function wasWrittenWhileInactive(is: Is): boolean {
  return is('stamp', 'changed') || (is('superblock', 'own') && cannotRuleOutWrite(is));
}

/** Returns true if a write to an inactive leg is likely, and not merely impossible to rule out. */
function showsMount(is: Is): boolean {
  if (is('stamp', 'same')) return false;
  return is('stamp', 'changed', 'held') || is('head', 'modified') || is('crashEvidence', 'found');
}

/** Returns what a full resync would destroy: no signature, a `copy` of the mirror, or `other` data. */
function identifyContent(is: Is): 'no-signature' | 'copy' | 'other' | 'unknown' {
  if (is('signature', 'none')) return 'no-signature';
  if (is('signature', 'unknown') || is('formatMatch', 'unknown')) return 'unknown';
  if (is('formatMatch', 'other')) return 'other';
  // A format without a UUID does not identify the data, so the first sectors must be equal. They change
  // during use, so they are not compared if the device is known to be the leg. An export counts as known,
  // because an administrator chooses its name, whereas the kernel renumbers disks.
  if (is('formatMatch', 'same-format') && is('kind', 'local') && !is('key', 'same')) {
    if (is('startMatch', 'unknown')) return 'unknown';
    if (is('startMatch', 'different')) return 'other';
  }
  if (is('partitionMatch', 'unknown')) return 'unknown';
  return is('partitionMatch', 'foreign') ? 'other' : 'copy';
}

/** Returns a full resync, with a suspicion if another program may have written to the leg. */
function overwriteReturningLeg(is: Is): LegVerdict {
  if (!wasWrittenWhileInactive(is)) return FULL_RESYNC;
  return { kind: 'full-resync', suspicion: is('stamp', 'changed') ? 'modified' : 'unchecked' };
}
