// The tests are compiled by tsc and run from dist/ as they are: no transformer, so what runs is what ships.
// Run through `npm test` or `npm run jest -- PATTERN`: ES modules need the flags that script sets.

// Every start of Node reads and checks these certificates, which is most of what a short `dmio` costs (100 ms, 50 without).
// No test talks to a server that they vouch for.
delete process.env.NODE_EXTRA_CA_CERTS;

// For Jest's workers, which inherit them. Each daemon in a test maps 64 MiB, and for each V8 would walk its whole heap.
if (Number.parseInt(process.versions.node) >= 24) {
  process.execArgv.push(
    '--external-memory-accounted-in-global-limit',
    '--initial-old-space-size=256',
    '--min-semi-space-size=32',
    '--single-threaded-gc',
    '--no-allocation-site-pretenuring',
  );
}

const filesOf = (names) => names.map((name) => `${import.meta.dirname}/dist/test/${name}.test.js`);
const noneOf = (names) => filesOf(names).map((files) => `!${files}`);

/**
 * What `npm test` leaves to `npm run test:rest`: the linter, what needs daemons and clients as processes, and what takes minutes.
 * Every other file is played by `npm test`, a new one too.
 */
export const REST = [
  'check',
  'cluster/*',
  'commands/late-below',
  'commands/lost-files',
  'commands/lost-first',
  'commands/remote-legs',
  'commands/remove-busy',
  'commands/rotten-files',
  'conformance/remote',
  'fuzz/*',
  'integration/*',
  'interop/*',
  'page/*',
  'perf/*',
  'sim/main',
  'sim/planted',
  'sim/small',
  'sim/swarm',
  'unit/mirror/guard-changes',
];

/** Of those, what `npm test` plays nevertheless: the daemon as people meet it. */
export const FIRST_LOOK = ['integration/demo', 'integration/cli'];

/**
 * A test is played on Node's engine, too, if its promise is kept by code that each engine has of its own: files,
 * sockets of clients, connections to remote legs. All others are played once, on the engine that `auto` finds.
 */
export const ON_BOTH_ENGINES = [
  'integration/activation',
  'integration/bad-client',
  'integration/bad-leg',
  'integration/block-device',
  'integration/engine',
  'integration/few-descriptors',
  'integration/full-store',
  'integration/stuck-leg',
  'integration/takeover',
  'interop/conformance',
  'interop/table',
  'interop/tls',
  'interop/tls-legs',
];

/** What every project of ours has. */
export const project = {
  roots: ['<rootDir>/dist/test'],
  testMatch: filesOf(['**/*']),
  // npm run test:vm (jest.vm.config.js) runs those.
  testPathIgnorePatterns: ['/node_modules/', '<rootDir>/dist/test/vm/'],
  testEnvironment: '<rootDir>/dist/test/support/environment.js',
  transform: {},
  // test/support/programs.ts
  globals: { TEST_ENGINE: 'auto' },
};

export const run = {
  // On two processors: tests of daemons wait for time-outs and disks for a third of their time.
  maxWorkers: 3,
  // Starting a program (fork) costs by what its parent holds: with 300 MB `npm test` took a quarter longer.
  workerIdleMemoryLimit: '100MB',
  testSequencer: '<rootDir>/dist/test/support/longest-first.js',
  // Against what never ends; not a measure of speed, machines may have other work. (Jest asks the run, not its projects.)
  testTimeout: 240_000,
  // Not leniency: with "no test found" Jest would stop before any reporter is made. The closing-line
  // reporter says `0 passed, 0 failed, 0 skipped` and fails such a run.
  passWithNoTests: true,
  reporters: ['default', '<rootDir>/dist/test/support/closing-line-reporter.js'],
};

const nodeEngine = {
  ...project,
  displayName: 'node engine',
  testMatch: filesOf(ON_BOTH_ENGINES),
  globals: { TEST_ENGINE: 'node' },
};

const tier = (displayName, testMatch) => ({ ...project, displayName, testMatch });

/** `npm test` (jest.quick.config.js). The last pattern that matches decides. */
export const quick = {
  ...run,
  projects: [tier('quick', [...filesOf(['**/*']), ...noneOf(REST), ...filesOf(FIRST_LOOK)])],
};

/** `npm run test:rest` (jest.rest.config.js) */
export const rest = {
  ...run,
  projects: [tier('rest', [...filesOf(REST), ...noneOf(FIRST_LOOK)]), nodeEngine],
};

/** Every file, for `npm run jest -- NAME`. */
export default { ...run, projects: [tier('all', project.testMatch), nodeEngine] };
