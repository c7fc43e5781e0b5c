// Bugs in checksums: a sum that counts and is wrong says of the good leg that it is the bad one.
import type { Leg } from '../../../core/mirror/legs/leg.ts';
import { Checksums } from '../../../core/mirror/checksums/checksums.ts';
import type { ChecksumTable } from '../../../core/mirror/checksums/table.ts';
import { ChecksumCache } from '../../../core/mirror/checksums/cache.ts';
import { ChecksumWriteback } from '../../../core/mirror/checksums/writeback.ts';
import { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { reuseNativeMutant } from './native.ts';
import { genSingleLegOptions, genChecksumOptions } from '../harness/options.ts';
import { patchMethod, defineMutant, mutantFactory, type Mutant } from './inject.ts';
import { runCorruption } from '../scenarios/corruption.ts';
import { runSwarm } from '../scenarios/swarm.ts';
import { runSyncOutage } from '../scenarios/sync-outage.ts';

/** Blocks are written again and again, and the legs' sums fail often. */
const metadataFaultMutant = mutantFactory((seed) =>
  runSwarm({
    ...genChecksumOptions(seed),
    atlas: 'anchor',
    faultEvery: 0,
    crashEvery: 0,
    hotPercent: 80,
    metaFaultEvery: 5,
    metaCrashPermille: 0,
  }),
);
/** One leg is all there is, and what fails there is not settled by another. */
const singleLegMutant = mutantFactory((seed) =>
  runSwarm({ ...genSingleLegOptions(seed), ...SINGLE_LEG_CHECKSUMS, cleanAfterMs: 10 }),
);
const SINGLE_LEG_CHECKSUMS = {
  log: 'native',
  dataOffset: 0,
  keepsChecksums: true,
  regionSectors: 8,
} as const;

export const CHECKSUM_MUTANTS: readonly Mutant[] = [
  mutantFactory(runSyncOutage)(
    'checksums that a failed sync dropped are not written again',
    21,
    () => patchMethod(ChecksumWriteback.prototype, 'handleFailedSync', () => undefined),
  ),
  // A sum that counts before its data is there.
  reuseNativeMutant('clean before the flush', 12),
  mutantFactory(runCorruption)('a sum is taken from the leg that is checked', 1, () =>
    patchMethod(ChecksumCache.prototype, 'matches', () => true),
  ),
  defineMutant('a region is clean before its sums are on the legs', 6, () =>
    // Every other time: else no leg ever has a sum that could be out of date.
    patchMethod<{ table: ChecksumTable; calls?: number }, [number]>(
      ChecksumWriteback.prototype,
      'saveUnit',
      (writer, call, [unit]) => {
        writer.calls = (writer.calls ?? 0) + 1;
        if (writer.calls % 2 === 1) return call();
        writer.table.beginWriteback(unit);
        writer.table.finishWriteback(unit);
        return false;
      },
    ),
  ),
  defineMutant('sums are kept over a crash', 12, () =>
    patchMethod(Checksums.prototype, 'invalidateRegion', () => undefined),
  ),
  singleLegMutant('the sum of a write that failed is kept', 59, () =>
    patchMethod(Checksums.prototype, 'invalidate', () => undefined),
  ),
  defineMutant('a block written in part keeps its sum', 1, () =>
    patchMethod<Checksums, [{ sector: number; sectors: number }]>(
      Checksums.prototype,
      'onWrite',
      (_, call, [bio]) => (bio.sector % 8 === 0 && bio.sectors % 8 === 0 ? call() : undefined),
    ),
  ),
  defineMutant('a leg that comes back keeps the sums it had', 958, () =>
    patchMethod<MirrorDevice, [Leg]>(MirrorDevice.prototype, 'downgradeLeg', (_, call, [leg]) => {
      const { hasChecksums } = leg;
      call();
      leg.hasChecksums = hasChecksums;
    }),
  ),
  metadataFaultMutant('a leg that took no sums says that it has them', 3, () =>
    patchMethod<ChecksumWriteback, [Leg]>(
      ChecksumWriteback.prototype,
      'disableChecksums',
      () => undefined,
    ),
  ),
];
