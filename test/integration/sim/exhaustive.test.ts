// Tests the mirror on simulated disks in every small scenario: each short sequence of requests,
// with each choice of faults and a crash after each event (runner/exhaustive.ts). README.md lists
// the larger configurations, which take too long for CI.
//
// An event is one callback of the simulated clock, such as an I/O completion. A base scenario
// specifies the number of legs, the requests and the type of crash. A scenario adds the faults, and
// a case adds the crash point.
import { IS_LONG_RUN, SEED } from '../../support/long-run.ts';
import { SIM_TIMEOUT_MS } from '../../sim/runner/spawn.ts';
import {
  ExhaustiveRunner,
  generateBaseScenarios,
  type ExhaustiveStats,
} from '../../sim/runner/exhaustive.ts';

/**
 * Runs the selected base scenarios with up to `requests` requests and `faults` faults, asserts
 * that none fails, and returns the counters. With `verifiesPruning`, the cases that would be
 * skipped as equivalent to another case are executed too, and compared with that case.
 */
function expectScenariosPass(
  requests: number,
  faults: number,
  isSelected: (seed: number) => boolean,
  verifiesPruning = false,
): ExhaustiveStats {
  const stats: ExhaustiveStats = { scenarios: 0, cases: 0, executed: 0, failed: 0 };
  const failures: string[] = [];
  for (const base of generateBaseScenarios(requests)) {
    if (!isSelected(base.seed)) continue;
    new ExhaustiveRunner(base, stats, (line) => failures.push(line), verifiesPruning).run(faults);
  }
  expect(failures).toEqual([]);
  return stats;
}

/**
 * The long run takes about 10 ms for each case, so the soak's seed selects a sample of the base scenarios.
 * The sampling step is a prime, so that the sample mixes all requests and both types of crash.
 */
const LONG_ROWS = [
  { requests: 1, faults: 2, step: 11 },
  { requests: 2, faults: 1, step: 19 },
];

describe('the mirror in exhaustive small scenarios', () => {
  it(
    'keeps its invariants for each request and fault on two legs, with a power cut',
    () => {
      expect(expectScenariosPass(1, 1, (seed) => seed <= 16 && seed % 2 === 0).scenarios).toBe(60);
    },
    SIM_TIMEOUT_MS,
  );

  it(
    'keeps its invariants for two overlapping writes and two faults, with a kill',
    () => {
      expect(expectScenariosPass(2, 2, (seed) => seed === 7).scenarios).toBe(26);
    },
    SIM_TIMEOUT_MS,
  );

  if (IS_LONG_RUN) {
    it.each(LONG_ROWS)(
      'keeps its invariants in a sample with up to $requests requests and $faults faults',
      ({ requests, faults, step }) => {
        const { scenarios } = expectScenariosPass(
          requests,
          faults,
          (seed) => seed % step === SEED % step,
        );
        expect(scenarios).toBeGreaterThan(50);
      },
      SIM_TIMEOUT_MS,
    );
  }

  it('prunes only cases whose outcome is predicted correctly', () => {
    const { scenarios, cases, executed } = expectScenariosPass(1, 2, (seed) => seed === 16, true);
    expect(executed).toBe(cases);
    expect(scenarios).toBe(26);
  });
});
