/**
 * Decides whether a leg may be trusted or overwritten. Every command that gives a mirror a leg asks
 * `decideLeg`, which performs no I/O. The other files of this directory gather the facts.
 *
 * Most facts cost a read or a process, so the decision asks for them one at a time. A fact that could
 * not be determined is `unknown`. Without `--force`, an unknown fact permits no more than its worst
 * known value would, with two exceptions:
 *
 * 1. If no in-sync leg is better, a leg that cannot be probed stays in sync, because a bad sector must
 *    not keep a mirror from starting.
 * 2. An operator may re-add an unreadable leg that its own superblock identifies, because only a resync
 *    rewrites a bad sector.
 */
type LegRefusalReason = string;

/** The values of each fact. The "reference" is the leg whose content counts as the mirror's. */
export const FACT_VALUES = {
  kind: ['local', 'export'],
  /** `own` fits the history of this leg in this mirror. `foreign` includes a split brain. */
  superblock: ['none', 'own', 'foreign', 'damaged', 'unknown'],
  /** Whether `dmio leg remove` or `dmio leg replace` has marked the leg. */
  wasRemoved: ['no', 'yes'],
  /** The persistent key (identity.ts), compared with that of the leg that was at this path. */
  key: ['same', 'other', 'unkeyed', 'unknown'],

  /** Whether the leg has a known signature, such as a filesystem. */
  signature: ['none', 'found', 'unknown'],
  /** That signature, compared with the reference's. */
  match: ['same-uuid', 'same-format', 'other', 'unknown'],
  /** The first 68 KiB, compared with the reference's. */
  heads: ['equal', 'different', 'unknown'],
  /** Whether the leg has a partition, or a signature in one, that the reference lacks. */
  partitions: ['known', 'foreign', 'unknown'],
  /** All signatures of the leg and of its partitions, compared with the reference's. */
  signatures: ['same', 'fewer', 'foreign', 'unknown'],

  /** The write stamp. `held`: another program has had the leg open. `unusable`: as after a reboot. */
  stamp: ['same', 'changed', 'held', 'unusable', 'none'],
  /** The first 2 MiB, compared with the digest or the checksums that the mirror left. */
  head: ['intact', 'no-baseline', 'modified', 'unknown'],
  /** The data beyond the head, which is examined only if the fate of snapshots depends on it. */
  body: ['intact', 'modified', 'unknown'],
  /** What the content tag, the stamp or the digest proves about the leg's signatures. */
  tag: ['as-left', 'none', 'reused'],

  /** For a new mirror: the leg in the device records of mirrors without superblocks (ownership.ts). */
  record: ['none', 'stale', 'unknown'],
  /** Which leg of a new mirror was missing or empty before the command. */
  emptyLeg: ['none', 'first', 'other'],
  /** Samples of the raw content. */
  sample: ['zeros', 'data', 'skipped', 'unknown'],
  /** What the leg holds beyond the end of a new device (size-rule.ts), and whether that is zeros. */
  overhang: ['none', 'unidentified', 'content', 'unknown'],
  tail: ['zeros', 'data', 'unknown'],

  /** At a start: the state that the metadata gives the leg. An unidentified process holds a `contested` leg. */
  state: ['in-sync', 'resyncing', 'inactive', 'contested'],
  /** Whether the superblock of a contested leg has an update that the open legs lack. */
  holder: ['idle', 'running', 'unknown'],
  /** Whether the superblocks suggest that a daemon has run the mirror since the state file was written. */
  hasRunElsewhere: ['no', 'yes'],
  /** Whether a leg that only its path identifies is blank, although another leg holds data. */
  isWiped: ['no', 'yes'],
  /** The best other in-sync leg. A `better` one has less `doubt` (`rankLeg`). */
  peer: ['better', 'absent', 'none'],
  /** The reference at a start. An `equal` one is another leg with the same `evidence`. */
  reference: ['better', 'equal', 'none'],

  /** For a re-add: whether an export still has what it held. A local leg counts as `kept`. */
  exportData: ['kept', 'lost', 'unknown'],
  /** Whether the leg has writes that the mirror lacks, because the mirror was started from a clone. */
  newerWrites: ['no', 'yes', 'unknown'],
  /** Whether the head has data that the mirror's bitmaps do not explain. */
  untrackedHead: ['no', 'yes', 'unknown'],
} as const;

export type FactName = keyof typeof FACT_VALUES;
export type FactValue<F extends FactName> = (typeof FACT_VALUES)[F][number];
/** The facts that have been gathered so far. */
export type LegFacts = { [F in FactName]?: FactValue<F> };

/** Who asks for an add or re-add: the daemon's retry, an operator, or an operator with `--force`. */
export type AddInitiator = 'automatic' | 'operator' | 'force';

export interface CreatePurpose {
  readonly kind: 'create';
  /** `serve` runs existing legs without metadata, and `serve-create` is `dmio serve --create`. */
  readonly by: 'operator' | 'force' | 'serve' | 'serve-create';
  /** `from` is the leg that `--from` names. `first` is the source of `serve` and of a read-only mirror. */
  readonly role: 'first' | 'from' | 'other';
  readonly assumeClean: boolean;
  readonly hasExplicitSize: boolean;
  readonly isReadOnly: boolean;
}

/** An operator has named the legs for `assemble`. A `restart` takes them from the device record. */
export interface StartPurpose {
  readonly kind: 'assemble' | 'restart' | 'read-only';
}

interface ReAddPurpose {
  readonly kind: 're-add';
  readonly by: AddInitiator;
  readonly hasSuperblocks: boolean;
}

export type LegPurpose =
  CreatePurpose | StartPurpose | ReAddPurpose | { readonly kind: 'add'; readonly by: AddInitiator };

/**
 * Why another program may have written to a leg. `touched`: only the stamp says so. `maybe-corrupt`:
 * only the content does, or the leg cannot be checked. `modified`: both do.
 */
export type Suspicion = 'touched' | 'maybe-corrupt' | 'modified';

/**
 * An `in-sync` leg with a suspicion is the best that the mirror has, and all regions must be compared.
 * The mirror can still turn `bitmap-resync` into a full resync, if the bitmap does not reach back far
 * enough. A leg that is inactive at a start is resynced only after a re-add, which decides again.
 */
export type LegVerdict =
  | {
      readonly kind: 'in-sync' | 'bitmap-resync' | 'full-resync';
      readonly suspicion?: Suspicion | undefined;
    }
  | { readonly kind: 'leave-out' | 'refuse'; readonly reason: LegRefusalReason };

/** The decision needs a fact that has not been gathered yet. */
export interface Question {
  readonly kind: 'ask';
  readonly fact: FactName;
}

/** Returns the verdict on a leg, or the next fact that the verdict depends on. */
export function decideLeg(facts: LegFacts, purpose: LegPurpose): LegVerdict | Question {
  return evaluate(facts, (is) => {
    if (purpose.kind === 'create') return decideCreate(is, purpose);
    if (purpose.kind === 're-add') return decideReAdd(is, purpose);
    if (purpose.kind !== 'add') return decideStart(is, purpose);
    if (purpose.by === 'force') return FULL_RESYNC;
    return refuseSuperblock(is) ?? refuseSignature(is) ?? FULL_RESYNC;
  });
}

/** What a leg's own facts say at a start. The facts `peer` and `reference` compare these ranks. */
export interface LegRank {
  readonly kind: 'rank';
  /** 0 if nothing speaks against the leg, 1 if it cannot be probed, and 2 if it has been modified. */
  readonly doubt: 0 | 1 | 2;
  readonly evidence: (typeof EVIDENCE_ORDER)[number];
}

/** The evidence that a leg still has the mirror's signatures, from the best to the worst. */
export const EVIDENCE_ORDER = ['unchanged', 'none', 'written', 'reused'] as const;

/** Returns the rank of a leg, or the next fact that the rank depends on. */
export function rankLeg(facts: LegFacts, purpose: StartPurpose): LegRank | Question {
  return evaluate(facts, (is) => computeRank(is, purpose));
}

/** Tests whether a fact has one of the values. */
type Is = <F extends FactName>(fact: F, ...values: readonly FactValue<F>[]) => boolean;

/** Returns the result of `rule`, unless the rule has tested a fact that has not been gathered. */
function evaluate<T>(facts: LegFacts, rule: (is: Is) => T): T | Question {
  const missing: FactName[] = [];
  const result = rule((fact, ...values) => {
    if (facts[fact] === undefined) missing.push(fact);
    return values.some((value) => value === facts[fact]);
  });
  const [fact] = missing;
  return fact === undefined ? result : { kind: 'ask', fact };
}

const FULL_RESYNC = { kind: 'full-resync' } as const;
const refuse = (reason: LegRefusalReason): LegVerdict => ({ kind: 'refuse', reason });
const leaveOut = (reason: LegRefusalReason): LegVerdict => ({ kind: 'leave-out', reason });

function decideCreate(is: Is, purpose: CreatePurpose): LegVerdict {
  const { by, role, assumeClean, isReadOnly } = purpose;
  const isKept = role !== 'other' || assumeClean;
  if (isKept && by !== 'force' && !is('record', 'none'))
    return refuse(is('record', 'unknown') ? 'unreadable-record' : 'stale-source');
  if (isReadOnly) return isKept ? { kind: 'in-sync' } : leaveOut('has-data');
  const refusal =
    refuseContent(is, purpose) ??
    (isKept ? refuseTruncation(is, purpose) : null) ??
    refuseEmptyLeg(is, purpose);
  return refusal ?? (isKept ? { kind: 'in-sync' } : FULL_RESYNC);
}

function refuseContent(is: Is, { by, role, assumeClean }: CreatePurpose): LegVerdict | null {
  if (by === 'serve-create') {
    // The same command line may be repeated long after the leg was replaced.
    if (is('superblock', 'unknown')) return refuse('unreachable');
    if (is('superblock', 'none') && is('wasRemoved', 'yes')) return refuse('removed');
  }
  const superblock = by === 'operator' || by === 'serve' ? refuseSuperblock(is) : null;
  if (superblock !== null) return superblock;
  if (by === 'serve' || by === 'serve-create')
    return role === 'other' ? refuseUnlessCopy(is, () => true, false) : null;
  if (by === 'force' || role === 'from') return null;
  const signature = refuseSignature(is);
  if (signature !== null || assumeClean || is('sample', 'zeros')) return signature;
  return refuse(is('sample', 'unknown') ? 'unchecked' : 'has-data');
}

/**
 * A superblock that stayed on the leg would still claim that the leg is in sync, and `dmio assemble`
 * would trust the leg after another mirror had overwritten the data. With `--force`, the caller erases it.
 */
function refuseSuperblock(is: Is): LegVerdict | null {
  if (is('superblock', 'none')) return null;
  return refuse(is('superblock', 'unknown') ? 'unreachable' : 'foreign-superblock');
}

function refuseSignature(is: Is): LegVerdict | null {
  if (is('signature', 'none')) return null;
  return refuse(is('signature', 'unknown') ? 'unchecked' : 'has-data');
}

/** Accepts a leg that is blank or a copy of the reference. */
function refuseUnlessCopy(
  is: Is,
  needsEqualHeads: () => boolean,
  comparesPartitions: boolean,
): LegVerdict | null {
  const refuseFor = (fact: 'signature' | 'match' | 'heads' | 'partitions'): LegVerdict =>
    refuse(is(fact, 'unknown') ? 'unchecked' : 'has-data');
  if (is('signature', 'none')) return null;
  if (!is('signature', 'found')) return refuseFor('signature');
  if (!is('match', 'same-uuid', 'same-format')) return refuseFor('match');
  if (needsEqualHeads() && !is('heads', 'equal')) return refuseFor('heads');
  return comparesPartitions && !is('partitions', 'known') ? refuseFor('partitions') : null;
}

/**
 * Neither `--force` nor `--size` cuts off recognized content. Data without a signature may be left over
 * from an earlier use, so an explicit size may cut it off, unless `--from` names the leg.
 */
function refuseTruncation(is: Is, { role, hasExplicitSize }: CreatePurpose): LegVerdict | null {
  if (is('overhang', 'none')) return null;
  if (!is('overhang', 'unidentified')) return refuse('too-large');
  // Damaged metadata of an earlier mirror would be mistaken for data.
  if ((hasExplicitSize && role !== 'from') || is('superblock', 'damaged')) return null;
  return is('tail', 'zeros') ? null : refuse('too-large');
}

/**
 * If the first leg file is lost and the user repeats `dmio serve --create`, the command
 * would create an empty file and copy it over the surviving data.
 */
function refuseEmptyLeg(is: Is, { by, assumeClean }: CreatePurpose): LegVerdict | null {
  const isAtRisk = assumeClean
    ? !is('emptyLeg', 'none')
    : by === 'serve-create' && is('emptyLeg', 'first');
  if (!isAtRisk || is('sample', 'zeros')) return null;
  return refuse(assumeClean ? 'not-identical' : 'empty-source');
}

/**
 * A superblock survives wipefs, and usually mkfs and pvcreate too, so it does not prove that a disk still
 * belongs to the mirror. The signatures decide instead: a leg stays in sync only with those of the
 * reference, and no resync destroys a signature that the reference lacks.
 */
function decideStart(is: Is, purpose: StartPurpose): LegVerdict {
  // The holder could be another dmiod that runs the mirror from this leg. Such a daemon records that it
  // lacks the other legs before it completes a request, so without a newer update, nothing is lost.
  if (is('state', 'contested')) return is('holder', 'idle') ? leaveOut('in-use') : refuse('in-use');
  const { doubt, evidence } = computeRank(is, purpose);
  const isSource = is('state', 'in-sync') && (doubt === 0 || !is('peer', 'better'));
  if (evidence === 'reused')
    return isSource && is('reference', 'none') ? refuse('no-source') : leaveOut('has-data');
  if (purpose.kind !== 'read-only' && evidence !== 'unchanged') {
    if (is('signature', 'unknown')) {
      if (!isSource && !is('state', 'inactive')) return leaveOut('unchecked');
    } else if (!is('signatures', 'same') && (isSource || !is('signatures', 'fewer')))
      return isSource && is('reference', 'equal') ? refuse('ambiguous') : leaveOut('has-data');
  }
  if (doubt === 0) return { kind: isSource ? 'in-sync' : 'bitmap-resync' };
  const suspicion = doubt === 1 ? 'maybe-corrupt' : classifyWrite(is);
  if (!isSource) return { kind: 'full-resync', suspicion };
  if (is('isWiped', 'yes')) return refuse('wiped');
  const isCertain = suspicion !== 'touched' && is('kind', 'local');
  if (purpose.kind === 'restart' && isCertain && is('peer', 'absent'))
    return refuse('modified-source');
  return { kind: 'in-sync', suspicion };
}

function computeRank(is: Is, { kind }: StartPurpose): LegRank {
  // With a usable stamp, a change without a write is corruption, which a scrub repairs without
  // discarding the rest of the leg.
  const isWritten = is('stamp', 'changed') || (!is('stamp', 'same') && isHeadSuspect(is));
  // Another daemon tracks its own writes. The head is checked anyway, because the superblocks can also
  // look newer after a failed write to the state file.
  const isTracked = (): boolean =>
    !is('state', 'inactive') && is('hasRunElsewhere', 'yes') && is('head', 'intact', 'no-baseline');
  const isModified = (isWritten && !isTracked()) || is('isWiped', 'yes');
  const doubt = isModified ? 2 : 0;
  if (kind !== 'read-only' && is('tag', 'reused'))
    return { kind: 'rank', doubt, evidence: 'reused' };
  const isAsLeft = !isWritten && (kind === 'read-only' || is('tag', 'as-left'));
  if (isAsLeft) return { kind: 'rank', doubt, evidence: 'unchanged' };
  const isUnprobed = !isModified && kind !== 'read-only' && is('signature', 'unknown');
  return { kind: 'rank', doubt: isUnprobed ? 1 : doubt, evidence: isWritten ? 'written' : 'none' };
}

/**
 * A program that has held the leg may have written beyond the head. Only if the mirror has left nothing
 * to compare with, as after a crash without checksums, does the write-intent bitmap alone decide.
 */
function isHeadSuspect(is: Is): boolean {
  if (is('stamp', 'held')) return true;
  if (is('head', 'no-baseline')) return is('stamp', 'unusable');
  return !is('head', 'intact');
}

function classifyWrite(is: Is): Suspicion {
  if (is('isWiped', 'yes')) return 'modified';
  if (!is('stamp', 'changed') || is('head', 'unknown')) return 'maybe-corrupt';
  return is('head', 'intact') && is('body', 'intact') ? 'touched' : 'modified';
}

function decideReAdd(is: Is, purpose: ReAddPurpose): LegVerdict {
  const { by, hasSuperblocks } = purpose;
  if (hasSuperblocks && is('superblock', 'unknown')) return refuse('unreachable');
  if (hasSuperblocks && by !== 'force' && is('superblock', 'foreign'))
    return refuse('foreign-superblock');
  const hasOwnSuperblock = hasSuperblocks && is('superblock', 'own');
  // The superblock of an export that has lost data identifies the leg, but not the content.
  const isIdentified = hasOwnSuperblock && is('exportData', 'kept');
  const isBehind = !hasOwnSuperblock || is('newerWrites', 'no');
  if (!isBehind && by !== 'force' && is('newerWrites', 'yes')) return refuse('newer-writes');
  if (!isBehind && by === 'automatic') return refuse('unchecked');
  // A disk that is still broken may answer the other probes from the page cache. Starting a full resync
  // would discard the out-of-sync bitmap, which is enough once the disk works again.
  if (by === 'automatic' && hasOwnSuperblock && is('head', 'unknown')) return refuse('unchecked');
  const isWritten = is('stamp', 'changed') || (hasOwnSuperblock && isHeadSuspect(is));
  const seemsUnchanged = hasSuperblocks
    ? isIdentified && isBehind && !isWritten
    : is('stamp', 'same') && is('exportData', 'kept');
  const content = seemsUnchanged ? compareReturningLeg(is, purpose) : 'changed';
  if (content === 'same') return { kind: 'bitmap-resync' };
  if (content === 'unknown') return refuse('unchecked');

  const suspicion = is('stamp', 'changed') ? 'modified' : 'maybe-corrupt';
  const verdict = { ...FULL_RESYNC, suspicion: isWritten ? suspicion : undefined } as const;
  if (by === 'force') return is('superblock', 'unknown') ? refuse('unreachable') : verdict;
  // The first sectors of the same device are not compared, because they change during use. An
  // administrator chooses the name of an export, whereas the kernel renumbers disks.
  const needsEqualHeads = (): boolean =>
    !is('match', 'same-uuid') && !is('kind', 'export') && !is('key', 'same');
  const refusal =
    (hasSuperblocks ? null : refuseSuperblock(is)) ?? refuseUnlessCopy(is, needsEqualHeads, true);
  if (refusal?.kind === 'refuse') {
    const isRepair = by === 'operator' && hasOwnSuperblock && refusal.reason === 'unchecked';
    return isRepair && is('head', 'unknown') ? verdict : refusal;
  }
  // Another device may hold data without a signature. In a mirror without superblocks, the path alone
  // identifies a leg that has no key.
  if (by === 'operator' || isIdentified || is('key', 'same')) return verdict;
  if (!hasSuperblocks && is('key', 'unkeyed')) return verdict;
  return refuse(is('signature', 'none') && is('sample', 'zeros') ? 'blank' : 'not-the-leg');
}

/** Checks that a file or disk has not been wiped or reused under a superblock that has survived. */
function compareReturningLeg(
  is: Is,
  { by, hasSuperblocks }: ReAddPurpose,
): 'same' | 'changed' | 'unknown' {
  if (is('kind', 'export')) return 'same';
  if (!is('stamp', 'same') && !is('tag', 'as-left')) {
    const isSame = is('signatures', 'same') && (!hasSuperblocks || is('untrackedHead', 'no'));
    return isSame ? 'same' : 'changed';
  }
  // Even a leg that is as the mirror left it loses a signature only at an operator's request, because
  // the mirror may be the one that runs on a reused disk.
  if (by !== 'automatic' || is('signature', 'none')) return 'same';
  if (is('signature', 'unknown') || is('signatures', 'unknown')) return 'unknown';
  return is('signatures', 'foreign') ? 'changed' : 'same';
}
