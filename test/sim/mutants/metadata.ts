// Mutants (injected bugs, see inject.ts) for native metadata, which is stored on the legs: the
// superblocks, the write-intent and out-of-sync bitmaps, assembly, and the cleaner that clears
// dirty bits in the background.
//
// Assembly is the decision at startup, based on the superblocks, which legs are in sync. An update
// is one write of the leg states to the superblocks, and its generation is its sequence number. An
// incarnation is one activation of the mirror. A failure notice is a superblock written to an
// ejected leg that records the failure of that leg. A suite is a group of mutants with a common
// default scenario.
import { FormattedLegs } from '../devices/formatted-legs.ts';
import { planTooLeniently, planTooStrictly } from './assembly.ts';
import type { Leg } from '../../../core/mirror/legs/leg.ts';
import { LegErrorHandler } from '../../../core/mirror/legs/errors.ts';
import { FailureNotices } from '../../../core/mirror/superblock/mark-faulty.ts';
import { Growth } from '../../../core/mirror/grow.ts';
import { BitmapBarrier } from '../../../core/mirror/superblock/bitmap-barrier.ts';
import { LegSuperblockStore } from '../../../core/mirror/superblock/leg-store.ts';
import { LegBitmapStore } from '../../../core/mirror/bitmap/leg-store.ts';
import { RegionBitset } from '../../../core/mirror/bitset.ts';
import { BitmapCleaner } from '../../../core/mirror/bitmap/lazy-clear.ts';
import { SuperblockUpdateQueue } from '../../../core/mirror/superblock/update-queue.ts';
import { DirtyLog } from '../../../core/mirror/bitmap/write-intent.ts';
import { MergedBitmap } from '../../../core/mirror/format/bitmap-format.ts';
import { DIRTY_STATE, RegionDirtyState } from '../../../core/mirror/bitmap/dirty-state.ts';
import { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { crc32c } from '../../../core/base/crc32c.ts';
import { SUPERBLOCK_BYTES } from '../../../core/mirror/format/layout.ts';
import { runSplitBrain } from '../scenarios/split-brain.ts';
import { runDoubleEjection } from '../scenarios/double-ejection.ts';
import { genGrowOptions } from '../harness/grow.ts';
import { AREA_MUTANTS } from './dirty-areas.ts';
import { SHRINK_MUTANTS } from './shrink.ts';
import { runDegradedGrow } from '../scenarios/degraded-grow.ts';
import { RegionStates } from '../../../core/mirror/region-states.ts';
import { runGrow } from '../scenarios/grow.ts';
import { runLastCopy } from '../scenarios/last-copy.ts';
import { runLateLeg } from '../scenarios/late-leg.ts';
import { runLiveCopy } from '../scenarios/live-copy.ts';
import { genLegChangeOptions, genOptions, withMetadataFaults } from '../harness/options.ts';
import { patchMethod, defineMutant, mutantFactory, type Mutant } from './inject.ts';
import { runSwarm } from '../scenarios/swarm.ts';
import { editable } from '../../support/editable.ts';

type ErrnoCallback = (errno: number) => void;

/** The members of `BitmapCleaner`, mostly private, that the mutants use. */
interface CleanerInternals {
  readonly dirtyLog: DirtyLog;
  readonly mirror: MirrorDevice;
  clearDirtyBits(...args: readonly unknown[]): void;
}

const lastCopyMutant = mutantFactory(runLastCopy);

/** Defines a mutant whose scenario adds and removes legs while metadata I/O fails. */
const metadataLegMutant = mutantFactory((seed) =>
  runSwarm(withMetadataFaults(genLegChangeOptions(seed))),
);
const metadataFaultMutant = mutantFactory((seed) => runSwarm(withMetadataFaults(genOptions(seed))));
/** Defines a mutant whose scenario runs two groups of legs separately and then reunites them. */
const splitBrainMutant = mutantFactory(runSplitBrain);
/** Defines a mutant whose scenario enlarges the legs and grows the mirror. */
const growMutant = mutantFactory((seed) => runSwarm(genGrowOptions(seed)));
/** Defines a mutant whose scenario crashes often and rolls a leg back to an earlier image. */
const rollbackMutant = mutantFactory((seed) =>
  runSwarm({
    ...withMetadataFaults(genOptions(seed)),
    atlas: 'calm',
    faultEvery: 0,
    actions: 400,
    cleanAfterMs: 1000,
    crashEvery: 20,
    rollbackPercent: 100,
  }),
);

/**
 * Injects a bug that lets an update count as committed although a leg failed while the update was
 * in flight, so that the stored leg states omit that failure.
 */
function commitOutdatedUpdates(): void {
  patchMethod<SuperblockUpdateQueue>(
    SuperblockUpdateQueue.prototype,
    'isOutdated',
    ({ isSuspended }) => isSuspended,
  );
}

/** `decodeSuperblock` is not a method, so this makes its read of the stored checksum return the computed one. */
function ignoreSuperblockChecksums(): void {
  const crcOffset = 8;
  patchMethod<DataView, [number]>(DataView.prototype, 'getUint32', (view, call, [offset]) => {
    if (offset !== crcOffset || view.buffer.byteLength !== SUPERBLOCK_BYTES) return call();
    return crc32c(new Uint8Array(view.buffer).slice().fill(0, crcOffset, crcOffset + 4));
  });
}

function ignoreBitmapChecksums(): void {
  patchMethod<MergedBitmap, [Uint8Array, number, number]>(
    MergedBitmap.prototype,
    'mergeSector',
    (_, call, [bytes, offset, index]) => {
      const sector = Uint8Array.from(bytes.subarray(offset, offset + 512));
      new DataView(sector.buffer).setUint32(0, crc32c(sector.subarray(4)), true);
      return call(sector, 0, index);
    },
  );
}

export const METADATA_MUTANTS: readonly Mutant[] = [
  ...AREA_MUTANTS,
  ...SHRINK_MUTANTS,
  splitBrainMutant('trust a torn or corrupt superblock', 1171, ignoreSuperblockChecksums),
  defineMutant('trust a corrupt bitmap sector', 198, ignoreBitmapChecksums),
  splitBrainMutant('merge the two sides of a split brain', 370, () =>
    replaceAssembly(planTooLeniently),
  ),
  splitBrainMutant('assume that a diverged leg has no writes, regardless of the bitmaps', 370, () =>
    patchMethod(FormattedLegs.prototype, 'hasNoMissedWrites', () => true),
  ),
  defineMutant('report a split brain for any superblocks of different incarnations', 8, () =>
    replaceAssembly(planTooStrictly),
  ),
  splitBrainMutant('start a returning leg with an empty out-of-sync bitmap', 8, () =>
    patchMethod<{ layout: { regions: number } }>(
      LegBitmapStore.prototype,
      'computeOutOfSync',
      ({ layout }) => new RegionBitset(layout.regions),
    ),
  ),
  defineMutant('write data before the dirty bit', 1, () =>
    patchMethod(RegionDirtyState.prototype, 'tryBeginWrite', () => true),
  ),
  defineMutant('treat a dirty bit as durable on submission', 1, () =>
    patchMethod<DirtyLog, [number, number]>(
      DirtyLog.prototype,
      'markRange',
      ({ dirtyState }, call, [first, last]) => {
        call();
        dirtyState.states.fill(DIRTY_STATE.DIRTY, first, last + 1);
      },
    ),
  ),
  mutantFactory(runDoubleEjection)(
    'write data although a leg that is being ejected does not have the dirty bit',
    230,
    () => patchMethod(DirtyLog.prototype, 'mustAwaitCommit', () => false),
  ),
  mutantFactory(runDoubleEjection)(
    'rely on a dirty bit when only the first of two ejections is durable',
    230,
    commitOutdatedUpdates,
  ),
  metadataFaultMutant(
    'acknowledge a write after a superblock update that failed on a second leg',
    975,
    commitOutdatedUpdates,
  ),
  defineMutant('ignore a bitmap write that failed on a leg', 18, () =>
    patchMethod(LegBitmapStore.prototype, 'handleErrors', () => 0),
  ),
  defineMutant('ignore a superblock write that failed on a leg', 186, () =>
    patchMethod(LegSuperblockStore.prototype, 'failLeg', () => undefined),
  ),
  defineMutant('treat unreadable parts of the bitmap as clean', 226, () =>
    patchMethod(MergedBitmap.prototype, 'finish', () => undefined),
  ),
  defineMutant(
    'assume that unwritten regions are zero, regardless of the initial leg contents',
    10,
    () =>
      patchMethod<DirtyLog, [number]>(
        DirtyLog.prototype,
        'readsZeros',
        ({ dirtyState }, _, [region]) => dirtyState.isNeverWritten(region),
      ),
  ),
  defineMutant('clear dirty bits before the flush', 2, () => {
    patchMethod<CleanerInternals, [number]>(
      BitmapCleaner.prototype,
      'canClean',
      ({ dirtyLog, mirror }, _, [region]) =>
        dirtyLog.dirtyState.states[region] === DIRTY_STATE.DIRTY &&
        !mirror.pendingWrites.hasWrites(region),
    );
    patchMethod<CleanerInternals>(BitmapCleaner.prototype, 'runPass', ({ mirror }, call) => {
      const flush = mirror.flush.bind(mirror);
      mirror.flush = (flushed: ErrnoCallback): void =>
        mirror.loop.defer({ complete: () => flushed(0) });
      call();
      mirror.flush = flush;
    });
  }),
  defineMutant('clear the dirty bit of a region that is being written', 3, () =>
    patchMethod<CleanerInternals, [number]>(
      BitmapCleaner.prototype,
      'canClean',
      ({ dirtyLog }, _, [region]) => dirtyLog.dirtyState.states[region] === DIRTY_STATE.DIRTY,
    ),
  ),
  rollbackMutant('do not advance the generation before clearing dirty bits', 99, () =>
    patchMethod<Pick<MirrorDevice, 'loop'>, [ErrnoCallback]>(
      SuperblockUpdateQueue.prototype,
      'advanceClearedGeneration',
      ({ loop }, _, [done]) => loop.defer({ complete: () => done(0) }),
    ),
  ),
  defineMutant('clear dirty bits before writing the out-of-sync bitmaps of inactive legs', 10, () =>
    patchMethod<CleanerInternals>(
      BitmapCleaner.prototype,
      'writeOutOfSyncChanges',
      (cleaner, _, args) => cleaner.clearDirtyBits(...args),
    ),
  ),
  metadataLegMutant('record a leg as resyncing before its out-of-sync bitmap is written', 419, () =>
    patchMethod(BitmapBarrier.prototype, 'findPendingLegs', () => []),
  ),
  defineMutant('do not resync dirty regions after a crash', 3, () =>
    patchMethod(DirtyLog.prototype, 'addInitialDirtyTo', () => undefined),
  ),
  defineMutant('write the superblock to only one leg', 1, () =>
    patchMethod(LegSuperblockStore.prototype, 'planCommit', (_, call) => {
      const plan = call() as { recipients: readonly { leg: Leg }[] };
      const inSync = plan.recipients.filter(({ leg }) => leg.state === 'in-sync');
      return { ...plan, recipients: inSync.slice(0, 1) };
    }),
  ),
  defineMutant('overwrite the newest copy of the superblock', 92, () =>
    patchMethod(LegSuperblockStore.prototype, 'getOlderCopy', (_, call) =>
      call() === 'a' ? 'b' : 'a',
    ),
  ),
  defineMutant('write only one copy of the superblock', 9, () =>
    patchMethod(LegSuperblockStore.prototype, 'writeSecondCopy', () => [].values()),
  ),
  growMutant('assume that the legs are identical in the space added by a grow', 181, () =>
    patchMethod<MirrorDevice>(MirrorDevice.prototype, 'switchSize', (mirror, call) => {
      call();
      editable(mirror.regionStates.inconsistent).clearAll();
    }),
  ),
  growMutant('expose the old metadata as data after a grow', 1, () =>
    patchMethod(Growth.prototype, 'zero', () => []),
  ),
  mutantFactory(runDegradedGrow)('grow without making the missed regions dirty', 1, () =>
    patchMethod<DirtyLog, [(errno: number) => void]>(
      DirtyLog.prototype,
      'markOutOfSyncRegions',
      (log, _, [done]) => log.rewriteAll(done),
    ),
  ),
  mutantFactory(runDegradedGrow)('forget that an inactive leg lacks the added space', 2, () =>
    patchMethod(RegionStates.prototype, 'onGrowthMissed', () => undefined),
  ),
  mutantFactory(runGrow)('switch to the new size before the new bitmap is written', 428, () =>
    patchMethod(Growth.prototype, 'writeBitmap', () => []),
  ),
  mutantFactory(runLiveCopy)('never refresh the superblock under continuous writes', 1, () =>
    patchMethod(BitmapCleaner.prototype, 'refreshSuperblock', () => undefined),
  ),
  mutantFactory(runLateLeg)('count only the first region of a write as written', 1, () =>
    patchMethod<RegionDirtyState, [number, number]>(
      RegionDirtyState.prototype,
      'tryBeginWrite',
      ({ states }, call, [first, last]) =>
        states.subarray(first, last + 1).every((state) => state === DIRTY_STATE.DIRTY) &&
        call(first, first),
    ),
  ),
  lastCopyMutant('eject the leg with the last copy after a failed metadata write', 1, () =>
    patchMethod<{ failLeg(leg: Leg, kind: string, errno: number): boolean }, [Leg, number]>(
      LegErrorHandler.prototype,
      'handleMetadataError',
      (handler, _, [leg, errno]) => leg.isActive && handler.failLeg(leg, 'write', errno),
    ),
  ),
  lastCopyMutant('trust an image of a leg that was taken before its evacuation', 2, () =>
    patchMethod<unknown, [Leg]>(
      LegSuperblockStore.prototype,
      'buildLegEntry',
      (_, call, [leg]) => ({
        ...(call() as object),
        ...(leg.isEvacuating && { clearedWhenLeft: 0 }),
      }),
    ),
  ),
  defineMutant('do not write a failure notice to an ejected leg', 9, () =>
    patchMethod(FailureNotices.prototype, 'publish', () => undefined),
  ),
];

/**
 * Returns the native mutant called `bug` with another seed, for use in another suite.
 * Throws if there is no such mutant.
 */
export function reuseMetadataMutant(bug: string, killingSeed: number): Mutant {
  const mutant = METADATA_MUTANTS.find((candidate) => candidate.bug === bug);
  if (mutant === undefined) throw new Error(`the native suite has no mutant called "${bug}"`);
  return { ...mutant, killingSeed };
}

/** Makes the checkers see the decisions of `plan`, and the daemon obey its refusals. */
function replaceAssembly(plan: typeof planTooStrictly): void {
  patchMethod<{ buildInputs(...args: readonly unknown[]): Parameters<typeof plan>[0] }>(
    FormattedLegs.prototype,
    'planAssembly',
    (legs, _, args) => plan(legs.buildInputs(...args)),
  );
  patchMethod<FormattedLegs, [readonly number[]]>(
    FormattedLegs.prototype,
    'assemble',
    (legs, call, [disks]) => {
      const assembly = legs.planAssembly(disks);
      return assembly.kind === 'refused' ? assembly : call();
    },
  );
}
