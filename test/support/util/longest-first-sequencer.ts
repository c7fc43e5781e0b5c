// Sets the order of the test files. Jest's default order does not suit a fresh clone, because
// without the timings of an earlier run, Jest starts small files last, however long they take.

/**
 * The files that start first, in this order, because they would otherwise run alone at the end. The witness tests keep
 * a dozen daemons busy, so their neighbors are files with a single thread.
 */
const STARTS_FIRST = [
  'sim/sim',
  'commands/labels',
  'integration/witness',
  'integration/sim/swarm',
  'integration/sim/power-cuts',
  'integration/sim/exhaustive',
  'integration/model',
  'integration/model-witness',
  'integration/failure-pairs/pairs',
  'integration/kubernetes/contract',
  'integration/page/page',
  'system/vm/bad-day',
  'system/vm/attach',
  'system/vm/rescue',
  'system/vm/tutorial',
];

function getRank(path: string): number {
  const index = STARTS_FIRST.findIndex((name) => path.endsWith(`/test/${name}.test.js`));
  return index < 0 ? STARTS_FIRST.length : index;
}

/** Implements the required methods of Jest's `testSequencer` interface. */
export default class LongestFirstSequencer {
  sort<T extends { readonly path: string }>(files: readonly T[]): T[] {
    return files.toSorted(
      (a, b) => getRank(a.path) - getRank(b.path) || a.path.localeCompare(b.path, 'en'),
    );
  }

  cacheResults(): void {
    // The order is fixed, so there is nothing to cache.
  }
}
