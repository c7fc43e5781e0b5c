// Tests the minimization of failing simulator runs (runner/minimize.ts). An injected bug that drops
// the FUA flag makes seed 4 violate invariant I4, which requires FUA writes to be durable on every
// in-sync leg. Minimization removes the steps of a run (requests, faults, crashes) that the failure
// does not need. In the trace, each line with `call` is one client request.
import { minimize, replaySteps } from './runner/minimize.ts';
import { CORE_MUTANTS } from './mutants/core.ts';
import { genOptions } from './harness/options.ts';
import { restorePatches } from './mutants/inject.ts';
import { runSwarm } from './scenarios/swarm.ts';

const BUG = 'drop the FUA flag in dm-io';
const SEED = 4;

describe('minimize', () => {
  afterEach(restorePatches);

  it('reduces a failing seed to a few steps that violate the same invariant on replay', () => {
    const options = genOptions(SEED);
    CORE_MUTANTS.find(({ bug }) => bug === BUG)?.inject();
    const { failure } = runSwarm(options);
    expect(failure?.checker).toBe('I4');
    const minimized = minimize(options);
    if (minimized === null) throw new Error('the seed did not fail when it was recorded');
    expect(minimized.totalSteps).toBeGreaterThan(minimized.keptSteps.length);
    expect(minimized.keptSteps.length).toBeLessThanOrEqual(3);
    expect(minimized.failure.checker).toBe('I4');
    const lines: string[] = [];
    const replayed = replaySteps(options, minimized.keptSteps, (line) => lines.push(line));
    expect(replayed?.message).toBe(minimized.failure.message);
    expect(lines.filter((line) => line.includes('call ')).length).toBeLessThanOrEqual(3);
  });

  it('returns null for a seed that passes', () => {
    expect(minimize(genOptions(SEED))).toBeNull();
  });
});
