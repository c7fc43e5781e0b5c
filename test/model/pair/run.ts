// Runs the pair model inside a test.
import { mkdtempSync } from 'node:fs';
import { join } from 'node:path';

import { IS_LONG_RUN, SEED } from '../../support/long-run.ts';
import { TEST_ENGINE } from '../../support/process/programs.ts';
import { Prng } from '../../support/util/prng.ts';
import { chooseStep, runStep, type Step } from './events.ts';
import { Pair } from './pair.ts';

const DURATION_MS = Number(process.env['DMIOD_TEST_MINUTES'] ?? 5) * 60_000;
export const TIMEOUT_MS = DURATION_MS + 1_800_000;
const STEPS_PER_SEED = 8;

/**
 * Runs `fixedSteps` in CI, and random steps with consecutive seeds in the soak.
 * @throws Violation
 */
export async function runModel(
  dir: string,
  fixedSteps: readonly Step[],
  hasWitness = false,
): Promise<void> {
  const runSeed = async (seed: number, steps: readonly Step[]): Promise<void> => {
    const pair = new Pair(mkdtempSync(join(dir, 's')), { seed, engine: TEST_ENGINE, hasWitness });
    try {
      await pair.open();
      for (const step of steps) await runStep(pair, step);
      await pair.succeed(pair.prng.pick(pair.hosts), 'dmio remove data --delete-legs');
    } finally {
      await pair.close();
    }
  };
  if (!IS_LONG_RUN) return runSeed(SEED, fixedSteps);
  const endMs = performance.now() + DURATION_MS;
  for (let seed = SEED; seed === SEED || performance.now() < endMs; seed += 1) {
    const prng = new Prng(seed);
    await runSeed(
      seed,
      Array.from({ length: STEPS_PER_SEED }, () => chooseStep(prng, hasWitness)),
    );
  }
}
