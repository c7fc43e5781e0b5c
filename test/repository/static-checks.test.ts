// What `npm run check` asks of the sources, beside the other tests instead of before them.
import { spawnSync } from 'node:child_process';

import { ROOT } from '../support/root.ts';

/** Against what never ends, not a measure of speed. */
const TIMEOUT_MS = 900_000;

it.each(['lint', 'format:check', 'knip'])(
  'npm run %s finds nothing',
  (script) => {
    const env = { ...process.env, NODE_OPTIONS: '' };
    const options = { cwd: ROOT, env, encoding: 'utf8' } as const;
    const { status, stdout, stderr } = spawnSync('npm', ['run', '--silent', script], options);
    expect(`${stdout}${stderr}`).toBe('');
    expect(status).toBe(0);
  },
  TIMEOUT_MS,
);
