// Implements `npm test`. Checks for the programs that the tests need, and runs Jest.
//
//   npm test                               the suite `quick`
//   npm test -- PATTERN...                 the matching files of all suites that need no guest or container
//   npm test -- --suite NAME [PATTERN...]  one suite; see jest.config.js
import { execFileSync, spawn } from 'node:child_process';
import { join } from 'node:path';

import {
  buildSearchPath,
  ensureRequirements,
  listRequirements,
} from '../dist/test/support/requirements.js';

const args = process.argv.slice(2);
const defaultSuite = args.length === 0 ? 'quick' : 'all';
const suite = args[0] === '--suite' ? (args.splice(0, 2)[1] ?? '') : defaultSuite;
if (!ensureRequirements(listRequirements(suite))) process.exit(1);

const root = join(import.meta.dirname, '..');
process.env.NODE_COMPILE_CACHE = join(root, 'node_modules/.cache/node');
execFileSync(process.execPath, [join(root, 'dist/test/support/warm-compile-cache.js')]);
const jest = spawn(process.execPath, [join(root, 'node_modules/jest/bin/jest.js'), ...args], {
  cwd: root,
  stdio: 'inherit',
  env: {
    ...process.env,
    // The directories in which the check above has found the programs.
    PATH: buildSearchPath(process.env.PATH).join(':'),
    DMIOD_TEST_SUITE: suite,
    NODE_OPTIONS: '--experimental-vm-modules --disable-warning=ExperimentalWarning',
  },
});
for (const signal of ['SIGTERM', 'SIGINT']) process.on(signal, () => jest.kill(signal));
jest.on('close', (code) => (process.exitCode = code ?? 1));
