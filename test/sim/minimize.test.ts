// A failing seed is made small: the planted bug stands for one of ours.
import { minimize, replaySteps } from './runner/minimize.ts';
import { CORE_MUTANTS } from './mutants/core.ts';
import { genOptions } from './harness/options.ts';
import { restorePatches } from './mutants/inject.ts';
import { runSwarm } from './scenarios/swarm.ts';

const BUG = 'forget FUA on the way to the legs';
const SEED = 4;

describe('minimize', () => {
  afterEach(restorePatches);

  it('leaves of a failing seed what is needed to break the same law, and it plays again', () => {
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

  it('says of a seed that does not fail that there is nothing to shrink', () => {
    expect(minimize(genOptions(SEED))).toBeNull();
  });
});
