// Mutants (injected bugs, see inject.ts) for the choice of the source after a crash (I19).
import { LegComparison } from '../../../core/mirror/background/compare.ts';
import { NativeBitmapStore } from '../../../core/mirror/bitmap/native-store.ts';
import { SyncMarker } from '../../../core/mirror/bitmap/sync-marker.ts';
import { runHonestCrashes, runLostTail, runReplayedJournal } from '../scenarios/whole-leg.ts';
import { mutantFactory, patchMethod, type Mutant } from './inject.ts';

export const WHOLE_LEG_MUTANTS: readonly Mutant[] = [
  mutantFactory(runLostTail)('a flush leaves no marker on the legs', 4, () => {
    patchMethod(SyncMarker.prototype, 'schedule', () => undefined);
  }),
  mutantFactory(runReplayedJournal)(
    'a leg that has contradicted a checksum stays the source',
    3,
    () => {
      patchMethod(LegComparison.prototype, 'chooseSourceIndex', () => 0);
    },
  ),
  mutantFactory(runHonestCrashes)(
    'the sequence number of the bitmap restarts with the mirror',
    3,
    () => {
      patchMethod<{ sequence: number }>(NativeBitmapStore.prototype, 'attach', (self, call) => {
        self.sequence = 0;
        call();
      });
    },
  ),
];
