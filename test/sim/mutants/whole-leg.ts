// Mutants (injected bugs, see inject.ts) for the states and the order of the legs after a crash (I19, I23).
import type { LoadedBitmap } from '../../../core/mirror/assemble/load.ts';
import { LegBitmapStore } from '../../../core/mirror/bitmap/leg-store.ts';
import { SyncMarker } from '../../../core/mirror/bitmap/sync-marker.ts';
import { DirtyLog } from '../../../core/mirror/bitmap/write-intent.ts';
import { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { CopySourceSelector } from '../../../core/mirror/resync/copy-source.ts';
import { LegDecider, type Assembled } from '../devices/leg-decision.ts';
import { FormattedLegs } from '../devices/formatted-legs.ts';
import { runPowerCuts } from '../scenarios/power-cuts.ts';
import { runHonestCrashes, runLostDirtyBit, runLostTail } from '../scenarios/whole-leg.ts';
import { defineMutant, mutantFactory, patchMethod, type Mutant } from './inject.ts';

function resyncLegsOfOlderGeneration(): void {
  patchMethod(LegDecider.prototype, 'approve', (_, call) => {
    const assembly = call() as Assembled;
    const legs = assembly.legs.map((leg) =>
      leg.state === 'in-sync' &&
      leg.onDisk?.superblock.generation !== assembly.authoritative.generation
        ? { ...leg, state: 'resyncing', canResyncFromBitmap: false }
        : leg,
    );
    return { ...assembly, legs };
  });
}

function doubleBitmapLag(): void {
  patchMethod<LegDecider, [Assembled, LoadedBitmap, unknown]>(
    LegDecider.prototype,
    'decideStart',
    (_, call, [assembly, bitmap, disks]) => {
      const doubled = [...bitmap.sequenceBySlot].map(([slot, n]) => [slot, 2 * n] as const);
      return call(assembly, { sequenceBySlot: new Map(doubled) }, disks);
    },
  );
}

const powerCutMutant = mutantFactory(runPowerCuts);
const orderMutant = mutantFactory(runLostDirtyBit);

export const WHOLE_LEG_MUTANTS: readonly Mutant[] = [
  powerCutMutant(
    'resync a leg that has missed an interrupted update',
    0,
    resyncLegsOfOlderGeneration,
  ),
  defineMutant('resync such a leg after a random crash', 4, resyncLegsOfOlderGeneration),
  powerCutMutant('resync a leg that has missed an interrupted bitmap write', 0, doubleBitmapLag),
  defineMutant('distrust such a leg after a random crash', 5, doubleBitmapLag),
  powerCutMutant('re-add a leg whose superblock still declares checksums', 12, () => {
    patchMethod(FormattedLegs.prototype, 'withdrawChecksums', () => undefined);
  }),
  orderMutant('prefer the first leg to the one with the newer bitmap', 1, () => {
    patchMethod<{ legs: { rank: number }[] }>(MirrorDevice.prototype, 'start', ({ legs }, call) => {
      for (const leg of legs) leg.rank = 0;
      call();
    });
  }),
  orderMutant('take a whole chunk from the older leg because of one bad sector', 3, () => {
    patchMethod(CopySourceSelector.prototype, 'isOutranked', () => false);
  }),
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
      patchMethod<{ sequence: number }>(LegBitmapStore.prototype, 'attach', (self, call) => {
        self.sequence = 0;
        call();
      });
    },
  ),
];
