// The troubles of test/stress, each once, one after the other, on one mirror under verified traffic.
import { TEST_ENGINE } from '../support/process/programs.ts';
import { describeAsRoot } from '../support/process/root-only.ts';
import { tempDirectory } from '../support/util/temp-dir.ts';
import { Ordeal } from '../stress/stress-test.ts';
import { TROUBLES } from '../stress/faults.ts';

const SEED = Date.now() % 2 ** 32;
/** `npm run test:stress` has these; so have commands/legs and commands/reload, under traffic too. */
const LEFT_OUT = [
  'nothing',
  'a leg failed by hand',
  'a leg removed and added',
  'suspend and resume',
];

describeAsRoot('a mirror in trouble', () => {
  let ordeal: Ordeal;
  // Before the folder goes.
  afterAll(() => ordeal.close());
  const folder = tempDirectory();

  beforeAll(async () => {
    ordeal = new Ordeal({
      folder,
      seed: SEED,
      engine: TEST_ENGINE,
      log: 'core',
      seconds: 1,
      only: [],
    });
    await ordeal.open();
  });

  it.each(Object.keys(TROUBLES).filter((name) => !LEFT_OUT.includes(name)))(
    `%s: no client error, no wrong byte, equal legs (seed ${SEED})`,
    async (name) => {
      expect(await ordeal.round(name)).toEqual([]);
    },
  );
});
