// Bugs in what a set file has beside who is in sync: the map of `external:DIR`.
import { NativeBitmapStore } from '../../../core/mirror/bitmap/native-store.ts';
import { BitmapBarrier } from '../../../core/mirror/superblock/bitmap-barrier.ts';
import { reuseNativeMutant } from './native.ts';
import { genOptions } from '../harness/options.ts';
import { patchMethod, defineMutant, mutantFactory, type Mutant } from './inject.ts';
import { runSwarm } from '../scenarios/swarm.ts';

/** Seldom is it the write of a mark that fails, and a crash that follows. */
const bitmapFaultMutant = mutantFactory((seed) =>
  runSwarm({ ...genOptions(seed, 'folder'), storeFailureEvery: 2, crashEvery: 8 }),
);

export const EXTERNAL_BITMAP_MUTANTS: readonly Mutant[] = [
  reuseNativeMutant('data before the dirty mark', 3),
  reuseNativeMutant('clean before the flush', 11),
  defineMutant('a leg is called resyncing before it is written what it lacks', 1580, () =>
    patchMethod<BitmapBarrier, [unknown, unknown, (errno: number) => void]>(
      BitmapBarrier.prototype,
      'write',
      (_, __, [, , done]) => done(0),
    ),
  ),
  bitmapFaultMutant('an error of the map in the set file is overlooked', 725, () =>
    patchMethod(NativeBitmapStore.prototype, 'getTargetErrno', () => 0),
  ),
];
