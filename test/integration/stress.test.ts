// A short version of the stress test in test/stress. It injects the faults of `STRESS_FAULTS`,
// except those in `SKIPPED_FAULTS`, into one RAID 1 mirror of a real daemon while clients write and
// verify data. Each fault is injected once, in sequence. `runRound` injects one fault and returns
// the problems that it found. A leg is one copy of the mirror's data.
import { needs } from '../support/capabilities.ts';
import { TEST_ENGINE } from '../support/process/programs.ts';
import { createTempDir } from '../support/util/temp-dir.ts';
import { StressTest } from '../stress/stress-test.ts';
import { STRESS_FAULTS } from '../stress/faults.ts';

const SEED = Date.now() % 2 ** 32;
/**
 * The faults that this test skips, and that only `npm run test:stress` injects. "nothing" is a
 * round without a fault. The other three are operator commands, which legs.test.ts and
 * reload.test.ts in test/commands already run under traffic.
 */
const SKIPPED_FAULTS = [
  'nothing',
  'a leg failed manually',
  'a leg removed and added',
  'suspend and resume',
];

describe('a mirror under injected faults', () => {
  needs('FUSE');

  let stress: StressTest;
  // Registered before `createTempDir`, so that the daemon stops before its directory is deleted.
  afterAll(() => stress.close());
  const dir = createTempDir();

  beforeAll(async () => {
    stress = new StressTest({
      dir,
      seed: SEED,
      engine: TEST_ENGINE,
      log: 'external',
      seconds: 1,
      only: [],
    });
    await stress.open();
  });

  it.each(Object.keys(STRESS_FAULTS).filter((name) => !SKIPPED_FAULTS.includes(name)))(
    `%s: causes no client errors, wrong data or differing legs (seed ${SEED})`,
    async (name) => {
      expect(await stress.runRound(name)).toEqual([]);
    },
  );
});
