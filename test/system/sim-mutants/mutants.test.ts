// Tests the simulator itself. Deliberate bugs (mutants/) are injected into the product one at a
// time, and the simulator must detect each of them. A bug that is not detected is printed as
// SURVIVED. A `TypeError` must not count as a detection, because it can simply mean that the
// injected code refers to a member that has been renamed.
import { SIM_TIMEOUT_MS, runSimCli } from '../../sim/runner/spawn.ts';
import { RangeLock } from '../../../core/block/range-lock.ts';
import { defineMutant, patchMethod } from '../../sim/mutants/inject.ts';
import { MUTANT_SUITES, trySeed, type MutantSuite } from '../../sim/mutants/runner.ts';

const SUITES = Object.keys(MUTANT_SUITES) as MutantSuite[];

describe('the simulator', () => {
  it.each(SUITES)(
    'detects every injected bug of the %s suite',
    (suite) => {
      const { status, stdout } = runSimCli('--mutants', '--kind', suite);
      console.log(stdout);
      expect(stdout).not.toContain('SURVIVED');
      // The table has one line per bug and two header lines.
      expect(stdout.trim().split('\n').length).toBe(MUTANT_SUITES[suite].length + 2);
      expect(status).toBe(0);
    },
    SIM_TIMEOUT_MS,
  );

  it('does not count a TypeError as a detection', () => {
    const mutant = defineMutant('use a member that no longer exists', 1, () =>
      patchMethod<{ renamed(): void }>(RangeLock.prototype, 'acquire', (lock) => lock.renamed()),
    );
    expect(trySeed(mutant, 'core', 1)).toBeNull();
  });
});
