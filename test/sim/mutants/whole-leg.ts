// Mutants (injected bugs, see inject.ts) for the choice of the source after a crash (I19).
import { NativeBitmapStore } from '../../../core/mirror/bitmap/native-store.ts';
import { SyncMarker } from '../../../core/mirror/bitmap/sync-marker.ts';
import { DirtyLog } from '../../../core/mirror/bitmap/write-intent.ts';
import { runHonestCrashes, runLostTail } from '../scenarios/whole-leg.ts';
import { mutantFactory, patchMethod, type Mutant } from './inject.ts';

export const WHOLE_LEG_MUTANTS: readonly Mutant[] = [
  mutantFactory(runLostTail)('a flush leaves no marker on the legs', 4, () => {
    patchMethod(SyncMarker.prototype, 'schedule', () => undefined);
  }),
  mutantFactory(runLostTail)('a marker is written only once', 1, () => {
    patchMethod<{ remainingMarkerWrites: number }>(
      DirtyLog.prototype,
      'writeMarker',
      (log, call) => {
        call();
        log.remainingMarkerWrites = Math.max(0, log.remainingMarkerWrites - 1);
      },
    );
  }),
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
