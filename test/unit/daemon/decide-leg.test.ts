// Tests `decideLeg` for every purpose and every combination of facts. A "case" holds only the facts that
// the decision has asked for, so it stands for all values of the other facts.
import {
  ADD_RULES,
  CREATE_RULES,
  decideLeg,
  decideStart,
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
  ...BOOLEANS.map((isReadOnly) => ({ kind: 'start', isReadOnly }) as const),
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
const isTrusted = ({ verdict }: Case): boolean =>
  verdict.kind === 'bitmap-resync' || verdict.kind === 'in-sync';
const isOverwritten = ({ verdict }: Case): boolean => verdict.kind === 'full-resync';
/** True if the daemon decides without an operator, and may write to the leg. */
const isAutomatic = ({ purpose, facts }: Case): boolean =>
  purpose.kind === 'start'
    ? !purpose.isReadOnly && facts.adoption === 'none'
    : purpose.by === 'automatic' && purpose.kind === 're-add';
const isUsed = (one: Case): boolean => isTrusted(one) || isOverwritten(one);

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
    ['start', START_RULES],
    ['re-add', RE_ADD_RULES],
  ] as const)('each rule for a %s has its own name and decides some case', (kind, rules) => {
    const used = CASES.filter(({ purpose }) => purpose.kind === kind).map(
      ({ verdict }) => verdict.rule,
    );
    expect([...new Set(used)].sort()).toEqual(rules.map(({ name }) => name).sort());
  });

  it("no device without the leg's superblock is overwritten on an unknown fact, unless --force is given", () => {
    expectAll(
      (one) => isUsed(one) && 'by' in one.purpose && !isForced(one),
      ({ facts }) => facts.superblock === 'own' || !Object.values(facts).includes('unknown'),
    );
  });

  it('a leg that cannot be read is treated like an intact one, unless its time has changed', () => {
    const FACTS: readonly FactName[] = ['head', 'body'];
    const listUnknown = ({ facts }: Case) => FACTS.filter((fact) => facts[fact] === 'unknown');
    expectAll(
      (one) =>
        listUnknown(one).length > 0 &&
        one.facts.stamp !== 'changed' &&
        one.verdict.kind !== 'adopt',
      (one) =>
        listUnknown(one).every(
          (fact) =>
            JSON.stringify(decideLeg({ ...one.facts, [fact]: 'intact' }, one.purpose)) ===
            JSON.stringify(one.verdict),
        ),
    );
  });

  it('a returning leg keeps its data only if its superblock identifies it', () => {
    expectAll(
      (one) => one.purpose.kind === 're-add' && isTrusted(one),
      ({ facts }) =>
        facts.exportData === 'kept' && facts.superblock === 'own' && facts.bitmap === 'complete',
    );
  });

  it('the daemon by itself neither trusts nor overwrites a leg that shows an outside write', () => {
    expectAll(
      (one) => isAutomatic(one) && isUsed(one) && one.facts.isOnlySource !== 'yes',
      ({ facts }) =>
        facts.label === 'intact' ||
        (facts.label === 'none' && facts.stamp === 'same') ||
        (facts.label === 'none' &&
          facts.stamp !== 'left-out' &&
          facts.head !== 'modified' &&
          facts.body !== 'modified'),
    );
  });

  it('a rolled-back leg is the source of a writable mirror only by adoption', () => {
    expectAll(
      (one) => isAutomatic(one) && one.facts.state === 'in-sync' && isTrusted(one),
      ({ facts }) => facts.recency === 'current' || facts.isOnlySource === 'yes',
    );
  });

  it('the daemon by itself never writes to an older copy of a leg', () => {
    expectAll(
      (one) => isAutomatic(one) && isUsed(one),
      ({ facts }) => facts.recency === 'current' || facts.recency === 'rolled-back',
    );
  });

  it('a time alone never stops a mirror', () => {
    expectAll(
      ({ verdict }) => 'reason' in verdict && verdict.reason === 'modified-source',
      ({ facts }) =>
        Object.values(facts).some((value) =>
          ['modified', 'overwritten', 'left-out', 'rolled-back'].includes(value),
        ),
    );
  });

  it('the data on a labeled disk is read only for an adoption', () => {
    expectAll(
      ({ facts }) =>
        facts.label === 'intact' && facts.stamp === 'none' && facts.adoption !== 'this-leg',
      ({ facts }) => facts.head === undefined && facts.body === undefined,
    );
  });

  it("without --force, a command overwrites only a device that has the leg's superblock or is blank", () => {
    expectAll(
      (one) => isOverwritten(one) && 'by' in one.purpose && !isForced(one),
      ({ facts }) =>
        facts.superblock === 'own'
          ? facts.label !== 'overwritten'
          : facts.signature === 'none' && facts.sample === 'zeros',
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
      ({ facts }) => facts.superblock === 'own',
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

const AFTER_CRASH = {
  state: 'in-sync',
  adoption: 'none',
  recency: 'current',
  label: 'none',
  stamp: 'none',
  head: 'intact',
} as const;
const WRITTEN = { ...AFTER_CRASH, head: 'modified' } as const;
const TOUCHED = { ...AFTER_CRASH, stamp: 'changed', body: 'unknown' } as const;
const RETURNED = {
  ...AFTER_CRASH,
  state: 'inactive',
  superblock: 'own',
  exportData: 'kept',
  bitmap: 'complete',
} as const;
const NEW_LEG = { superblock: 'none', hasCurrentPartition: 'no' } as const;
const BLANK = { ...NEW_LEG, signature: 'none' } as const;
const FORCE = { ...CREATE, by: 'force' } as const;
const START = { kind: 'start', isReadOnly: false } as const;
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
  ['a leg after a crash', START, AFTER_CRASH, 'in-sync'],
  ['a corrupt file with an unchanged time', START, { ...WRITTEN, stamp: 'same' }, 'in-sync'],
  ['a leg with a bad sector in its head', START, { ...AFTER_CRASH, head: 'unknown' }, 'in-sync'],
  ['a large file with a late time', START, { ...TOUCHED, stamp: 'late' }, 'in-sync'],
  ['a corrupt last file after a crash', START, { ...WRITTEN, stamp: 'early', isOnlySource: 'yes', hasBetterPeer: 'no' }, 'in-sync'],
  ['an adopted leg', START, { ...WRITTEN, adoption: 'this-leg' }, 'adopt'],
  ['a held leg with a newer superblock', START, { state: 'contested', holder: 'running' }, 'refuse in-use'],
  ['an untouched leg', reAdd('automatic'), RETURNED, 'bitmap-resync'],
  ['a clone at a start', START, { ...RETURNED, recency: 'older-copy' }, 'leave-out older-copy'],
  ['a clone', reAdd('automatic'), { ...RETURNED, recency: 'older-copy' }, 'refuse older-copy'],
  ['a clone, for an operator', reAdd('operator'), { ...RETURNED, recency: 'older-copy', bitmap: 'incomplete' }, 'full-resync'],
  ['a leg that the bitmaps no longer cover', reAdd('automatic'), { ...RETURNED, bitmap: 'incomplete' }, 'full-resync'],
  ['a mounted leg', reAdd('automatic'), { ...RETURNED, head: 'modified' }, 'refuse modified'],
  ['a mounted leg, for an operator', reAdd('operator'), { ...RETURNED, head: 'modified' }, 'full-resync'],
  ['a wiped label', reAdd('operator'), { ...RETURNED, label: 'overwritten' }, 'refuse has-data'],
  ['a split brain', reAdd('operator'), { superblock: 'foreign', isCurrentElsewhere: 'no' }, 'refuse foreign-superblock'],
  ['a replaced disk', reAdd('automatic'), { ...BLANK, sample: 'data' }, 'refuse not-the-leg'],
  ['a new disk', reAdd('automatic'), { ...BLANK, sample: 'zeros' }, 'refuse blank'],
  ['a new disk, for an operator', reAdd('operator'), { ...BLANK, sample: 'zeros' }, 'full-resync'],
];

it.each(EXAMPLES)('decides on %s', (_, purpose, facts, expected) => {
  const verdict = decideLeg(facts, purpose);
  const detail = 'reason' in verdict ? verdict.reason : 'fact' in verdict ? verdict.fact : '';
  expect(`${verdict.kind} ${detail}`.trim()).toBe(expected);
});

it.each([
  ['intact', undefined],
  ['unknown', 'modified'],
] as const)(
  'keeps the snapshots of an adopted disk only if all data is verified (%s)',
  (body, suspicion) => {
    const facts = { ...AFTER_CRASH, label: 'intact', adoption: 'this-leg', body } as const;
    expect(decideLeg(facts, START)).toMatchObject({ kind: 'adopt', suspicion });
  },
);

const ROLLED_BACK = { ...AFTER_CRASH, recency: 'rolled-back' } as const;

it.each([
  ['one modified leg', [WRITTEN, AFTER_CRASH], ['leave-out', 'in-sync']],
  ['two modified legs', [WRITTEN, WRITTEN], ['refuse', 'refuse']],
  ['one touched leg', [AFTER_CRASH, TOUCHED], ['in-sync', 'leave-out']],
  ['two touched legs', [TOUCHED, TOUCHED], ['in-sync', 'in-sync']],
  ['a touched and a modified leg', [TOUCHED, WRITTEN], ['in-sync', 'leave-out']],
  ['a rolled-back leg', [ROLLED_BACK, AFTER_CRASH], ['full-resync', 'in-sync']],
  ['a rolled-back and a modified leg', [ROLLED_BACK, WRITTEN], ['refuse', 'leave-out']],
  ['a modified source and a stale leg', [WRITTEN, RETURNED], ['refuse', 'bitmap-resync']],
])('decides on a start with %s', (_, legs, kinds) => {
  expect(decideStart(legs, START)).toMatchObject(kinds.map((kind) => ({ kind })));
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
