import { chmodSync } from 'node:fs';

import { needs } from '../support/capabilities.ts';
import { startDaemon } from '../support/process/programs.ts';
import { runSync } from '../support/process/run.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import { DMIO } from '../support/process/test-process.ts';

needs('CAP_SYS_ADMIN');
const sandbox = new Sandbox();

it('runs only read-only commands for a user without access to the control socket', async () => {
  await startDaemon(sandbox.dir, '--status-socket', 'status.sock');
  sandbox.ok('create', 'data', '--mirror', 'a', 'b', '--size=1M');
  chmodSync(sandbox.path('control.sock'), 0);
  // Without capabilities, file modes apply to root too.
  const prefix = ['--bounding-set=-all', process.execPath, DMIO, '--control', 'control.sock'];
  const run = (line: string) => runSync(sandbox.dir, 'setpriv', ...prefix, ...line.split(' '));

  const { code, stderr } = run('remove data');
  expect([code, stderr]).toEqual([3, expect.stringContaining('sudo')]);
  for (const line of ['status data', 'ls', 'stats', 'events', 'snapshot ls', 'wait data --in-sync'])
    expect({ line, ...run(line) }).toMatchObject({ line, code: 0, stderr: '' });
});
