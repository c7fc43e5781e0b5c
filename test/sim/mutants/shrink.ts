// Mutants (injected bugs, see inject.ts) for core/mirror/shrink.ts. They are part of the `native` suite.
import { LegBitmapStore } from '../../../core/mirror/bitmap/leg-store.ts';
import { runShrink } from '../scenarios/shrink.ts';
import { mutantFactory, patchMethod, type Mutant } from './inject.ts';

export const SHRINK_MUTANTS: readonly Mutant[] = [
  mutantFactory(runShrink)(
    'write the smaller bitmap without out-of-sync bits, as a growth does',
    11,
    () =>
      patchMethod<LegBitmapStore, [number]>(
        LegBitmapStore.prototype,
        'writeCopy',
        (store, call, [regions]) => {
          store.resize(regions);
          return call();
        },
      ),
  ),
];
