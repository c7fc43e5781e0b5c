// Mutants (injected bugs, see inject.ts) for native metadata, which is stored on the legs: the
// superblocks, the write-intent and out-of-sync bitmaps, assembly, and the cleaner that clears
// dirty bits in the background. Each entry gives the bug, a seed with which the simulator detects
// the bug, and the patch that injects it.
import { SELECTION_RULES } from '../../../core/mirror/assemble/select-superblock.ts';
import type { Leg } from '../../../core/mirror/legs/leg.ts';
import { FailureNotices } from '../../../core/mirror/superblock/mark-faulty.ts';
import { GROW_RULES } from '../../../core/mirror/format/grow.ts';
import { BitmapBarrier } from '../../../core/mirror/superblock/bitmap-barrier.ts';
import { LegSuperblockStore } from '../../../core/mirror/superblock/leg-store.ts';
import { NativeBitmapStore } from '../../../core/mirror/bitmap/native-store.ts';
import { RegionBitset } from '../../../core/mirror/bitmap/bitset.ts';
import { BitmapCleaner } from '../../../core/mirror/bitmap/lazy-clear.ts';
import { SuperblockUpdateQueue } from '../../../core/mirror/superblock/update-queue.ts';
import { DirtyLog } from '../../../core/mirror/bitmap/write-intent.ts';
import {
  BITMAP_CHECKSUM,
  REGION_STATE,
  MergedBitmap,
} from '../../../core/mirror/format/bitmap-format.ts';
import { DIRTY_STATE, RegionDirtyState } from '../../../core/mirror/bitmap/dirty-state.ts';
import { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { SUPERBLOCK_CHECKSUM } from '../../../core/mirror/format/superblock.ts';
import { BITMAP_EVIDENCE } from '../../../core/mirror/assemble/no-divergent-writes.ts';
import { runSplitBrain } from '../scenarios/split-brain.ts';
import { runDoubleEjection } from '../scenarios/double-ejection.ts';
import { genGrowOptions } from '../harness/grow.ts';
import { runLiveCopy } from '../scenarios/live-copy.ts';
import { forgottenLossMutant } from './faults.ts';
import { genLegChangeOptions, genOptions, withMetadataFaults } from '../harness/options.ts';
import { patchMethod, defineMutant, mutantFactory, type Mutant } from './inject.ts';
import { runSwarm } from '../scenarios/swarm.ts';

type ErrnoCallback = (errno: number) => void;

/** The members of `BitmapCleaner`, mostly private, that the mutants use. */
interface CleanerInternals {
  readonly dirtyLog: DirtyLog;
  readonly mirror: MirrorDevice;
  clearDirtyBits(...args: readonly unknown[]): void;
}

/** Defines a mutant whose scenario adds and removes legs while metadata I/O fails. */
const metadataLegMutant = mutantFactory((seed) =>
  runSwarm(withMetadataFaults(genLegChangeOptions(seed, 'native'))),
);
const plantedForMetaFaults = mutantFactory((seed) =>
  runSwarm(withMetadataFaults(genOptions(seed, 'native'))),
);
const splitBrainMutant = mutantFactory(runSplitBrain);
const growMutant = mutantFactory((seed) => runSwarm(genGrowOptions(seed)));
/** Defines a mutant whose scenario crashes often and rolls a leg back to an earlier image. */
const rollbackMutant = mutantFactory((seed) =>
  runSwarm({
    ...withMetadataFaults(genOptions(seed, 'native')),
    atlas: 'calm',
    faultEvery: 0,
    actions: 400,
    cleanAfterMs: 1000,
    crashEvery: 20,
    rollbackPercent: 100,
  }),
);

/** Lets an update commit although a leg failed while the update was in flight. */
function commitOutdatedUpdates(): void {
  patchMethod<SuperblockUpdateQueue>(
    SuperblockUpdateQueue.prototype,
    'isOutdated',
    ({ isSuspended }) => isSuspended,
  );
}

export const NATIVE_MUTANTS: readonly Mutant[] = [
  forgottenLossMutant(79, 'native'),
  splitBrainMutant('believe a torn or rotten superblock', 73, () =>
    patchMethod(SUPERBLOCK_CHECKSUM, 'matches', () => true),
  ),
  defineMutant('believe a rotten sector of the map', 1501, () =>
    patchMethod(BITMAP_CHECKSUM, 'matches', () => true),
  ),
  splitBrainMutant('merge what was started apart', 370, () =>
    patchMethod(SELECTION_RULES, 'isSuperseded', () => true),
  ),
  splitBrainMutant('a life apart has written nothing, whatever its map says', 370, () =>
    patchMethod(BITMAP_EVIDENCE, 'showsNoMissedWrites', () => true),
  ),
  defineMutant('call everything a split brain that is not the same history', 4, () =>
    patchMethod<unknown, [{ run: string }, { run: string }]>(
      SELECTION_RULES,
      'isSuperseded',
      (_, __, [other, candidate]) => other.run === candidate.run,
    ),
  ),
  splitBrainMutant('lose the log on re-add: a leg that was out lacks nothing', 8, () =>
    patchMethod<{ layout: { regions: number } }>(
      NativeBitmapStore.prototype,
      'computeOutOfSync',
      ({ layout }) => new RegionBitset(layout.regions),
    ),
  ),
  defineMutant('data before the dirty mark', 1, () =>
    patchMethod(RegionDirtyState.prototype, 'tryBeginWrite', () => true),
  ),
  defineMutant('a mark is good when it is sent', 3, () =>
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
    'data out on a mark that a leg which is leaving has not',
    230,
    () => patchMethod(DirtyLog.prototype, 'mustAwaitCommit', () => false),
  ),
  mutantFactory(runDoubleEjection)(
    'a mark made after a second departure counts when the first is on record',
    230,
    commitOutdatedUpdates,
  ),
  plantedForMetaFaults(
    'acknowledge a write after a superblock update that failed on a second leg',
    511,
    commitOutdatedUpdates,
  ),
  defineMutant('a map write that failed on a leg is taken for good', 18, () =>
    patchMethod(NativeBitmapStore.prototype, 'handleErrors', () => 0),
  ),
  defineMutant('a superblock that failed on a leg is taken for good', 186, () =>
    patchMethod(LegSuperblockStore.prototype, 'failLeg', () => undefined),
  ),
  defineMutant('what cannot be read of the map is clean', 196, () =>
    patchMethod(MergedBitmap.prototype, 'finish', () => undefined),
  ),
  defineMutant('zeros where nobody has written, whatever the legs were made of', 10, () =>
    patchMethod<DirtyLog, [number]>(
      DirtyLog.prototype,
      'readsZeros',
      ({ dirtyState }, _, [region]) => dirtyState.states[region] === DIRTY_STATE.NEVER_WRITTEN,
    ),
  ),
  defineMutant('clean before the flush', 1, () => {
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
  defineMutant('clean what is being written', 3, () =>
    patchMethod<CleanerInternals, [number]>(
      BitmapCleaner.prototype,
      'canClean',
      ({ dirtyLog }, _, [region]) => dirtyLog.dirtyState.states[region] === DIRTY_STATE.DIRTY,
    ),
  ),
  rollbackMutant('bump no generation before bits are cleared', 158, () =>
    patchMethod<MirrorDevice, [ErrnoCallback]>(
      MirrorDevice.prototype,
      'advanceClearedGeneration',
      ({ loop }, _, [done]) => loop.defer({ complete: () => done(0) }),
    ),
  ),
  defineMutant('lack bits lost: clean before those of legs that are out are written', 10, () =>
    patchMethod<CleanerInternals>(
      BitmapCleaner.prototype,
      'writeOutOfSyncChanges',
      (cleaner, _, args) => cleaner.clearDirtyBits(...args),
    ),
  ),
  metadataLegMutant('call a leg resyncing before its lack bits are written', 940, () =>
    patchMethod(BitmapBarrier.prototype, 'findPendingLegs', () => []),
  ),
  defineMutant('no doubt about dirty regions after a crash', 3, () =>
    patchMethod(DirtyLog.prototype, 'addInitialDirtyTo', () => undefined),
  ),
  defineMutant('the superblock goes to one leg only', 2, () =>
    patchMethod<LegSuperblockStore, [readonly Leg[], object]>(
      LegSuperblockStore.prototype,
      'writeFirstCopy',
      (_, call, [legs, common]) =>
        call(legs.filter(({ isActive }) => isActive).slice(0, 1), common),
    ),
  ),
  defineMutant('the newest copy of the superblock is written over', 71, () =>
    patchMethod<{ trackedLegs: Map<string, { copy: string }> }, [Leg]>(
      LegSuperblockStore.prototype,
      'addTarget',
      ({ trackedLegs }, call, [leg]) => {
        const tracked = trackedLegs.get(leg.uuid ?? '');
        if (tracked !== undefined) tracked.copy = tracked.copy === 'a' ? 'b' : 'a';
        call();
        if (tracked !== undefined) tracked.copy = tracked.copy === 'a' ? 'b' : 'a';
      },
    ),
  ),
  defineMutant('one copy of the superblock only', 5, () =>
    patchMethod(LegSuperblockStore.prototype, 'writeSecondCopy', () => undefined),
  ),
  growMutant('what is new of a set that grew is taken for equal', 1, () =>
    patchMethod<unknown, [number, Uint8Array]>(
      GROW_RULES,
      'getRegionState',
      (_, __, [region, states]) => states[region] ?? REGION_STATE.CLEAN,
    ),
  ),
  growMutant('a set that grew shows where its metadata was', 1, () =>
    patchMethod(GROW_RULES, 'getOldMetadataRange', () => null),
  ),
  mutantFactory(runLiveCopy)('a set that is written without a pause keeps its superblock', 1, () =>
    patchMethod(BitmapCleaner.prototype, 'refreshSuperblock', () => undefined),
  ),
  defineMutant('a leg that has left is not told', 9, () =>
    patchMethod(FailureNotices.prototype, 'publish', () => undefined),
  ),
];

/**
 * Returns the native mutant called `bug` with another seed, for use in another suite. This works
 * for bugs in the code that all persistent bitmaps share.
 */
export function reuseNativeMutant(bug: string, killingSeed: number): Mutant {
  const mutant = NATIVE_MUTANTS.find((candidate) => candidate.bug === bug);
  if (mutant === undefined) throw new Error(`no bug of the native log is called ${bug}`);
  return { ...mutant, killingSeed };
}
