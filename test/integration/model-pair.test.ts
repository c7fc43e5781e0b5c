// Runs the model in test/model/pair. CI runs fixed steps, which complement those of failure-table.test.ts.
// `npm run soak -- long model-pair` runs random steps with consecutive seeds for DMIOD_TEST_MINUTES (default 5).
import { mkdtempSync } from 'node:fs';
import { join } from 'node:path';

import { chooseStep, runStep, type Step } from '../model/pair/events.ts';
import { Pair } from '../model/pair/pair.ts';
import { needs } from '../support/capabilities.ts';
import { IS_LONG_RUN, SEED } from '../support/long-run.ts';
import { TEST_ENGINE } from '../support/process/programs.ts';
import { Prng } from '../support/util/prng.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

const DURATION_MS = Number(process.env['DMIOD_TEST_MINUTES'] ?? 5) * 60_000;
const STEPS_PER_SEED = 8;

// prettier-ignore
const FIXED_STEPS: readonly Step[] = [
  { guestOn: 'second', strikes: [['move', 'second'], ['move', 'third']] },
  { guestOn: 'second', strikes: [['migration', 'third']] },
  { guestOn: 'third', strikes: [['move', 'second'], ['shutdown', 'server']], followsAdvice: true },
  { guestOn: 'server', strikes: [['hang and failover', 'server']] },
  { guestOn: 'second', strikes: [['snapshot and resize', 'server'], ['upgrade of all hosts', 'server']] },
];

needs('mounts', 'loop devices');
const dir = createTempDir();

async function runSeed(seed: number, steps: readonly Step[]): Promise<void> {
  const pair = new Pair(mkdtempSync(join(dir, 's')), { seed, engine: TEST_ENGINE });
  try {
    await pair.open();
    for (const step of steps) await runStep(pair, step);
    await pair.succeed(pair.prng.pick(pair.hosts), 'dmio remove data --delete-legs');
  } finally {
    await pair.close();
  }
}

async function runRandomSeeds(): Promise<void> {
  const endMs = performance.now() + DURATION_MS;
  for (let seed = SEED; seed === SEED || performance.now() < endMs; seed += 1) {
    const prng = new Prng(seed);
    await runSeed(
      seed,
      Array.from({ length: STEPS_PER_SEED }, () => chooseStep(prng)),
    );
  }
}

it(
  'keeps one writer and every flushed write while hosts move the volume, die, hang and wake up',
  () =>
    expect(IS_LONG_RUN ? runRandomSeeds() : runSeed(SEED, FIXED_STEPS)).resolves.toBeUndefined(),
  DURATION_MS + 1_800_000,
);
