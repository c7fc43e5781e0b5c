// Tests `decideLeg` for every purpose and every combination of facts. A "case" holds only the facts that
// the decision has asked for, so it stands for all values of the other facts.
import {
  ADD_RULES,
  CREATE_RULES,
  decideLeg,
  RE_ADD_RULES,
  START_RULES,
  type CreatePurpose,
  type LegDecision,
  type LegPurpose,
} from '../../../daemon/legs/inspect/decide.ts';
import { FACT_VALUES, type FactName, type LegFacts } from '../../../daemon/legs/inspect/facts.ts';
import { inspectLeg } from '../../../daemon/legs/inspect/inspect.ts';

interface Case {
  readonly purpose: LegPurpose;
  readonly facts: LegFacts;
  readonly verdict: LegDecision;
}

const BOOLEANS = [false, true];
const INITIATORS = ['automatic', 'operator', 'force'] as const;
const CREATE: CreatePurpose = {
  kind: 'create',
  by: 'operator',
  role: 'other',
  assumeClean: false,
  hasExplicitSize: false,
  isReadOnly: false,
};
const PURPOSES: readonly LegPurpose[] = [
  ...(['operator', 'force'] as const)
    .flatMap((by) => (['first', 'from', 'other'] as const).map((role) => ({ ...CREATE, by, role })))
    .flatMap((purpose) => BOOLEANS.map((assumeClean) => ({ ...purpose, assumeClean })))
    .flatMap((purpose) => BOOLEANS.map((hasExplicitSize) => ({ ...purpose, hasExplicitSize })))
    .flatMap((purpose) => BOOLEANS.map((isReadOnly) => ({ ...purpose, isReadOnly }))),
  ...(['assemble', 'restart'] as const).flatMap((kind) =>
    BOOLEANS.map((isReadOnly) => ({ kind, isReadOnly })),
  ),
  ...INITIATORS.map((by) => ({ kind: 'add', by }) as const),
  ...INITIATORS.map((by) => ({ kind: 're-add', by }) as const),
];

/** Returns every case that agrees with `facts`, by giving each answer to each question. */
function listCases(purpose: LegPurpose, facts: LegFacts = {}): Case[] {
  const verdict = decideLeg(facts, purpose);
  if (verdict.kind !== 'ask') return [{ purpose, facts, verdict }];
  if (verdict.fact in facts) throw new Error(`asked twice for ${verdict.fact}`);
  return FACT_VALUES[verdict.fact].flatMap((value) =>
    listCases(purpose, { ...facts, [verdict.fact]: value }),
  );
}

const CASES = PURPOSES.flatMap((purpose) => listCases(purpose));

const isForced = ({ purpose }: Case): boolean => 'by' in purpose && purpose.by === 'force';
const isStart = ({ purpose }: Case): boolean => !('by' in purpose);
const isTrusted = ({ verdict }: Case): boolean =>
  verdict.kind === 'bitmap-resync' || verdict.kind === 'in-sync';
/** Nothing is written to an inactive leg before its re-add. */
const isOverwritten = ({ verdict, facts }: Case): boolean =>
  verdict.kind === 'full-resync' && facts.state !== 'inactive';
const getPermission = (one: Case): number => (isTrusted(one) ? 2 : Number(isOverwritten(one)));

const countUnknown = ({ facts }: Case): number =>
  Object.values(facts).filter((value) => value === 'unknown').length;

/** The exceptions that decide.ts describes. */
const isBestSource = ({ facts, verdict }: Case): boolean =>
  verdict.kind === 'in-sync' && verdict.suspicion !== undefined && facts.peer !== 'better';
const isRepair = ({ purpose, facts, verdict }: Case): boolean =>
  purpose.kind === 're-add' &&
  purpose.by === 'operator' &&
  facts.superblock === 'own' &&
  verdict.kind === 'full-resync' &&
  (facts.head === 'unknown' || facts.newerWrites === 'unknown');

/** Checks that `isSelected` applies to some cases, and that `holds` is true for all of them. */
function expectAll(isSelected: (one: Case) => boolean, holds: (one: Case) => boolean): void {
  const selected = CASES.filter(isSelected);
  expect(selected.length).toBeGreaterThan(0);
  expect(selected.find((one) => !holds(one))).toBeUndefined();
}

describe('for all purposes and facts', () => {
  it.each([
    ['create', CREATE_RULES],
    ['add', ADD_RULES],
    ['restart', START_RULES],
    ['re-add', RE_ADD_RULES],
  ] as const)('each rule for a %s has its own name and decides some case', (kind, rules) => {
    const used = CASES.filter(({ purpose }) => purpose.kind === kind).map(
      ({ verdict }) => verdict.rule,
    );
    expect([...new Set(used)].sort()).toEqual(rules.map(({ name }) => name).sort());
  });

  it('an unknown fact permits no more than any known value, unless --force is given', () => {
    expectAll(
      (one) => getPermission(one) > 0 && !isForced(one) && !isBestSource(one) && !isRepair(one),
      (one) =>
        (Object.keys(one.facts) as FactName[])
          .filter((fact) => one.facts[fact] === 'unknown')
          .flatMap((fact) => FACT_VALUES[fact].map((value) => ({ ...one.facts, [fact]: value })))
          .flatMap((facts) => listCases(one.purpose, facts))
          .filter((other) => countUnknown(other) < countUnknown(one))
          // A leg with fewer signatures cannot be a source, but a resync destroys nothing on it.
          .filter((other) => !(isOverwritten(one) && other.facts.contentMatch === 'fewer'))
          .every((other) => getPermission(other) >= getPermission(one)),
    );
  });

  it('an existing mirror trusts no leg on an unknown fact if it has a better leg, even with --force', () => {
    expectAll(
      (one) => one.purpose.kind !== 'create' && isTrusted(one) && !isBestSource(one),
      ({ facts }) => !Object.values(facts).includes('unknown'),
    );
  });

  it('a returning leg keeps its data only if its superblock identifies it', () => {
    expectAll(
      (one) => one.purpose.kind === 're-add' && isTrusted(one),
      ({ facts }) =>
        facts.exportData === 'kept' &&
        facts.stamp !== 'changed' &&
        facts.stamp !== 'held' &&
        facts.superblock === 'own' &&
        facts.newerWrites === 'no' &&
        facts.bitmap === 'complete',
    );
  });

  it('a starting mirror trusts a written leg only if another daemon has tracked the writes', () => {
    expectAll(
      (one) => isStart(one) && isTrusted(one) && !isBestSource(one),
      ({ facts }) =>
        facts.head !== 'modified' &&
        facts.tag !== 'reused' &&
        (facts.hasRunElsewhere === 'yes' || (facts.stamp !== 'changed' && facts.stamp !== 'held')),
    );
  });

  it('a changed or rolled-back leg is the source of a writable mirror only by adoption', () => {
    expectAll(
      (one) =>
        isStart(one) &&
        isTrusted(one) &&
        'isReadOnly' in one.purpose &&
        !one.purpose.isReadOnly &&
        one.facts.mount !== 'ruled-out' &&
        one.facts.mount !== 'no-content',
      ({ facts }) =>
        facts.adoption === 'none' &&
        facts.head !== 'modified' &&
        facts.body !== 'modified' &&
        facts.crashEvidence !== 'found' &&
        facts.recency !== 'rolled-back',
    );
  });

  it('only a blank leg or a copy of the mirror is overwritten without --force', () => {
    expectAll(
      (one) => isOverwritten(one) && !isForced(one) && !isRepair(one),
      (one) => {
        const { signature, contentMatch, formatMatch, partitionMatch, startMatch, tag } = one.facts;
        // A leg that only the bitmap keeps from being trusted is a copy of the mirror.
        if (one.facts.bitmap === 'incomplete')
          return (
            decideLeg({ ...one.facts, bitmap: 'complete' }, one.purpose).kind === 'bitmap-resync'
          );
        if (isStart(one))
          return contentMatch === 'same' || contentMatch === 'fewer' || tag === 'as-left';
        const isCopy = formatMatch?.startsWith('same') === true && startMatch !== 'different';
        return signature === 'none' || (isCopy && partitionMatch !== 'foreign');
      },
    );
  });

  it("only --force overwrites another mirror's superblock", () => {
    expectAll(
      ({ purpose, verdict }) =>
        'by' in purpose && purpose.by !== 'force' && verdict.kind === 'full-resync',
      ({ facts }) =>
        facts.superblock !== undefined && !['foreign', 'unknown'].includes(facts.superblock),
    );
  });

  it('the daemon by itself overwrites only the device that was the leg before', () => {
    expectAll(
      (one) =>
        one.purpose.kind === 're-add' && one.purpose.by === 'automatic' && isOverwritten(one),
      ({ facts }) => facts.superblock === 'own' || facts.key === 'same',
    );
  });

  it('no new mirror cuts off recognized content of a leg that it keeps, even with --force', () => {
    expectAll(
      (one) => one.purpose.kind === 'create' && !one.purpose.isReadOnly && isTrusted(one),
      ({ facts }) => facts.overhang === 'none' || facts.overhang === 'unidentified',
    );
  });

  it('--force, which the status suggests, re-adds every refused leg that is reachable and not current elsewhere', () => {
    expectAll(
      ({ purpose, verdict }) => purpose.kind === 're-add' && verdict.kind === 'refuse',
      ({ purpose, facts }) =>
        listCases({ ...purpose, by: 'force' } as LegPurpose, facts).every(
          (forced) =>
            forced.verdict.kind !== 'refuse' ||
            forced.facts.superblock === 'unknown' ||
            forced.facts.isCurrentElsewhere === 'yes' ||
            forced.facts.hasCurrentPartition === 'yes',
        ),
    );
  });
});

const START = {
  state: 'in-sync',
  hasRunElsewhere: 'no',
  kind: 'local',
  adoption: 'none',
  recency: 'current',
  crashEvidence: 'none',
} as const;
const AFTER_CRASH = { ...START, stamp: 'none', head: 'intact', tag: 'none' } as const;
const WRITTEN = { ...AFTER_CRASH, stamp: 'changed', head: 'modified', signature: 'found' } as const;
const OWN = { kind: 'local', superblock: 'own', exportData: 'kept', newerWrites: 'no' } as const;
const UNTOUCHED = { ...OWN, stamp: 'same', head: 'intact', bitmap: 'complete' } as const;
const NEW_LEG = { superblock: 'none', hasCurrentPartition: 'no' } as const;
const BLANK = { ...NEW_LEG, stamp: 'none', signature: 'none' } as const;
const FORCE = { ...CREATE, by: 'force' } as const;
const RESTART = { kind: 'restart', isReadOnly: false } as const;
const reAdd = (by: (typeof INITIATORS)[number]): LegPurpose => ({ kind: 're-add', by });

// prettier-ignore
const EXAMPLES: readonly (readonly [string, LegPurpose, LegFacts, string])[] = [
  ['a blank leg of a new mirror', CREATE, { ...NEW_LEG, signature: 'none', sample: 'zeros' }, 'full-resync'],
  ['a filesystem on a new leg', CREATE, { ...NEW_LEG, signature: 'found' }, 'refuse has-data'],
  ['a filesystem on a new leg, with --force', FORCE, NEW_LEG, 'full-resync'],
  ['a current leg in a partition, with --force', FORCE, { ...NEW_LEG, hasCurrentPartition: 'yes' }, 'refuse current-leg'],
  ['data without a signature', CREATE, { ...NEW_LEG, signature: 'none', sample: 'data' }, 'refuse has-data'],
  ['a filesystem that does not fit', { ...FORCE, role: 'from' }, { superblock: 'none', overhang: 'content' }, 'refuse too-large'],
  ['an added leg on which blkid fails', { kind: 'add', by: 'operator' }, { ...BLANK, signature: 'unknown' }, 'refuse unchecked'],
  ['a leg after a clean stop', RESTART, { ...START, stamp: 'same', tag: 'as-left' }, 'in-sync'],
  ['a leg after a crash', RESTART, { ...AFTER_CRASH, signature: 'found', contentMatch: 'same' }, 'in-sync'],
  ['two filesystems after a crash', RESTART, { ...AFTER_CRASH, signature: 'found', contentMatch: 'foreign', reference: 'equal' }, 'refuse ambiguous'],
  ['an unreadable leg after a crash', RESTART, { ...AFTER_CRASH, signature: 'unknown', peer: 'better' }, 'leave-out unchecked'],
  ['a leg that was mounted', RESTART, { ...WRITTEN, contentMatch: 'same', peer: 'better', fstab: 'none' }, 'full-resync'],
  ['a leg that /etc/fstab has mounted', RESTART, { ...WRITTEN, contentMatch: 'same', peer: 'better', fstab: 'listed' }, 'leave-out in-fstab'],
  ['a leg with a new filesystem', RESTART, { ...WRITTEN, contentMatch: 'foreign', peer: 'better' }, 'leave-out has-data'],
  ['a modified leg whose peer is absent', RESTART, { ...WRITTEN, contentMatch: 'same', peer: 'absent' }, 'refuse modified-source'],
  ['the same leg, adopted by an operator', { ...RESTART, kind: 'assemble' }, { ...WRITTEN, contentMatch: 'same', adoption: 'this-leg' }, 'adopt'],
  ['a leg without the last bitmap write', RESTART, { ...AFTER_CRASH, tag: 'as-left', recency: 'behind', peer: 'better' }, 'bitmap-resync'],
  ['the same leg, if the other was mounted', RESTART, { ...AFTER_CRASH, tag: 'as-left', recency: 'behind', peer: 'no-better' }, 'in-sync'],
  ['a leg that has lost durable writes', RESTART, { ...AFTER_CRASH, tag: 'as-left', recency: 'rolled-back', peer: 'better' }, 'full-resync'],
  ['a held leg with a newer superblock', RESTART, { state: 'contested', holder: 'running' }, 'refuse in-use'],
  ['an untouched leg', reAdd('operator'), UNTOUCHED, 'bitmap-resync'],
  ['an untouched leg with another filesystem', reAdd('automatic'), { ...UNTOUCHED, signature: 'found', contentMatch: 'foreign', formatMatch: 'other' }, 'refuse has-data'],
  ['an old image of the leg', reAdd('operator'), { ...UNTOUCHED, bitmap: 'incomplete' }, 'full-resync'],
  ['a split brain', reAdd('operator'), { superblock: 'foreign', isCurrentElsewhere: 'no' }, 'refuse foreign-superblock'],
  ['an unreadable leg', reAdd('automatic'), { ...UNTOUCHED, head: 'unknown', signature: 'unknown' }, 'refuse unchecked'],
  ['an unreadable leg whose first blocks are cached', reAdd('automatic'), { ...UNTOUCHED, head: 'unknown', signature: 'none' }, 'refuse unchecked'],
  ['an unreadable leg, for an operator', reAdd('operator'), { ...UNTOUCHED, head: 'unknown', signature: 'unknown' }, 'full-resync'],
  ['a replaced disk', reAdd('automatic'), { ...BLANK, key: 'other', sample: 'data' }, 'refuse not-the-leg'],
  ['a new disk', reAdd('automatic'), { ...BLANK, key: 'other', sample: 'zeros' }, 'refuse blank'],
  ['a replaced disk, for an operator', reAdd('operator'), BLANK, 'full-resync'],
  ['a leg without superblock and key', reAdd('automatic'), { ...BLANK, key: 'unknown', sample: 'data' }, 'refuse not-the-leg'],
];

it.each(EXAMPLES)('decides on %s', (_, purpose, facts, expected) => {
  const verdict = decideLeg(facts, purpose);
  const detail = 'reason' in verdict ? verdict.reason : 'fact' in verdict ? verdict.fact : '';
  expect(`${verdict.kind} ${detail}`.trim()).toBe(expected);
});

it('runs each probe once and only if it is needed, and takes a failure for unknown', async () => {
  const calls: string[] = [];
  const leg = inspectLeg('/dev/sdb', {
    superblock: () => (calls.push('superblock'), 'none'),
    hasCurrentPartition: () => 'no',
    signature: () => (calls.push('signature'), Promise.reject(new Error('blkid crashed'))),
  });
  expect(await leg.decide({ kind: 'add', by: 'force' })).toMatchObject({ kind: 'full-resync' });
  expect(calls).toEqual(['superblock']);
  for (const _ of [1, 2])
    expect(await leg.decide({ kind: 'add', by: 'operator' })).toMatchObject({
      kind: 'refuse',
      reason: 'unchecked',
    });
  expect(calls).toEqual(['superblock', 'signature']);
  expect(leg.notes.error).toBe('blkid crashed');
});
