// Runs ESLint, Prettier and knip as Jest tests, so that they run in parallel with the other tests.
import { spawnSync } from 'node:child_process';

import { ROOT } from '../../support/root.ts';

/** Only catches hangs, so it is generous enough for a busy machine. */
const TIMEOUT_MS = 900_000;

it.each(['lint', 'format:check', 'knip'])(
  'npm run %s reports no problems',
  (script) => {
    const env = { ...process.env, NODE_OPTIONS: '' };
    const options = { cwd: ROOT, env, encoding: 'utf8' } as const;
    const { status, stdout, stderr } = spawnSync('npm', ['run', '--silent', script], options);
    expect(`${stdout}${stderr}`).toBe('');
    expect(status).toBe(0);
  },
  TIMEOUT_MS,
);
