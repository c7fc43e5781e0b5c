// tsc compiles the tests, and Jest runs them from dist/ without a transformer, so the tested code is the shipped code.
// Start Jest with `npm test` or `npm run jest -- PATTERN`, because these scripts set the flags that ES modules need.

// Node parses these certificates at every start, which doubles the run time of a short `dmio` command (from 50 to
// 100 ms). No test needs them.
delete process.env.NODE_EXTRA_CA_CERTS;

// Jest's workers inherit these flags. Each in-process daemon maps 64 MiB, which would otherwise trigger a full garbage
// collection every time.
if (Number.parseInt(process.versions.node) >= 24) {
  process.execArgv.push(
    '--external-memory-accounted-in-global-limit',
    '--initial-old-space-size=256',
    '--min-semi-space-size=32',
    '--single-threaded-gc',
    '--no-allocation-site-pretenuring',
  );
}

const toPatterns = (names) =>
  names.map((name) => `${import.meta.dirname}/dist/test/${name}.test.js`);
const toExclusions = (names) => toPatterns(names).map((files) => `!${files}`);

/**
 * The files that `npm run test:integration` runs instead of `npm test`: static checks, tests that start daemons and
 * clients as processes, tests that take minutes, and tests whose tools come with a system service. `npm test` runs every
 * other file, including new ones.
 */
const SLOW = [
  'repository/static-checks',
  'cluster/*',
  'commands/stacked-unavailable',
  'commands/change-in-place',
  'commands/clients',
  'commands/damaged-leg-files',
  'commands/hot-plug',
  'commands/missing-first-leg',
  'commands/options',
  'commands/remote-legs',
  'commands/remove-busy',
  'commands/replicate',
  'commands/restore',
  'commands/snapshots',
  'commands/backup',
  'commands/bit-rot',
  'conformance/remote',
  'fuzz/*',
  'integration/*',
  'interop/*',
  'kubernetes/api/**/*',
  'kubernetes/chart',
  'page/*',
  'perf/*',
  'sim/main',
  'sim/mutants',
  'sim/exhaustive',
  'sim/swarm',
  'unit/daemon/transfer',
  'unit/mirror/rollback-guard-changes',
  'unit/system/monitoring',
  'unit/system/package',
  'unit/system/purge',
  'unit/system/sandbox',
];

/** The files among those that `npm test` runs anyway, so that it covers a real daemon process. */
const SMOKE_TESTS = ['integration/demo', 'integration/cli'];

/**
 * The files that also run on the node engine, because they test code that each engine implements separately: file I/O,
 * client sockets and connections to remote legs. All other files run once, on the engine that `auto` selects.
 */
const ON_BOTH_ENGINES = [
  'integration/activation',
  'integration/bad-client',
  'integration/bad-leg',
  'integration/block-device',
  'integration/dead-file-system',
  'integration/engine',
  'integration/few-descriptors',
  'integration/frozen-filesystem',
  'integration/full-store',
  'integration/move',
  'integration/stuck-leg',
  'integration/takeover',
  'interop/conformance',
  'interop/table',
  'interop/tls',
  'interop/tls-legs',
];

/**
 * Excludes files from CI, and leaves them to `npm run test:long` (see test/support/long-run.ts). A file
 * belongs there if it is slow and CI has a similar test.
 */
const onlyInLongRun = (names) => (process.env.DMIOD_TEST_LONG === '1' ? [] : toExclusions(names));

/** Settings that all Jest projects share. */
const project = {
  roots: ['<rootDir>/dist/test'],
  testMatch: toPatterns(['**/*']),
  // The tests in these directories run only in their own tiers.
  testPathIgnorePatterns: [
    '/node_modules/',
    '<rootDir>/dist/test/(vm|qemu|move|kubernetes/cluster)/',
  ],
  testEnvironment: '<rootDir>/dist/test/support/environment.js',
  transform: {},
  // The engine that test daemons use; see test/support/process/programs.ts.
  globals: { TEST_ENGINE: 'auto' },
};

/** Settings of a whole run. */
const run = {
  // Three workers suit two cores, because tests with daemons or guests spend a third of their time waiting.
  maxWorkers: 3,
  // The cost of fork() grows with the parent's memory: with 300 MB per worker, `npm test` took a quarter longer.
  workerIdleMemoryLimit: '100MB',
  testSequencer: '<rootDir>/dist/test/support/util/longest-first-sequencer.js',
  // This only catches hangs. It is generous because the machine may be busy.
  testTimeout: 240_000,
  // Without this, Jest exits before it creates the reporters. The closing-line reporter fails a run without tests.
  passWithNoTests: true,
  reporters: ['default', '<rootDir>/dist/test/support/closing-line-reporter.js'],
};

const nodeEngine = {
  ...project,
  displayName: 'node engine',
  testMatch: toPatterns(ON_BOTH_ENGINES),
  globals: { TEST_ENGINE: 'node' },
};

/** Defines a project. If several patterns of `testMatch` match a file, the last one decides. */
const defineProject = (displayName, testMatch) => ({ ...project, displayName, testMatch });

/** The test tiers. The environment variable DMIOD_TEST_TIER selects one, and defaults to `all`. */
const TIERS = {
  // npm run jest -- PATTERN
  all: { ...run, projects: [defineProject('all', project.testMatch), nodeEngine] },
  // npm test
  quick: {
    ...run,
    projects: [
      defineProject('quick', [
        ...toPatterns(['**/*']),
        ...toExclusions(SLOW),
        ...toPatterns(SMOKE_TESTS),
      ]),
    ],
  },
  // npm run test:integration
  integration: {
    ...run,
    projects: [
      defineProject('integration', [
        ...toPatterns(SLOW),
        // `npm run test:kubernetes-api` runs these scenarios, which take ten minutes.
        ...toExclusions([...SMOKE_TESTS, 'kubernetes/api/scenarios/*']),
      ]),
      {
        ...nodeEngine,
        testMatch: [
          ...nodeEngine.testMatch,
          ...onlyInLongRun(['integration/takeover', 'integration/move']),
        ],
      },
    ],
  },
  // npm run test:vm
  vm: {
    ...run,
    ...project,
    roots: ['<rootDir>/dist/test/vm'],
    testMatch: [
      ...toPatterns(['vm/**/*']),
      ...onlyInLongRun([
        'vm/install',
        'vm/power-cut-core',
        'vm/dm-mirror-power-cut',
        'vm/file-systems',
        'vm/pair',
      ]),
    ],
    testPathIgnorePatterns: ['/node_modules/'],
    // This only catches a guest that prints forever. The harness stops a silent guest much sooner.
    testTimeout: 2_700_000,
  },
  // npm run test:move
  move: {
    ...run,
    ...project,
    roots: ['<rootDir>/dist/test/move'],
    testPathIgnorePatterns: ['/node_modules/'],
    testTimeout: 1_800_000,
  },
  // npm run test:qemu
  qemu: {
    ...run,
    ...project,
    roots: ['<rootDir>/dist/test/qemu'],
    testPathIgnorePatterns: ['/node_modules/'],
    maxWorkers: 1,
    testTimeout: 1_800_000,
  },
  // npm run test:kubernetes
  kubernetes: {
    ...run,
    ...project,
    roots: ['<rootDir>/dist/test/kubernetes/cluster'],
    testPathIgnorePatterns: ['/node_modules/'],
    maxWorkers: 1,
    testTimeout: 1_800_000,
  },
};

const tier = process.env.DMIOD_TEST_TIER ?? 'all';
if (!Object.hasOwn(TIERS, tier)) {
  throw new Error(`DMIOD_TEST_TIER is "${tier}"; expected one of ${Object.keys(TIERS).join(', ')}`);
}

export default TIERS[tier];
