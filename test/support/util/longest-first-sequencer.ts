// Makes Jest start the slowest test files first, so that no slow file runs alone at the end.

/** The slow test files in descending order of CPU time. All other files run after these. */
const SLOWEST_TESTS: readonly string[] = [
  // npm test
  'sim/sim',
  // npm run test:integration
  'integration/model',
  'repository/static-checks',
  'sim/mutants',
  'sim/swarm',
  'sim/exhaustive',
  'cluster/cluster',
  // npm run test:vm, where each file boots a virtual machine
  'vm/attach',
  'vm/host',
  'vm/disks',
  'vm/restart',
  'vm/dm-mirror',
  'vm/memory',
  'vm/install',
  'vm/file-systems',
  'vm/package',
  'vm/lintian',
  'vm/power-cut-native',
  'vm/boot',
  'vm/power-cut-core',
  'vm/readme',
  'vm/pair',
];

interface TestFile {
  readonly path: string;
}

function getRank({ path }: TestFile): number {
  const index = SLOWEST_TESTS.findIndex((name) => path.endsWith(`/${name}.test.js`));
  return index < 0 ? SLOWEST_TESTS.length : index;
}

/**
 * Implements Jest's `testSequencer` interface. Unlike Jest's default sequencer, this one does not
 * use the timings of earlier runs, because a fresh clone has none.
 */
export default class LongestFirstSequencer {
  sort<T extends TestFile>(files: readonly T[]): T[] {
    return files.toSorted((a, b) => getRank(a) - getRank(b));
  }

  /** Returns all files, so Jest's `--shard` option has no effect. */
  shard<T extends TestFile>(files: readonly T[]): readonly T[] {
    return files;
  }

  /**
   * Returns all files, because no results are stored. Jest's `--onlyFailures` option therefore has
   * no effect.
   */
  allFailedTests<T extends TestFile>(files: readonly T[]): readonly T[] {
    return files;
  }

  cacheResults(): void {
    // The order is fixed, so there is nothing to cache.
  }
}
