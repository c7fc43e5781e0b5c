// Sets the order of the test files. Jest's default order does not suit a fresh clone, because
// without the timings of an earlier run, Jest starts small files last, however long they take.

/** Files that would run alone at the end if they started in alphabetical order. */
const STARTS_FIRST = /\/integration\/(model|sim\/swarm)\.test\.js$/;

/** Implements the required methods of Jest's `testSequencer` interface. */
export default class LongestFirstSequencer {
  sort<T extends { readonly path: string }>(files: readonly T[]): T[] {
    const getKey = ({ path }: T): string => `${STARTS_FIRST.test(path) ? 0 : 1}${path}`;
    return files.toSorted((a, b) => getKey(a).localeCompare(getKey(b), 'en'));
  }

  cacheResults(): void {
    // The order is fixed, so there is nothing to cache.
  }
}
