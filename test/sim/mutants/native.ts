// Bugs in what the native log adds: superblocks, map, assembly, cleaning.
import { RULES } from '../../../core/mirror/assemble/select-superblock.ts';
import type { Leg } from '../../../core/mirror/legs/leg.ts';
import { OutNotices } from '../../../core/mirror/superblock/mark-faulty.ts';
import { GROWTH } from '../../../core/mirror/format/grow.ts';
import { LacksFirst } from '../../../core/mirror/superblock/bitmap-barrier.ts';
import { LegSuperblocks } from '../../../core/mirror/superblock/leg-store.ts';
import { AreaMap } from '../../../core/mirror/bitmap/native-store.ts';
import { RegionBits } from '../../../core/mirror/bitmap/bitset.ts';
import { Cleaner } from '../../../core/mirror/bitmap/lazy-clear.ts';
import { Commits } from '../../../core/mirror/superblock/update-queue.ts';
import { DirtyLog } from '../../../core/mirror/bitmap/write-intent.ts';
import { MAP_SUM, REGION_STATE, RegionMap } from '../../../core/mirror/format/bitmap-format.ts';
import { MARK, RegionMarks } from '../../../core/mirror/bitmap/dirty-state.ts';
import { MirrorSet } from '../../../core/mirror/mirror.ts';
import { SUPERBLOCK_SUM } from '../../../core/mirror/format/superblock.ts';
import { EVIDENCE } from '../../../core/mirror/assemble/no-divergent-writes.ts';
import { runApart } from '../scenarios/split-brain.ts';
import { runDepartures } from '../scenarios/double-ejection.ts';
import { drawGrowOptions } from '../harness/grow.ts';
import { runLiveCopy } from '../scenarios/live-copy.ts';
import { forgottenLoss } from './faults.ts';
import { drawLegOptions, drawOptions, withMetaFaults } from '../harness/options.ts';
import { change, planted, plantedFor, type Mutant } from './inject.ts';
import { runSeed } from '../scenarios/swarm.ts';

type Done = (errno: number) => void;

interface CleanerInsides {
  readonly log: DirtyLog;
  readonly set: MirrorSet;
  clean(...args: readonly unknown[]): void;
}

/** Legs must come and go for it. */
const plantedForMetaLegs = plantedFor((seed) =>
  runSeed(withMetaFaults(drawLegOptions(seed, 'native'))),
);
const plantedForMetaFaults = plantedFor((seed) =>
  runSeed(withMetaFaults(drawOptions(seed, 'native'))),
);
const plantedForParts = plantedFor(runApart);
const plantedForGrowth = plantedFor((seed) => runSeed(drawGrowOptions(seed)));
/** Told by a leg that was put back to the minutes before. */
const plantedForRollbacks = plantedFor((seed) =>
  runSeed({
    ...withMetaFaults(drawOptions(seed, 'native')),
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
  change<Commits>(Commits.prototype, 'isOutdated', ({ isHeld }) => isHeld);
}

export const NATIVE_MUTANTS: readonly Mutant[] = [
  forgottenLoss(79, 'native'),
  plantedForParts('believe a torn or rotten superblock', 73, () =>
    change(SUPERBLOCK_SUM, 'isRight', () => true),
  ),
  planted('believe a rotten sector of the map', 1501, () => change(MAP_SUM, 'isRight', () => true)),
  plantedForParts('merge what was started apart', 370, () => change(RULES, 'isBehind', () => true)),
  plantedForParts('a life apart has written nothing, whatever its map says', 370, () =>
    change(EVIDENCE, 'isUnwritten', () => true),
  ),
  planted('call everything a split brain that is not the same history', 4, () =>
    change<unknown, [{ run: string }, { run: string }]>(
      RULES,
      'isBehind',
      (_, __, [other, one]) => other.run === one.run,
    ),
  ),
  plantedForParts('lose the log on re-add: a leg that was out lacks nothing', 8, () =>
    change<{ shape: { regions: number } }>(
      AreaMap.prototype,
      'lacksOf',
      ({ shape }) => new RegionBits(shape.regions),
    ),
  ),
  planted('data before the dirty mark', 1, () =>
    change(RegionMarks.prototype, 'mayWrite', () => true),
  ),
  planted('a mark is good when it is sent', 3, () =>
    change<DirtyLog, [number, number]>(
      DirtyLog.prototype,
      'markRange',
      ({ marks }, call, [first, last]) => {
        call();
        marks.marks.fill(MARK.DIRTY, first, last + 1);
      },
    ),
  ),
  plantedFor(runDepartures)('data out on a mark that a leg which is leaving has not', 230, () =>
    change(DirtyLog.prototype, 'mustHold', () => false),
  ),
  plantedFor(runDepartures)(
    'a mark made after a second departure counts when the first is on record',
    230,
    commitOutdatedUpdates,
  ),
  plantedForMetaFaults(
    'acknowledge a write after a superblock update that failed on a second leg',
    511,
    commitOutdatedUpdates,
  ),
  planted('a map write that failed on a leg is taken for good', 18, () =>
    change(AreaMap.prototype, 'settleErrors', () => 0),
  ),
  planted('a superblock that failed on a leg is taken for good', 186, () =>
    change(LegSuperblocks.prototype, 'failLeg', () => undefined),
  ),
  planted('what cannot be read of the map is clean', 196, () =>
    change(RegionMap.prototype, 'finish', () => undefined),
  ),
  planted('zeros where nobody has written, whatever the legs were made of', 10, () =>
    change<DirtyLog, [number]>(
      DirtyLog.prototype,
      'readsZeros',
      ({ marks }, _, [region]) => marks.marks[region] === MARK.NEVER,
    ),
  ),
  planted('clean before the flush', 1, () => {
    change<CleanerInsides, [number]>(
      Cleaner.prototype,
      'mayClean',
      ({ log, set }, _, [region]) =>
        log.marks.marks[region] === MARK.DIRTY && !set.pending.isDirty(region),
    );
    change<CleanerInsides>(Cleaner.prototype, 'pass', ({ set }, call) => {
      const flush = set.flush.bind(set);
      set.flush = (flushed: Done): void => set.loop.defer({ complete: () => flushed(0) });
      call();
      set.flush = flush;
    });
  }),
  planted('clean what is being written', 3, () =>
    change<CleanerInsides, [number]>(
      Cleaner.prototype,
      'mayClean',
      ({ log }, _, [region]) => log.marks.marks[region] === MARK.DIRTY,
    ),
  ),
  plantedForRollbacks('bump no generation before bits are cleared', 158, () =>
    change<MirrorSet, [Done]>(MirrorSet.prototype, 'raiseGeneration', ({ loop }, _, [done]) =>
      loop.defer({ complete: () => done(0) }),
    ),
  ),
  planted('lack bits lost: clean before those of legs that are out are written', 10, () =>
    change<CleanerInsides>(Cleaner.prototype, 'clearLacks', (cleaner, _, args) =>
      cleaner.clean(...args),
    ),
  ),
  plantedForMetaLegs('call a leg resyncing before its lack bits are written', 940, () =>
    change(LacksFirst.prototype, 'dueOf', () => []),
  ),
  planted('no doubt about dirty regions after a crash', 3, () =>
    change(DirtyLog.prototype, 'addMarked', () => undefined),
  ),
  planted('the superblock goes to one leg only', 2, () =>
    change<LegSuperblocks, [readonly Leg[], object]>(
      LegSuperblocks.prototype,
      'send',
      (_, call, [legs, common]) =>
        call(legs.filter(({ isActive }) => isActive).slice(0, 1), common),
    ),
  ),
  planted('the newest copy of the superblock is written over', 71, () =>
    change<{ memories: Map<string, { copy: string }> }, [Leg]>(
      LegSuperblocks.prototype,
      'addTarget',
      ({ memories }, call, [leg]) => {
        const memory = memories.get(leg.uuid ?? '');
        if (memory !== undefined) memory.copy = memory.copy === 'a' ? 'b' : 'a';
        call();
        if (memory !== undefined) memory.copy = memory.copy === 'a' ? 'b' : 'a';
      },
    ),
  ),
  planted('one copy of the superblock only', 5, () =>
    change(LegSuperblocks.prototype, 'sendSecond', () => undefined),
  ),
  plantedForGrowth('what is new of a set that grew is taken for equal', 1, () =>
    change<unknown, [number, Uint8Array]>(
      GROWTH,
      'stateOf',
      (_, __, [region, states]) => states[region] ?? REGION_STATE.CLEAN,
    ),
  ),
  plantedForGrowth('a set that grew shows where its metadata was', 1, () =>
    change(GROWTH, 'leftOver', () => null),
  ),
  plantedFor(runLiveCopy)('a set that is written without a pause keeps its superblock', 1, () =>
    change(Cleaner.prototype, 'renewSuperblock', () => undefined),
  ),
  planted('a leg that has left is not told', 9, () =>
    change(OutNotices.prototype, 'say', () => undefined),
  ),
];

/** A bug of what all logs on disk share, for the hunt of another one. */
export function nativeBug(bug: string, foundBy: number): Mutant {
  const mutant = NATIVE_MUTANTS.find((each) => each.bug === bug);
  if (mutant === undefined) throw new Error(`no bug of the native log is called ${bug}`);
  return { ...mutant, foundBy };
}
