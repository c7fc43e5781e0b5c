// The troubles of test/ordeal, each once, one after the other, on one mirror under verified traffic.
import { TEST_ENGINE } from '../support/programs.ts';
import { describeAsRoot } from '../support/root-only.ts';
import { tempDirectory } from '../support/temp.ts';
import { Ordeal } from '../ordeal/ordeal.ts';
import { TROUBLES } from '../ordeal/troubles.ts';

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
