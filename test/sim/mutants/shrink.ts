// Mutants (injected bugs, see inject.ts) for core/mirror/shrink.ts. They are part of the `native` suite.
import { NativeBitmapStore } from '../../../core/mirror/bitmap/native-store.ts';
import { runShrink } from '../scenarios/shrink.ts';
import { mutantFactory, patchMethod, type Mutant } from './inject.ts';

export const SHRINK_MUTANTS: readonly Mutant[] = [
  mutantFactory(runShrink)(
    'write the smaller bitmap without out-of-sync bits, as a growth does',
    11,
    () =>
      patchMethod<NativeBitmapStore, [number]>(
        NativeBitmapStore.prototype,
        'writeCopy',
        (store, call, [regions]) => {
          store.resize(regions);
          return call();
        },
      ),
  ),
];
