// Mutants (injected bugs, see inject.ts) for the `external:DIR` metadata mode. That mode keeps the
// bitmaps in the mirror state file, a metadata file in the directory DIR, instead of on the legs.
//
// Each entry gives the bug, a seed with which the simulator detects the bug, and the patch that
// injects it. `reuseNativeMutant` takes a bug from native.ts, which tests bitmaps stored on the
// legs, and gives it a seed for this mode.
import { NativeBitmapStore } from '../../../core/mirror/bitmap/native-store.ts';
import { BitmapBarrier } from '../../../core/mirror/superblock/bitmap-barrier.ts';
import { reuseNativeMutant } from './native.ts';
import { genLegChangeOptions, genOptions } from '../harness/options.ts';
import { patchMethod, mutantFactory, type Mutant } from './inject.ts';
import { runSwarm } from '../scenarios/swarm.ts';

/**
 * Defines a mutant whose scenario has frequent state file failures and crashes. With the default
 * rates, a failed bitmap write is rarely followed by a crash.
 */
const bitmapFaultMutant = mutantFactory((seed) =>
  runSwarm({ ...genOptions(seed, 'external'), storeFailureEvery: 2, crashEvery: 8 }),
);

/**
 * Defines a mutant whose scenario crashes soon after leg changes. The limit on dirty regions keeps
 * large dirty areas from covering up for an outdated out-of-sync bitmap.
 */
const newLegMutant = mutantFactory((seed) =>
  runSwarm({
    ...genLegChangeOptions(seed, 'external'),
    actions: 100,
    crashEvery: 8,
    maxDirtyRegions: 1,
  }),
);

export const EXTERNAL_BITMAP_MUTANTS: readonly Mutant[] = [
  reuseNativeMutant('write data before the dirty bit', 3),
  reuseNativeMutant('clear dirty bits before the flush', 11),
  newLegMutant('record a leg as resyncing before its out-of-sync bitmap is written', 1580, () =>
    patchMethod<BitmapBarrier, [unknown, unknown, (errno: number) => void]>(
      BitmapBarrier.prototype,
      'write',
      (_, __, [, , done]) => done(0),
    ),
  ),
  bitmapFaultMutant('ignore a failed bitmap write to the state file', 309, () =>
    patchMethod(NativeBitmapStore.prototype, 'getTargetErrno', () => 0),
  ),
];
