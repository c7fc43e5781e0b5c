// A simulator scenario in which several starts in a row are interrupted, and one leg then runs alone. Only
// that leg accepts writes, so the legs must assemble together again without a split brain (I10).
import { Prng } from '../../support/util/prng.ts';
import { smallMirrorOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import type { Trace } from '../harness/simulation.ts';

const BOTH_LEGS = [true, true];

/** Runs the scenario. The seed selects the number of interrupted starts, and how each one ends. */
export function runInterruptedStarts(seed: number, trace: Trace = null): SimResult {
  const prng = new Prng(seed + 2 ** 46);
  return runScenario(smallMirrorOptions({ seed, legs: 2 }), trace, (sim) => {
    const getIncarnation = (): string | null => {
      const metadata = sim.native.readMetadata(0);
      return metadata.kind === 'superblock' ? metadata.superblock.run : null;
    };
    const crashWhenLeg0IsUpdated = (): void => {
      const previous = getIncarnation();
      while (getIncarnation() === previous && sim.advance());
      sim.crash(prng.ratio(1, 2));
      sim.fence();
    };
    sim.start();
    crashWhenLeg0IsUpdated();
    for (let left = 1 + prng.below(2); left > 0; left -= 1) {
      sim.restart(BOTH_LEGS);
      crashWhenLeg0IsUpdated();
    }
    if (sim.tryRestart([false, true])) {
      sim.writeRegion(0);
      sim.runUntilIdle();
      sim.stopCleanly();
    }
    sim.restart(BOTH_LEGS);
    sim.readAll();
    sim.stopCleanly();
  });
}
