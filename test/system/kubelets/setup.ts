// The entry point of `npm run test:kubernetes [PATTERN...]`. It installs the tools, builds the
// images, and runs the test files that have one of the patterns in their names. See README.md.
import { spawnSync } from 'node:child_process';

import { ROOT } from '../../support/root.ts';
import { prepareImages } from './images.ts';

const args = process.argv.slice(2);
const hasGuest = args.length === 0 || args.some((pattern) => 'guest.test'.includes(pattern));
await prepareImages({ hasGuest });
const { status } = spawnSync('npm', ['run', '--silent', 'jest', '--', '--verbose', ...args], {
  cwd: ROOT,
  env: { ...process.env, DMIOD_TEST_TIER: 'kubernetes' },
  stdio: 'inherit',
});
process.exitCode = status ?? 1;
