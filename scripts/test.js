// `npm test` runs the quick tier. `npm test -- NAME...` runs every test file with NAME in its path, from any tier
// except the guest tests.
import { spawnSync } from 'node:child_process';

const names = process.argv.slice(2);
const isQuick = names.length === 0;
const args = isQuick ? [] : [...names, '--selectProjects', 'all'];
const { status } = spawnSync('npm', ['run', '--silent', 'jest', '--', ...args], {
  stdio: 'inherit',
  env: { ...process.env, DMIOD_TEST_TIER: isQuick ? 'quick' : 'all' },
});
process.exitCode = status ?? 1;
