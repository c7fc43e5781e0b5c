// The order in which Jest takes the files: those that take longest first, so that none runs alone at the end.

/** By what they need of a processor, most first; all others come after them. */
const SLOWEST_TESTS: readonly string[] = [
  // npm test
  'test/repository/static-checks',
  'sim/sim',
  // npm run test:integration
  'sim/mutants',
  'sim/swarm',
  'sim/exhaustive',
  'cluster/cluster',
  // npm run test:vm, each of them a machine
  'vm/attach',
  'vm/restart',
  'vm/dm-mirror',
  'vm/memory',
  'vm/install',
  'vm/file-systems',
  'vm/package',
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

/** What jest asks of a `testSequencer`. It knows nothing of former runs: a fresh clone has none. */
export default class LongestFirstSequencer {
  sort<T extends TestFile>(files: readonly T[]): T[] {
    return files.toSorted((a, b) => getRank(a) - getRank(b));
  }

  shard<T extends TestFile>(files: readonly T[]): readonly T[] {
    return files;
  }

  allFailedTests<T extends TestFile>(files: readonly T[]): readonly T[] {
    return files;
  }

  cacheResults(): void {
    // The list above says it all.
  }
}
