// Makes Jest start the slowest test files first, so that no slow file runs alone at the end.

/**
 * The slow test files in the order in which they start. All other files run after these, so that
 * short files fill the end of the run.
 */
const SLOWEST_TESTS: readonly string[] = [
  // npm test
  'sim/sim',
  'commands/existing-data',
  'commands/live-changes',
  'commands/checksums',
  'commands/on-peer-loss',
  // npm run test:integration. Files that only compute alternate with files that also wait, so that
  // three workers keep two cores busy.
  'repository/static-checks',
  'cluster/cluster',
  'integration/model',
  'integration/fail-every-step',
  'sim/swarm',
  'commands/stacked-unavailable',
  'commands/hot-plug',
  'sim/mutants',
  'kubernetes/api/contract',
  'commands/remote-legs',
  'page/page',
  'integration/takeover',
  'commands/options',
  'sim/exhaustive',
  'integration/move',
  'integration/frozen-filesystem',
  'interop/table',
  'integration/stuck-leg',
  'perf/uring-alloc',
  'integration/bad-leg',
  'integration/full-store',
  'integration/stress',
  'kubernetes/chart',
  // npm run test:vm, where each file boots a virtual machine
  'vm/disks',
  'vm/host',
  'vm/attach',
  'vm/package',
  'vm/install',
  'vm/snapshots',
  'vm/pair',
  'vm/boot',
  'vm/power-cut-native',
  'vm/dm-mirror',
  'vm/readme',
  'vm/tutorial',
  'vm/restart',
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
