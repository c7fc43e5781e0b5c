// Tests the mirror on simulated disks in every small scenario: each short sequence of requests,
// with each choice of faults and a crash after each event (runner/exhaustive.ts). README.md lists
// the larger configurations, which take too long for CI.
//
// A base scenario specifies the number of legs, the requests and the type of crash. A scenario adds
// the faults, and a case adds the crash point.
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
 * Selects one of every `step` base scenarios by the soak's seed, because all of them would take too long.
 * `step` is a prime, so that the sample mixes the requests and both types of crash.
 */
function sampleEvery(step: number): (seed: number) => boolean {
  return (seed) => seed % step === SEED % step;
}

type Row = [
  requests: number,
  faults: number,
  minScenarios: number,
  isSelected: (seed: number) => boolean,
];

const LONG_ROWS: Row[] = [
  [1, 2, 50, sampleEvery(11)],
  [2, 1, 50, sampleEvery(19)],
];
const CI_ROWS: Row[] = [
  // Each request on two legs, with a power cut.
  [1, 1, 60, (seed) => seed <= 16 && seed % 2 === 0],
  // Two overlapping writes, with a kill.
  [2, 2, 26, (seed) => seed === 7],
];

describe('the mirror in exhaustive small scenarios', () => {
  it.each(IS_LONG_RUN ? LONG_ROWS : CI_ROWS)(
    'keeps its invariants with up to %i requests and %i faults',
    (requests, faults, minScenarios, isSelected) => {
      const { scenarios } = expectScenariosPass(requests, faults, isSelected);
      expect(scenarios).toBeGreaterThanOrEqual(minScenarios);
    },
    SIM_TIMEOUT_MS,
  );

  it('prunes only cases whose outcome is predicted correctly', () => {
    const { scenarios, cases, executed } = expectScenariosPass(1, 2, (seed) => seed === 16, true);
    expect(executed).toBe(cases);
    expect(scenarios).toBe(26);
  });
});
