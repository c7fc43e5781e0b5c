// The troubles of test/stress, each once, one after the other, on one mirror under verified traffic.
import { TEST_ENGINE } from '../support/process/programs.ts';
import { describeAsRoot } from '../support/process/root-only.ts';
import { createTempDir } from '../support/util/temp-dir.ts';
import { StressTest } from '../stress/stress-test.ts';
import { STRESS_FAULTS } from '../stress/faults.ts';

const SEED = Date.now() % 2 ** 32;
/** `npm run test:stress` has these; so have commands/legs and commands/reload, under traffic too. */
const SKIPPED_FAULTS = [
  'nothing',
  'a leg failed manually',
  'a leg removed and added',
  'suspend and resume',
];

describeAsRoot('a mirror in trouble', () => {
  let stress: StressTest;
  // Before the folder goes.
  afterAll(() => stress.close());
  const dir = createTempDir();

  beforeAll(async () => {
    stress = new StressTest({
      dir,
      seed: SEED,
      engine: TEST_ENGINE,
      log: 'core',
      seconds: 1,
      only: [],
    });
    await stress.open();
  });

  it.each(Object.keys(STRESS_FAULTS).filter((name) => !SKIPPED_FAULTS.includes(name)))(
    `%s: no client error, no wrong byte, equal legs (seed ${SEED})`,
    async (name) => {
      expect(await stress.runRound(name)).toEqual([]);
    },
  );
});
