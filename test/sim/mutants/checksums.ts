// Mutants (injected bugs, see inject.ts) for the per-block data checksums.
//
// Most of these bugs leave a checksum on a leg that the mirror trusts although it no longer matches
// the data. The mirror would then mistake a good copy for a corrupt one.
import { LegTransitions } from '../../../core/mirror/legs/transitions.ts';
import { Prng } from '../../support/util/prng.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import type { Completion } from '../../../core/block/loop.ts';
import { SuspendableDevice } from '../../../core/target/suspendable.ts';
import type { Leg } from '../../../core/mirror/legs/leg.ts';
import { IdleTimer } from '../../../core/mirror/bitmap/idle-timer.ts';
import { ChecksumArbiter } from '../../../core/mirror/checksums/arbiter.ts';
import { ChecksumBackfill } from '../../../core/mirror/checksums/backfill.ts';
import { CHECKSUM } from '../../../core/mirror/checksums/block-checksum.ts';
import { Checksums } from '../../../core/mirror/checksums/checksums.ts';
import { ChecksumCache } from '../../../core/mirror/checksums/cache.ts';
import { ChecksumCoverage } from '../../../core/mirror/checksums/coverage.ts';
import { PartialWrite } from '../../../core/mirror/checksums/partial-write.ts';
import { ChecksumPrefetcher } from '../../../core/mirror/checksums/prefetch.ts';
import { ChecksumScanner } from '../../../core/mirror/checksums/scanner.ts';
import { RegionSettlement } from '../../../core/mirror/checksums/settlement.ts';
import { Growth } from '../../../core/mirror/grow.ts';
import { RequestPool } from '../../../core/mirror/io/request-pool.ts';
import { genGrowOptions } from '../harness/grow.ts';
import { ChecksumWriteback } from '../../../core/mirror/checksums/writeback.ts';
import { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { DROPPED_WRITE_MUTANTS } from './dropped-writes.ts';
import { reuseMetadataMutant } from './metadata.ts';
import {
  genLiveChangeOptions,
  genSingleLegOptions,
  genChecksumOptions,
  genLegChangeOptions,
  withChecksums,
} from '../harness/options.ts';
import { patchMethod, defineMutant, mutantFactory, type Mutant } from './inject.ts';
import { runChecksumCoverage } from '../scenarios/checksum-coverage.ts';
import { BadBlockList } from '../../../core/mirror/bad-blocks.ts';
import { MirrorWrite } from '../../../core/mirror/io/write.ts';
import { LegErrorHandler } from '../../../core/mirror/legs/errors.ts';
import { runBadBlocks } from '../scenarios/bad-blocks.ts';
import { runCorruption } from '../scenarios/corruption.ts';
import { runStalledChecksums } from '../scenarios/stalled-checksums.ts';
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
/** Enables checksums, with regions of 4 KiB. */
const SINGLE_LEG_CHECKSUMS = {
  keepsChecksums: true,
  regionSectors: 8,
} as const;

/** Defines a mutant whose scenario often fails and re-adds legs, without crashes or faults. */
const legChangeMutant = mutantFactory((seed) =>
  runSwarm({
    ...withChecksums(genLegChangeOptions(seed), new Prng(seed)),
    atlas: 'anchor',
    actions: 100,
    faultEvery: 0,
    crashEvery: 0,
    legChangeEvery: 10,
  }),
);
const coverageMutant = mutantFactory(runChecksumCoverage);

const liveMutant = mutantFactory((seed) => runSwarm(genLiveChangeOptions(seed)));
const growMutant = mutantFactory((seed) =>
  runSwarm(genGrowOptions(seed, genChecksumOptions(seed))),
);

/** Bugs in changing the checksums of a running mirror. */
const LIVE_MUTANTS: readonly Mutant[] = [
  liveMutant('keep the checksums of the legs valid while checksums are off', 3, () =>
    patchMethod<MirrorDevice>(MirrorDevice.prototype, 'switchChecksums', ({ legs }, call) => {
      const valid = legs.filter(({ hasChecksums }) => hasChecksums);
      call();
      for (const leg of valid) leg.validateChecksums();
    }),
  ),
  liveMutant('let partial writes use the checksums from before an option change', 1, () =>
    patchMethod(RequestPool.prototype, 'clear', () => undefined),
  ),
  growMutant('declare the checksums valid at the new end without moving them', 20, () =>
    patchMethod<Growth, [Leg]>(Growth.prototype, 'moveChecksums', (_, __, [leg]) => {
      leg.metadata.endChecksumMove();
      return [];
    }),
  ),
];

/** Bugs that lose checksums or certify corrupt data, in violation of invariant S3. */
const COVERAGE_MUTANTS: readonly Mutant[] = [
  coverageMutant('ignore the checksums when the legs differ after a crash', 1, () =>
    patchMethod(RegionSettlement.prototype, 'chooseBlocks', () => undefined),
  ),
  coverageMutant('repair a corrupt block after a crash without an event', 1, () =>
    patchMethod(RegionSettlement.prototype, 'reportRejected', () => undefined),
  ),
  coverageMutant('drop the checksums of dirty regions after a crash', 1, () =>
    patchMethod<RegionSettlement, [Uint8Array, number, number]>(
      RegionSettlement.prototype,
      'addData',
      (settlement, _, [, sector, sectors]) => settlement.addHole(sector, sectors),
    ),
  ),
  coverageMutant('postpone the checksum writeback while clients write', 3, () =>
    patchMethod<{ timer: { cancel(): void } | null }>(
      ChecksumWriteback.prototype,
      'schedule',
      (writeback, call) => {
        writeback.timer?.cancel();
        writeback.timer = null;
        return call();
      },
    ),
  ),
  coverageMutant('postpone the checksum writeback for as long as clients write', 1, () =>
    patchMethod(ChecksumWriteback.prototype, 'isPassDue', () => false),
  ),
  coverageMutant('postpone the checksum writeback of an idle or degraded mirror', 1, () =>
    patchMethod<{ isPassDue: boolean }>(
      ChecksumWriteback.prototype,
      'mayPostpone',
      ({ isPassDue }) => !isPassDue,
    ),
  ),
  coverageMutant('leave a partially written block without a checksum', 1, () => {
    patchMethod(PartialWrite.prototype, 'computeChecksum', () => 0);
    patchMethod(Checksums.prototype, 'invalidate', () => undefined);
  }),
  coverageMutant('merge a partial write into an unverified copy of the block', 1, () => {
    patchMethod(PartialWrite.prototype, 'reportBadCopies', () => undefined);
    patchMethod<PartialWrite, [number, number]>(
      PartialWrite.prototype,
      'computeChecksum',
      (_, call, [, block]) => call(0, block),
    );
  }),
  coverageMutant('keep the checksums of discarded blocks', 1, () =>
    patchMethod<Checksums, [Bio]>(Checksums.prototype, 'onWrite', (_, call, [bio]) =>
      bio.op === REQ_OP.DISCARD ? undefined : call(),
    ),
  ),
  coverageMutant('promote a leg before it has the checksums', 2, () => {
    patchMethod<Checksums, [(errno: number) => void]>(
      Checksums.prototype,
      'preparePromotion',
      (_, __, [done]) => done(0),
    );
    patchMethod<ChecksumBackfill, [Leg]>(
      ChecksumBackfill.prototype,
      'isReadyForPromotion',
      (_, call, [leg]) => leg.state === 'resyncing' || call(),
    );
  }),
  coverageMutant('compute no checksums for existing data', 1, () =>
    patchMethod(ChecksumCoverage.prototype, 'uncover', () => undefined),
  ),
  coverageMutant('settle no checksums after a crash with a single leg', 1, () =>
    patchMethod<{ mirror: MirrorDevice }>(
      ChecksumScanner.prototype,
      'findNextRegion',
      ({ mirror }, call) => (mirror.legs.some(({ state }) => state === 'missing') ? -1 : call()),
    ),
  ),
];

/** Bugs in the work that a suspend does for a mirror with checksums. */
const SUSPEND_MUTANTS: readonly Mutant[] = [
  coverageMutant('leave the regions dirty at a suspend', 1, () =>
    patchMethod<{ isStopped: boolean }, [() => void]>(
      IdleTimer.prototype,
      'runFinalPass',
      ({ isStopped }, call, [done]) => (isStopped ? call() : done()),
    ),
  ),
  coverageMutant('wait for background I/O in a suspend with --noflush', 1, () =>
    patchMethod<SuspendableDevice, [Completion]>(
      SuspendableDevice.prototype,
      'suspendIo',
      ({ target }, call, [drained]) =>
        call({ complete: () => target.quiesce?.(() => drained.complete()) }),
    ),
  ),
];

const badBlockMutant = mutantFactory(runBadBlocks);

const BAD_BLOCK_MUTANTS: readonly Mutant[] = [
  badBlockMutant('let a bad block hold up the rebuild', 1, () =>
    patchMethod(BadBlockList.prototype, 'add', () => false),
  ),
  badBlockMutant('leave the bad blocks out of the superblock', 1, () =>
    patchMethod(MirrorDevice.prototype, 'buildUpdate', (_, call) => ({
      ...(call() as object),
      badBlocks: undefined,
    })),
  ),
  badBlockMutant('accept a bad block in a region that was dirty during a crash', 2, () =>
    patchMethod(ChecksumCache.prototype, 'isBad', () => false),
  ),
  badBlockMutant('keep a bad block listed after it was overwritten', 1, () =>
    patchMethod(BadBlockList.prototype, 'remove', () => false),
  ),
  badBlockMutant('unlist a bad block before the new data is durable', 2, () =>
    patchMethod<{ mirror: MirrorDevice; bio: Bio }>(
      MirrorWrite.prototype,
      'submit',
      ({ mirror, bio }, call) => {
        mirror.badBlocks.remove(bio.sector, bio.sectors);
        call();
      },
    ),
  ),
  badBlockMutant('keep a block listed that a leg can read after all', 11, () =>
    patchMethod(LegErrorHandler.prototype, 'recoverBadBlocks', () => undefined),
  ),
  mutantFactory(runCorruption)('accept any data that a prefetched checksum contradicts', 9, () =>
    patchMethod(ChecksumCache.prototype, 'confirms', () => true),
  ),
];

const stallMutant = mutantFactory(runStalledChecksums);

/** Bugs in verifying a read while a leg has stalled. */
const STALL_MUTANTS: readonly Mutant[] = [
  stallMutant('wait for a prefetch from a stalled leg', 5, () =>
    patchMethod(ChecksumPrefetcher.prototype, 'startTimer', () => null),
  ),
  stallMutant('wait for the checksums of every leg although one copy matches', 1, () =>
    patchMethod(ChecksumCache.prototype, 'isWitnessed', () => false),
  ),
  stallMutant('keep a checksum load that a write has outdated', 3, () =>
    patchMethod(ChecksumCache.prototype, 'dropLoad', () => undefined),
  ),
  stallMutant('accept data without a checksum before every leg has answered', 4, () =>
    patchMethod<ChecksumCache, [number]>(
      ChecksumCache.prototype,
      'confirms',
      (cache, call, [block]) => cache.prefetcher.get(block) === CHECKSUM.UNKNOWN || call(),
    ),
  ),
];

export const CHECKSUM_MUTANTS: readonly Mutant[] = [
  ...BAD_BLOCK_MUTANTS,
  ...COVERAGE_MUTANTS,
  ...DROPPED_WRITE_MUTANTS,
  ...LIVE_MUTANTS,
  ...STALL_MUTANTS,
  ...SUSPEND_MUTANTS,
  mutantFactory(runSyncOutage)('do not rewrite checksums that a failed sync dropped', 13, () =>
    patchMethod(ChecksumWriteback.prototype, 'handleFailedSync', () => undefined),
  ),
  // With checksums, this bug makes the mirror trust a checksum before the data is durable.
  reuseMetadataMutant('clear dirty bits before the flush', 2),
  mutantFactory(runCorruption)('accept any data as matching its checksum', 1, () =>
    patchMethod(ChecksumCache.prototype, 'matches', () => true),
  ),
  mutantFactory(runCorruption)('skip the checksums in a scrub where all legs agree', 1, () =>
    patchMethod<{ comparison: { areEqual: boolean } }>(
      ChecksumArbiter.prototype,
      'listCorruptBlocks',
      ({ comparison }, call) => (comparison.areEqual ? [] : call()),
    ),
  ),
  defineMutant('mark a region clean before its checksums are on the legs', 99, () => {
    patchMethod(ChecksumWriteback.prototype, 'hasUnsaved', () => false);
    patchMethod(Checksums.prototype, 'hasUnwritten', () => false);
  }),
  defineMutant('keep the old checksums in the cache after a writeback', 1, () =>
    patchMethod(ChecksumCache.prototype, 'update', () => undefined),
  ),
  defineMutant('trust the checksums of dirty regions after a crash', 5, () =>
    patchMethod(ChecksumCache.prototype, 'isSuspect', () => false),
  ),
  singleLegMutant('keep the checksum of a failed write', 23, () =>
    patchMethod(Checksums.prototype, 'invalidate', () => undefined),
  ),
  defineMutant('keep the checksum of a partially written block', 1, () =>
    patchMethod(PartialWrite.prototype, 'commit', () => undefined),
  ),
  legChangeMutant('keep trusting the old checksums of a returning leg', 33, () =>
    patchMethod<{ mirror: MirrorDevice }, [Leg]>(
      LegTransitions.prototype,
      'downgradeLeg',
      (_, call, [leg]) => {
        const { hasChecksums } = leg;
        call();
        Object.assign(leg, { hasChecksums });
      },
    ),
  ),
  metadataFaultMutant('keep trusting the checksums of a leg that failed to store them', 25, () =>
    patchMethod(ChecksumWriteback.prototype, 'handleErrors', () => true),
  ),
];
