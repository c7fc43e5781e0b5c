// Runs test/model/pair.ts. `npm run soak -- long model-pair` runs more rounds with a fresh seed.
import { Pair } from '../model/pair.ts';
import { needs } from '../support/capabilities.ts';
import { IS_LONG_RUN, SEED } from '../support/long-run.ts';
import { TEST_ENGINE } from '../support/process/programs.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

needs('mounts', 'loop devices');
const dir = createTempDir();

it('serves a guest through all events of a pair, with only the documented commands', async () => {
  const pair = new Pair(dir, SEED, TEST_ENGINE);
  const failure = await pair.run(IS_LONG_RUN ? 5 : 1).then(
    () => '',
    (error: unknown) => `seed ${SEED}: ${String(error)}\n${pair.describe()}`,
  );
  await pair.close();
  expect(failure).toBe('');
}, 1_800_000);
