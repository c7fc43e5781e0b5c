// The model-based test of the whole daemon (test/model), with fixed seeds and a fixed number of steps,
// so that a busy machine tests as much as an idle one. `npm run soak -- model` explores new seeds.
import { join } from 'node:path';

import { needs } from '../support/capabilities.ts';
import { IS_LONG_RUN } from '../support/long-run.ts';
import { runAsync } from '../support/process/run.ts';
import { ROOT } from '../support/root.ts';

const STEPS = '60';

describe('real daemons under random commands and faults', () => {
  needs('mounts', 'loop devices', 'FUSE', 'immutable files');

  it.each(IS_LONG_RUN ? ['1', '2', '3'] : ['1'])(
    'behave as the reference model requires (seed %s)',
    async (seed) => {
      const main = join(ROOT, 'dist/test/model/main.js');
      const args = ['--seed', seed, '--seeds', '1', '--steps', STEPS];
      const { code, stdout, stderr } = await runAsync(ROOT, process.execPath, main, ...args);
      // The output of a failure names the seed and lists the steps.
      expect(code === 0 ? '' : `exit code ${code}: ${stdout}${stderr}`).toBe('');
      expect(stdout).toContain(`seed ${seed}: ${STEPS} steps passed`);
    },
    960_000,
  );
});
