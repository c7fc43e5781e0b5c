// Implements `npm test`. Without arguments, runs the subset of the tests that jest.config.js calls
// the quick tier. `npm test -- NAME...` runs every test file with NAME in its path, except the
// tests that need a virtual machine.
import { spawnSync } from 'node:child_process';

const names = process.argv.slice(2);
const isQuick = names.length === 0;
const args = isQuick ? [] : [...names, '--selectProjects', 'all'];
const { status } = spawnSync('npm', ['run', '--silent', 'jest', '--', ...args], {
  stdio: 'inherit',
  env: { ...process.env, DMIOD_TEST_TIER: isQuick ? 'quick' : 'all' },
});
process.exitCode = status ?? 1;
