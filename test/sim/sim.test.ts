// The simulator tests of `npm test`. They run the mirror on simulated disks with every seed that
// once exposed a bug, and with the first fiftieth of the seeds of each kind (family) of
// scenarios. A seed selects one reproducible run, which passes if none of the simulator's invariant
// checks fails. CI also runs many more seeds and the exhaustive scenarios
// (test/integration/sim); see README.md.
import { genClientOptions } from './clients/options.ts';
import { collectFailures, KIND_NAMES, SCENARIO_KINDS, type KindName } from './runner/kinds.ts';
import { REGRESSIONS } from './runner/regressions.ts';
import { runSwarm } from './scenarios/swarm.ts';
import { genChecksumOptions } from './harness/options.ts';

const REGRESSION_CASES = Object.entries(REGRESSIONS).flatMap(([kind, seeds]) =>
  Object.entries(seeds).map(([seed, bug]) => [kind as KindName, Number(seed), bug] as const),
);

describe('the simulated mirror', () => {
  it.each(REGRESSION_CASES)('passes %s seed %i, which once exposed %s', (kind, seed) => {
    expect(SCENARIO_KINDS[kind].run(seed).failure).toBeNull();
  });

  it.each(KIND_NAMES)('keeps its invariants in the first seeds of %s', (kind) => {
    const { run, seeds } = SCENARIO_KINDS[kind];
    expect(collectFailures(run, Math.ceil(seeds / 50))).toEqual([]);
  });

  it.each([69, 70, 71, 77, 137])(
    'may hold any data in the bad blocks that seed %i lists',
    (seed) => {
      expect(
        runSwarm({ ...genChecksumOptions(seed), atlas: 'broken', scrubEvery: 10 }).failure,
      ).toBeNull();
    },
  );

  it('produces the same trace when a seed runs twice', () => {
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
