/**
 * V8 flags that speed up processes which run many simulations.
 *
 * Most objects of a simulation become garbage immediately, and the rest do when the seed ends.
 * Pretenuring (allocating directly in the old generation) is disabled and the young generation is
 * large, because an object that V8 treats as long-lived keeps everything it references alive until
 * the next full collection. Helper threads are disabled because the simulations already keep all
 * CPUs busy.
 */
export const V8_FLAGS: readonly string[] = [
  '--no-allocation-site-pretenuring',
  '--single-threaded',
  '--min-semi-space-size=16',
  '--max-semi-space-size=16',
];
