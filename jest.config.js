// tsc compiles the tests, and Jest runs them from dist/ without a transformer, so the tested code is the shipped code.
// Start Jest with `npm test` (scripts/test.js), which sets the flags that ES modules need and selects the suite.
import { subscribe } from 'node:diagnostics_channel';

import { IS_LONG_RUN } from './dist/test/support/long-run.js';
import {
  hasSetup,
  ON_BOTH_ENGINES,
  SUITE_DIRS,
  SYSTEM_SUITES,
  WITH_CURRENT_CLIENTS,
} from './dist/test/support/suites.js';

// Node parses these certificates at every start, which doubles the run time of a short `dmio` command (from 50 to
// 100 ms). No test needs them.
delete process.env.NODE_EXTRA_CA_CERTS;

// Jest's workers inherit these flags. Each in-process daemon maps at least 64 MiB, which would otherwise trigger a full garbage
// collection every time.
process.execArgv.push(
  '--external-memory-accounted-in-global-limit',
  '--initial-old-space-size=256',
  '--min-semi-space-size=32',
  '--single-threaded-gc',
  '--no-allocation-site-pretenuring',
);

// For `workerIdleMemoryLimit`, Jest asks even a worker that has just exited for its memory usage, unless Node has already
// noticed the end of the worker's channel. The question then fails, and Jest prints "Unable to check memory usage".
subscribe('child_process', ({ process: child }) =>
  child.once('exit', () => {
    if (child.connected && child.spawnargs.at(-1).includes('/jest-worker/')) child.disconnect();
  }),
);

const DIST = `${import.meta.dirname}/dist/test`;
const matchSuites = (...names) =>
  names.flatMap((name) => SUITE_DIRS[name]).map((dir) => `${DIST}/${dir}/**/*.test.js`);
const matchFiles = (names) => names.map((name) => `${DIST}/${name}.test.js`);

/** Defines a Jest project. Test daemons use `engine`; see test/support/process/programs.ts. */
const defineProject = (testMatch, engine = 'auto') => ({
  ...(engine === 'auto' ? {} : { displayName: `${engine} engine` }),
  roots: ['<rootDir>/dist/test'],
  testMatch,
  testEnvironment: '<rootDir>/dist/test/support/environment.js',
  transform: {},
  globals: { TEST_ENGINE: engine },
});

/** The projects of each suite: those of test/support/suites.ts, and other selections of the same files. */
const PROJECTS = {
  ...Object.fromEntries(SYSTEM_SUITES.map((name) => [name, [defineProject(matchSuites(name))]])),
  quick: [defineProject(matchSuites('quick'))],
  integration: [
    defineProject(matchSuites('integration')),
    defineProject(matchFiles(ON_BOTH_ENGINES.map((name) => `integration/${name}`)), 'node'),
  ],
  clients: [defineProject([...matchSuites('clients'), ...matchFiles(WITH_CURRENT_CLIENTS)])],
  all: [defineProject(matchSuites(...Object.keys(SUITE_DIRS).filter((name) => !hasSetup(name))))],
  long: [defineProject(matchSuites('quick', 'integration'))],
  'node-engine': [defineProject(matchSuites('integration'), 'node')],
};

const suite = process.env.DMIOD_TEST_SUITE ?? 'all';
if (!Object.hasOwn(PROJECTS, suite)) {
  throw new Error(`unknown suite "${suite}"; expected one of ${Object.keys(PROJECTS).join(', ')}`);
}

export default {
  projects: PROJECTS[suite],
  ...(hasSetup(suite) ? { globalSetup: `${DIST}/system/${suite}/setup.js` } : {}),
  // Tests with daemons or guests spend up to half of their time waiting, so two cores need more than two workers. A
  // single test with QEMU or with kubelets keeps both cores busy.
  maxWorkers: { integration: 4, vm: 4, qemu: 1, kubelets: 1 }[suite] ?? 3,
  // The cost of fork() grows with the parent's memory: with 300 MB per worker, `npm test` took a quarter longer.
  workerIdleMemoryLimit: '100MB',
  testSequencer: '<rootDir>/dist/test/support/util/longest-first-sequencer.js',
  // This only catches hangs. It is generous because the machine may be busy, and a long form does several times the work.
  testTimeout: SYSTEM_SUITES.includes(suite) ? 2_700_000 : 240_000 * (IS_LONG_RUN ? 5 : 1),
  // Without this, Jest exits before it creates the reporters. The closing-line reporter fails a run without tests.
  passWithNoTests: true,
  reporters: ['default', '<rootDir>/dist/test/support/closing-line-reporter.js'],
};
