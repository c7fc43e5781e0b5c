// Proves that the named rules equal the decision tree of commit be1afe39 (decide-leg-rc1.ts), by giving
// each answer to each question that either function asks.
import * as current from '../../../daemon/legs/inspect/decide.ts';
import { FACT_VALUES } from '../../../daemon/legs/inspect/facts.ts';
import * as earlier from './decide-leg-rc1.ts';

type Facts = Record<string, string | undefined>;
type Result = { kind: string; fact?: string };

const EARLIER_NAMES: Facts = {
  formatMatch: 'match',
  startMatch: 'heads',
  partitionMatch: 'partitions',
  contentMatch: 'signatures',
  hasEmptyLeg: 'emptyLeg',
};
const VALUES: Record<string, readonly string[]> = {
  ...earlier.FACT_VALUES,
  bitmap: FACT_VALUES.bitmap,
};
/** The facts that only the deleted modes could give another value. */
const CONSTANT = { record: 'none', isWiped: 'no' };

function rename(facts: Facts): object {
  const renamed = Object.entries(EARLIER_NAMES).map(
    ([name, old = '']) => [name, facts[old]] as const,
  );
  const hasEmptyLeg = facts['emptyLeg'] && (facts['emptyLeg'] === 'none' ? 'no' : 'yes');
  return { ...facts, ...Object.fromEntries(renamed), hasEmptyLeg };
}

/** Returns the number of cases. The new function must not need a probe that the old one did not run. */
function compare(
  before: (facts: Facts) => Result,
  after: (facts: object) => Result,
  facts: Facts,
): number {
  const old = before(facts);
  const { fact } = old;
  if (fact !== undefined)
    return (VALUES[fact] ?? []).reduce(
      (sum, value) => sum + compare(before, after, { ...facts, [fact]: value }),
      0,
    );
  expect({ facts, ...after(rename(facts)), rule: undefined }).toEqual({ facts, ...old });
  return 1;
}

const BOOLEANS = [false, true];
const PURPOSES: current.LegPurpose[] = [{ kind: 'assemble' }, { kind: 'restart' }];
for (const by of ['automatic', 'operator', 'force'] as const)
  PURPOSES.push({ kind: 'add', by }, { kind: 're-add', by });
for (const by of ['operator', 'force'] as const)
  for (const role of ['first', 'from', 'other'] as const)
    for (const assumeClean of BOOLEANS)
      for (const hasExplicitSize of BOOLEANS)
        for (const isReadOnly of BOOLEANS)
          PURPOSES.push({ kind: 'create', by, role, assumeClean, hasExplicitSize, isReadOnly });

it('gives the same verdict for every purpose and all facts', () => {
  let cases = 0;
  for (const purpose of PURPOSES) {
    const before = (facts: Facts): Result => {
      const verdict = earlier.decideLeg(facts, {
        ...purpose,
        hasSuperblocks: true,
      } as earlier.LegPurpose);
      // The mirror used to overrule this verdict if the bitmap did not reach back far enough.
      if (verdict.kind !== 'bitmap-resync' || facts['bitmap'] === 'complete') return verdict;
      return facts['bitmap'] === undefined
        ? { kind: 'ask', fact: 'bitmap' }
        : { kind: 'full-resync' };
    };
    cases += compare(before, (facts) => current.decideLeg(facts, purpose), CONSTANT);
  }
  expect(cases).toBe(13785);
});

it('gives the same rank for all facts', () => {
  const before = (facts: Facts) => {
    const rank = earlier.rankLeg(facts, { kind: 'restart' });
    return rank.kind === 'ask' ? rank : { ...rank, doubt: current.DOUBT_ORDER[rank.doubt] };
  };
  expect(compare(before, current.rankLeg, CONSTANT)).toBe(281);
});
