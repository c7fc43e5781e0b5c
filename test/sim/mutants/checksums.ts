// Mutants (injected bugs, see inject.ts) for the per-block data checksums. Each entry gives the
// bug, a seed with which the simulator detects the bug, and the patch that injects it.
//
// Most of these bugs leave a checksum on a leg that the mirror trusts although it no longer matches
// the data. The mirror would then mistake a good copy for a corrupt one.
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

/**
 * Defines a mutant whose scenario rewrites the same blocks repeatedly while metadata I/O, which
 * includes the checksum area, fails often.
 */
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
/**
 * Defines a mutant whose scenario has a single leg, so that no resync from another leg can repair
 * the effects of a failed write.
 */
const singleLegMutant = mutantFactory((seed) =>
  runSwarm({ ...genSingleLegOptions(seed), ...SINGLE_LEG_CHECKSUMS, cleanAfterMs: 10 }),
);
/**
 * Enables checksums, which requires the `native` log type (metadata stored on the legs). Regions
 * are 4 KiB.
 */
const SINGLE_LEG_CHECKSUMS = {
  log: 'native',
  dataOffset: 0,
  keepsChecksums: true,
  regionSectors: 8,
} as const;

export const CHECKSUM_MUTANTS: readonly Mutant[] = [
  mutantFactory(runSyncOutage)('do not rewrite checksums that a failed sync dropped', 21, () =>
    patchMethod(ChecksumWriteback.prototype, 'handleFailedSync', () => undefined),
  ),
  // With checksums, this bug makes the mirror trust a checksum before the data is durable.
  reuseNativeMutant('clear dirty bits before the flush', 12),
  mutantFactory(runCorruption)('accept any data as matching its checksum', 1, () =>
    patchMethod(ChecksumCache.prototype, 'matches', () => true),
  ),
  defineMutant('mark a region clean before its checksums are on the legs', 6, () =>
    // Skip only every second write of a unit (a piece of the checksum table). If all writes were
    // skipped, no leg would ever store a checksum that could become outdated.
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
  defineMutant('keep the checksums of dirty regions after a crash', 12, () =>
    patchMethod(Checksums.prototype, 'invalidateRegion', () => undefined),
  ),
  singleLegMutant('keep the checksum of a failed write', 59, () =>
    patchMethod(Checksums.prototype, 'invalidate', () => undefined),
  ),
  defineMutant('keep the checksum of a partially written block', 1, () =>
    patchMethod<Checksums, [{ sector: number; sectors: number }]>(
      Checksums.prototype,
      'onWrite',
      (_, call, [bio]) => (bio.sector % 8 === 0 && bio.sectors % 8 === 0 ? call() : undefined),
    ),
  ),
  defineMutant('keep trusting the old checksums of a returning leg', 958, () =>
    patchMethod<MirrorDevice, [Leg]>(MirrorDevice.prototype, 'downgradeLeg', (_, call, [leg]) => {
      const { hasChecksums } = leg;
      call();
      leg.hasChecksums = hasChecksums;
    }),
  ),
  metadataFaultMutant('keep trusting the checksums of a leg that failed to store them', 3, () =>
    patchMethod<ChecksumWriteback, [Leg]>(
      ChecksumWriteback.prototype,
      'disableChecksums',
      () => undefined,
    ),
  ),
];
