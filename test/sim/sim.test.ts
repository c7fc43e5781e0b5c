// What `npm test` plays of the simulator: every seed that once found a bug, and a few of each kind. CI plays many more
// (swarm.test.ts), all small stories and the planted bugs; see README.md.
import { genClientOptions } from './clients/options.ts';
import { collectFailures, KIND_NAMES, SCENARIO_KINDS, type KindName } from './runner/kinds.ts';
import { REGRESSIONS } from './runner/regressions.ts';
import { runSwarm } from './scenarios/swarm.ts';

const REGRESSION_CASES = Object.entries(REGRESSIONS).flatMap(([kind, seeds]) =>
  Object.entries(seeds).map(([seed, bug]) => [kind as KindName, Number(seed), bug] as const),
);

describe('the mirror, simulated', () => {
  it.each(REGRESSION_CASES)('holds in %s seed %i, which has found: %s', (kind, seed) => {
    expect(SCENARIO_KINDS[kind].run(seed).failure).toBeNull();
  });

  it.each(KIND_NAMES)('holds in the first seeds of %s', (kind) => {
    const { run, seedsInCi } = SCENARIO_KINDS[kind];
    expect(collectFailures(run, Math.ceil(seedsInCi / 50))).toEqual([]);
  });

  it('plays a seed the same way twice', () => {
    const captureTrace = (): string[] => {
      const trace: string[] = [];
      runSwarm(genClientOptions(7), (line) => trace.push(line));
      return trace;
    };
    const first = captureTrace();
    expect(first.filter((line) => line.includes('nbd: ')).length).toBeGreaterThan(10);
    expect(captureTrace()).toEqual(first);
  });
});
