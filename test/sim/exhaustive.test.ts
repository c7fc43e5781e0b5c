// Small stories are not drawn: all of them are played. The longer ones take too long for CI: README.md has them.
import { SIM_TIMEOUT_MS } from './runner/spawn.ts';
import {
  ExhaustiveRunner,
  generateBaseScenarios,
  type ExhaustiveStats,
} from './runner/exhaustive.ts';

/** One in `step` of the stories of so many requests. `verifiesPruning`: also the cases that are left out as the same. */
function runScenarios(
  requests: number,
  faults: number,
  step = 1,
  verifiesPruning = false,
): ExhaustiveStats {
  const stats: ExhaustiveStats = { scenarios: 0, cases: 0, executed: 0, failed: 0 };
  const failures: string[] = [];
  for (const base of generateBaseScenarios(requests)) {
    if (base.seed % step !== 0) continue;
    new ExhaustiveRunner(base, 'core', stats, (line) => failures.push(line), verifiesPruning).run(
      faults,
    );
  }
  expect(failures).toEqual([]);
  return stats;
}

describe('the mirror, in every small story', () => {
  it.each([
    [1, 2, 1440],
    [2, 1, 2198],
  ])(
    'holds: up to %i requests and %i faults',
    (requests, faults, scenarios) => {
      expect(runScenarios(requests, faults)).toMatchObject({ scenarios, failed: 0 });
    },
    SIM_TIMEOUT_MS,
  );

  it('leaves out only what is the same', () => {
    const { scenarios, cases, executed } = runScenarios(1, 2, 10, true);
    expect(executed).toBe(cases);
    expect(scenarios).toBeGreaterThan(100);
  });
});
