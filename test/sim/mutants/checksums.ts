// Bugs in checksums: a sum that counts and is wrong says of the good leg that it is the bad one.
import type { Leg } from '../../../core/mirror/legs/leg.ts';
import { Checksums } from '../../../core/mirror/checksums/checksums.ts';
import type { SumTable } from '../../../core/mirror/checksums/table.ts';
import { KnownSums } from '../../../core/mirror/checksums/cache.ts';
import { SumWriter } from '../../../core/mirror/checksums/writeback.ts';
import { MirrorSet } from '../../../core/mirror/mirror.ts';
import { nativeBug } from './native.ts';
import { drawOnlyLegOptions, drawSumOptions } from '../harness/options.ts';
import { change, planted, plantedFor, type Mutant } from './inject.ts';
import { runRot } from '../scenarios/corruption.ts';
import { runSeed } from '../scenarios/swarm.ts';
import { runSyncOutage } from '../scenarios/sync-outage.ts';

/** Blocks are written again and again, and the legs' sums fail often. */
const plantedForFaults = plantedFor((seed) =>
  runSeed({
    ...drawSumOptions(seed),
    atlas: 'anchor',
    faultEvery: 0,
    crashEvery: 0,
    hotPercent: 80,
    metaFaultEvery: 5,
    metaCrashPermille: 0,
  }),
);
/** One leg is all there is, and what fails there is not settled by another. */
const plantedForOneLeg = plantedFor((seed) =>
  runSeed({ ...drawOnlyLegOptions(seed), ...SUMS_OF_ONE, cleanAfterMs: 10 }),
);
const SUMS_OF_ONE = { log: 'native', origin: 0, keepsSums: true, regionSectors: 8 } as const;

export const SUM_MUTANTS: readonly Mutant[] = [
  plantedFor(runSyncOutage)('checksums that a failed sync dropped are not written again', 21, () =>
    change(SumWriter.prototype, 'handleFailedSync', () => undefined),
  ),
  // A sum that counts before its data is there.
  nativeBug('clean before the flush', 12),
  plantedFor(runRot)('a sum is taken from the leg that is checked', 1, () =>
    change(KnownSums.prototype, 'has', () => true),
  ),
  planted('a region is clean before its sums are on the legs', 6, () =>
    // Every other time: else no leg ever has a sum that could be out of date.
    change<{ table: SumTable; calls?: number }, [number]>(
      SumWriter.prototype,
      'saveUnit',
      (writer, call, [unit]) => {
        writer.calls = (writer.calls ?? 0) + 1;
        if (writer.calls % 2 === 1) return call();
        writer.table.beginSend(unit);
        writer.table.sent(unit);
        return false;
      },
    ),
  ),
  planted('sums are kept over a crash', 12, () =>
    change(Checksums.prototype, 'forgetRegion', () => undefined),
  ),
  plantedForOneLeg('the sum of a write that failed is kept', 59, () =>
    change(Checksums.prototype, 'forget', () => undefined),
  ),
  planted('a block written in part keeps its sum', 1, () =>
    change<Checksums, [{ sector: number; sectors: number }]>(
      Checksums.prototype,
      'written',
      (_, call, [bio]) => (bio.sector % 8 === 0 && bio.sectors % 8 === 0 ? call() : undefined),
    ),
  ),
  planted('a leg that comes back keeps the sums it had', 958, () =>
    change<MirrorSet, [Leg]>(MirrorSet.prototype, 'unseat', (_, call, [leg]) => {
      const { hasSums } = leg;
      call();
      leg.hasSums = hasSums;
    }),
  ),
  plantedForFaults('a leg that took no sums says that it has them', 3, () =>
    change<SumWriter, [Leg]>(SumWriter.prototype, 'refuse', () => undefined),
  ),
];
