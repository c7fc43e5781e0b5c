// Three minutes of the model-based test of the whole daemon (test/model). The seeds are fixed, so that a
// failure points to the change under test. `npm run test:model` explores new seeds.
import { join } from 'node:path';

import { needs } from '../support/capabilities.ts';
import { runAsync } from '../support/process/run.ts';
import { ROOT } from '../support/root.ts';

describe('real daemons under random commands and faults', () => {
  needs('mounts', 'loop devices', 'FUSE', 'immutable files');

  it('behave as the reference model requires', async () => {
    const main = join(ROOT, 'dist/test/model/main.js');
    const { code, stdout, stderr } = await runAsync(
      ROOT,
      process.execPath,
      main,
      '--seed',
      '1',
      '--minutes',
      '3',
    );
    // The output of a failure names the seed and lists the steps.
    expect(code === 0 ? '' : `exit code ${code}: ${stdout}${stderr}`).toBe('');
    expect(stdout).toMatch(/^seed \d+: [1-9]\d* steps passed$/m);
  }, 960_000);
});
