// The injected bugs for the snapshot layer (core/snapshot). Each omits one rule of its README.md.
// Except for those of the corruption scenario, the recorded seeds run on a single disk, so changes
// to the mirror's I/O do not affect them.
import type { Checkpoint } from '../../../core/base/snapshots.ts';
import type { Extent } from '../../../core/block/extent.ts';
import { REQ_FLAG, type ReqOp } from '../../../core/block/op.ts';
import { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { isSnapshot } from '../../../core/snapshot/checkpoints.ts';
import { CopyAhead } from '../../../core/snapshot/copy-ahead.ts';
import { CopyPipeline } from '../../../core/snapshot/copy-pipeline.ts';
import { EraMap } from '../../../core/snapshot/era-map.ts';
import { Exceptions, NO_SLOT, SLOT, type Exception } from '../../../core/snapshot/exceptions.ts';
import { Growth } from '../../../core/snapshot/grow.ts';
import type { Header } from '../../../core/snapshot/header.ts';
import { DeviceIo, IoBuffer, type Range } from '../../../core/snapshot/io.ts';
import { SnapshotLayer } from '../../../core/snapshot/layer.ts';
import { getHeaderSector } from '../../../core/snapshot/layout.ts';
import { StoreLoader } from '../../../core/snapshot/load.ts';
import { OriginDevice } from '../../../core/snapshot/origin.ts';
import { Readers } from '../../../core/snapshot/readers.ts';
import { Rollback } from '../../../core/snapshot/rollback.ts';
import { Store } from '../../../core/snapshot/store.ts';
import { FLAGS_BLOCK, TABLE_BUFFER_BYTES, Tables } from '../../../core/snapshot/tables.ts';
import type { Task } from '../../../core/block/task.ts';
import { UnusedCopies } from '../../../core/snapshot/unused-copies.ts';
import { SnapshotView } from '../../../core/snapshot/view.ts';
import { WritePath } from '../../../core/snapshot/write-path.ts';
import { MirrorTarget } from '../../../core/target/mirror.ts';
import { runSnapshotCorruption, runSnapshotDamage } from '../snapshots/corruption.ts';
import {
  runSnapshotBursts,
  runSnapshotHolds,
  runSnapshots,
  runSnapshotWindows,
} from '../snapshots/scenario.ts';
import { mutantFactory, patchMethod, type Mutant } from './inject.ts';

const mutant = mutantFactory(runSnapshots);
const damageMutant = mutantFactory(runSnapshotDamage);
const burstMutant = mutantFactory(runSnapshotBursts);
const windowMutant = mutantFactory(runSnapshotWindows);
const holdMutant = mutantFactory(runSnapshotHolds);
const corruptionMutant = mutantFactory(runSnapshotCorruption);

/** A task that does nothing. */
function* skip(): Task {
  yield* [];
}

/** Patches a task method. Returns a function that tells if that task is executing right now. */
function watchTask(prototype: object, name: string): () => boolean {
  let depth = 0;
  patchMethod(prototype, name, function* (_, call): Task<unknown> {
    const task = call() as Task<unknown>;
    for (;;) {
      depth += 1;
      let step;
      try {
        step = task.next();
      } finally {
        depth -= 1;
      }
      if (step.done === true) return step.value;
      yield step.value;
    }
  });
  return () => depth > 0;
}

/** Removes FUA from the layer's writes while `applies` returns true. */
function omitFua(applies: () => boolean): void {
  patchMethod<DeviceIo, [Range[], IoBuffer[], number]>(
    DeviceIo.prototype,
    'write',
    (_, call, args) => (applies() ? call(args[0], args[1], args[2] & ~REQ_FLAG.FUA) : call()),
  );
}

function omitFlush(prototype: object, name: string): void {
  const isInside = watchTask(prototype, name);
  patchMethod(DeviceIo.prototype, 'flush', (_, call) => (isInside() ? skip() : call()));
}

/** Makes a batch of first writes write the selected table blocks without FUA. */
function omitFuaOfBlocks(select: (block: number) => boolean): void {
  const isInBatch = watchTask(CopyPipeline.prototype, 'commit');
  let isSelected = false;
  omitFua(() => isInBatch() && isSelected);
  patchMethod<Tables, [Iterable<number>, IoBuffer]>(
    Tables.prototype,
    'write',
    function* (_, call, [blocks, buffer]): Task {
      const all = [...blocks];
      for (const part of [true, false]) {
        if (isInBatch()) isSelected = part;
        yield* call(
          all.filter((block) => select(block) === part),
          buffer,
        ) as Task;
      }
    },
  );
}

/** The rules that order the writes of snapshots, removals and rollbacks. */
const ORDERING_MUTANTS: readonly Mutant[] = [
  mutant('write an exception before its slot is durable', 4, () =>
    omitFua(watchTask(CopyPipeline.prototype, 'writeSlots')),
  ),
  mutant('admit a write before its exception is durable', 1, () =>
    omitFuaOfBlocks((block) => block !== FLAGS_BLOCK),
  ),
  mutant('admit a write before its extent flag is durable', 4, () =>
    omitFuaOfBlocks((block) => block === FLAGS_BLOCK),
  ),
  mutant('add a snapshot to the header without a flush', 17, () =>
    omitFlush(SnapshotLayer.prototype, 'createCheckpoint'),
  ),
  mutant('start without a flush', 204, () => omitFlush(StoreLoader.prototype, 'open')),
  mutant('reuse the slots of a dropped snapshot before the header is durable', 24, () =>
    omitFua(watchTask(Store.prototype, 'dropSnapshots')),
  ),
  mutant('take the current era from the header alone', 24, () =>
    patchMethod<StoreLoader, [Store]>(
      StoreLoader.prototype,
      'findCurrentEra',
      (_, _call, [{ header }]) => header.checkpoints.at(-1)?.era ?? 0,
    ),
  ),
  mutant('roll back without recording the intent', 13, () =>
    patchMethod(Rollback.prototype, 'recordIntent', skip),
  ),
  mutant('clear the intent of a rollback without a flush', 24, () =>
    omitFlush(Rollback.prototype, 'run'),
  ),
  mutant('bypass the write path in a rollback', 24, () =>
    patchMethod<{ origin: DeviceIo; store: Store }>(Rollback.prototype, 'run', (self, call) => {
      self.origin = self.store.io;
      return call();
    }),
  ),
];

type Copy = Exception & { readonly slot: number };

/** The private members of `CopyPipeline` that its mutants use. */
interface Pipeline {
  readonly store: Store;
  readonly batches: ReadonlySet<readonly Copy[]>;
  readonly copied: Copy[];
  readonly isCommitting: boolean;
  freeSlots: number;
  commit(copies: readonly Copy[]): Task;
}

/** The rules that let batches of first writes overlap. */
const PIPELINE_MUTANTS: readonly Mutant[] = [
  burstMutant('copy a chunk in two batches at the same time', 1, () =>
    patchMethod(CopyPipeline.prototype, 'claim', (_, call) => {
      call();
      return true;
    }),
  ),
  burstMutant('give up a chunk of zeros before its commit has ended', 159, () =>
    patchMethod<Pipeline, [Copy[]]>(
      CopyPipeline.prototype,
      'commit',
      ({ store }, call, [copies]) => {
        for (const { chunk, slot } of copies) if (slot === NO_SLOT) store.copying.delete(chunk);
        return call();
      },
    ),
  ),
  burstMutant('count the slots of uncommitted batches as free', 1, () =>
    patchMethod<Pipeline>(CopyPipeline.prototype, 'assignSlots', (pipeline, call) => {
      pipeline.freeSlots = pipeline.store.tables.exceptions.kinds.filter(
        (kind) => kind === SLOT.FREE,
      ).length;
      return call();
    }),
  ),
  burstMutant('commit the exceptions of a batch whose slots are still being written', 23, () =>
    patchMethod<Pipeline>(CopyPipeline.prototype, 'commit', function* (pipeline, call): Task {
      const { exceptions } = pipeline.store.tables;
      const early = [...pipeline.batches].flat().filter(({ slot }) => slot !== NO_SLOT);
      const entries = early.map(({ slot }) => [slot, exceptions.get(slot)] as const);
      for (const copy of early) exceptions.set(copy.slot, copy);
      // The first step encodes the table. Restoring memory afterward confines the bug to the disk.
      const task = call() as Task;
      const step = task.next();
      for (const [slot, entry] of entries) exceptions.set(slot, entry);
      if (step.done !== true) yield step.value;
      yield* task;
    }),
  ),
  burstMutant('start a commit while another is in flight', 40, () => {
    patchMethod<Pipeline>(CopyPipeline.prototype, 'copyBatch', function* (pipeline, call): Task {
      yield* call() as Task;
      if (pipeline.isCommitting) yield* pipeline.commit(pipeline.copied.splice(0));
    });
    // With a buffer for each commit, only the order of the writes can do harm.
    patchMethod<Tables, [Iterable<number>]>(Tables.prototype, 'write', (_, call, [blocks]) =>
      call(blocks, new IoBuffer((bytes) => new Uint8Array(bytes), TABLE_BUFFER_BYTES)),
    );
  }),
];

/** The rules for copying ahead of a writer, and for skipping a flush. */
const WINDOW_MUTANTS: readonly Mutant[] = [
  windowMutant('commit a window before its slots are durable', 1, () =>
    omitFua(watchTask(CopyAhead.prototype, 'writeSlots')),
  ),
  windowMutant('free a copy that was made ahead although its chunk has been written', 1, () => {
    let isFreeing = false;
    patchMethod(UnusedCopies.prototype, 'has', (_, call) => isFreeing || call());
    patchMethod(UnusedCopies.prototype, 'free', (_, call) => {
      isFreeing = true;
      const hasFreed = call();
      isFreeing = false;
      return hasFreed;
    });
  }),
  windowMutant('drop a snapshot instead of the unused copies', 36, () =>
    patchMethod(UnusedCopies.prototype, 'free', () => false),
  ),
  windowMutant('free a suspect without comparing it', 1, () => {
    const isComparing = watchTask(UnusedCopies.prototype, 'compare');
    patchMethod(IoBuffer.prototype, 'equals', (_, call) => isComparing() || call());
  }),
  windowMutant('skip a flush although the origin has been written', 1, () =>
    patchMethod(OriginDevice.prototype, 'isFlushed', () => true),
  ),
];

/** The rules that let the era map be saved lazily. */
const ERA_MAP_MUTANTS: readonly Mutant[] = [
  mutant('change an era without setting the extent flag', 6, () =>
    patchMethod(EraMap.prototype, 'mayWrite', () => true),
  ),
  mutant('clear an extent flag before the eras are durable', 10, () =>
    omitFua(watchTask(Store.prototype, 'saveEraMap')),
  ),
  mutant('clear the flag of an extent that was written while it was being saved', 1, () =>
    patchMethod<EraMap>(EraMap.prototype, 'clearFlags', (map, call) => {
      map.unsaved.fill(0);
      return call();
    }),
  ),
  mutant('ignore the extent flags after a crash', 4, () =>
    patchMethod<StoreLoader, [Store, unknown]>(
      StoreLoader.prototype,
      'recoverEras',
      (_, call, [store]) => {
        store.tables.eraMap.flags.fill(0);
        return call();
      },
    ),
  ),
  mutant('add a checkpoint to the header without saving the era map', 4, () => {
    const isCreating = watchTask(SnapshotLayer.prototype, 'createCheckpoint');
    patchMethod(Store.prototype, 'saveEraMap', (_, call) => (isCreating() ? skip() : call()));
  }),
];

/** The rules for concurrent requests, I/O errors, damage, growth and transfers. */
const OTHER_MUTANTS: readonly Mutant[] = [
  mutant('change the era while writes are in flight', 4, () => {
    const isCreating = watchTask(SnapshotLayer.prototype, 'beginEra');
    patchMethod(SnapshotLayer.prototype, 'drainWrites', (_, call) =>
      isCreating() ? skip() : call(),
    );
  }),
  mutant('read a snapshot without repeating the lookup', 6, () =>
    patchMethod<SnapshotView>(SnapshotView.prototype, 'submit', (view, call) => {
      // Answer the lookup that follows each read of the origin with the result of the one before.
      const locateRun = view.locateRun.bind(view);
      let origin: { sector: number; sectors: number } | null = null;
      view.locateRun = (sector, sectors, run): number => {
        if (origin?.sector === sector) {
          run.set(origin.sectors, 0);
          return sector;
        }
        const place = locateRun(sector, sectors, run);
        origin = place === sector ? { sector, sectors: run.sectors } : null;
        return place;
      };
      return call();
    }),
  ),
  mutant('discard a chunk that a snapshot still needs', 4, () =>
    patchMethod(WritePath.prototype, 'mayDiscard', () => true),
  ),
  mutant('admit writes after a write to the store has failed', 54, () =>
    patchMethod(Store.prototype, 'needsRepair', () => false),
  ),
  mutant('update only one copy of the header', 78, () => {
    const isDropping = watchTask(Store.prototype, 'dropSnapshots');
    let skipped = -1;
    patchMethod<Store>(Store.prototype, 'writeHeader', (store, call) => {
      skipped = getHeaderSector(store.header.originSectors, 1);
      return call();
    });
    patchMethod<DeviceIo, [Range[]]>(DeviceIo.prototype, 'write', (_, call, [ranges]) =>
      isDropping() && ranges[0]?.sector === skipped ? skip() : call(),
    );
  }),
  mutant('grow without copying the slots that changed during the first pass', 4, () => {
    const isSwitching = watchTask(Growth.prototype, 'switchTables');
    patchMethod(Growth.prototype, 'copySlots', (_, call) => (isSwitching() ? skip() : call()));
  }),
  mutant('grow without durable tables', 75, () =>
    omitFua(watchTask(Growth.prototype, 'switchTables')),
  ),
  mutant('leave the old headers in the grown origin', 4, () => {
    const isRepairing = watchTask(Store.prototype, 'repairHeader');
    patchMethod(DeviceIo.prototype, 'zero', (_, call) => (isRepairing() ? skip() : call()));
  }),
  mutant('save the progress of a transfer without a flush', 30, () =>
    omitFlush(SnapshotLayer.prototype, 'recordProgress'),
  ),
];

/** The rule that a slot is used only while it is needed, and the rules that make freeing it safe. */
const SPACE_MUTANTS: readonly Mutant[] = [
  mutant('copy a chunk of zeros to a slot', 1, () =>
    patchMethod(IoBuffer.prototype, 'isZero', () => false),
  ),
  mutant('keep the slots of a snapshot after a rollback', 21, () =>
    patchMethod(Rollback.prototype, 'freeDuplicates', skip),
  ),
  mutant('pass all slots of a removed snapshot on to its predecessor', 60, () =>
    patchMethod<Exceptions, [number, number, number]>(
      Exceptions.prototype,
      'release',
      (_, call, [previousEra, era, nextEra]) => call(previousEra > 0 ? era : 0, era, nextEra),
    ),
  ),
  mutant('preserve a chunk only for the newest snapshot after a rollback', 5, () =>
    patchMethod(Readers.prototype, 'invalidate', () => undefined),
  ),
  mutant('free the slots of a rollback only in memory', 315, () =>
    patchMethod<Store, [number, number]>(Store.prototype, 'onReverted', (store, call, args) => {
      call();
      store.tables.unsavedBlocks.delete(args[1]);
    }),
  ),
  mutant('free the slots of a rollback without saving the era map', 24, () => {
    const isFreeing = watchTask(Rollback.prototype, 'freeDuplicates');
    patchMethod(Store.prototype, 'saveEraMap', (_, call) => (isFreeing() ? skip() : call()));
  }),
  mutant('free an exception that hides a zero era', 122, () =>
    patchMethod(Store.prototype, 'lowerZeroEra', () => undefined),
  ),
];

/** Removes VERIFY from the reads of one task. */
function omitVerify(prototype: object, name: string): void {
  const isInside = watchTask(prototype, name);
  patchMethod<DeviceIo, [ReqOp, number, Range[], IoBuffer[]]>(
    DeviceIo.prototype,
    'submit',
    (_, call, [op, flags, ...rest]) =>
      call(op, isInside() ? flags & ~REQ_FLAG.VERIFY : flags, ...rest),
  );
}

/** The rule that data is verified before a copy of the data gets a new checksum. */
const CORRUPTION_MUTANTS: readonly Mutant[] = [
  corruptionMutant('preserve a chunk without verifying it', 16, () =>
    omitVerify(CopyPipeline.prototype, 'readChunks'),
  ),
  corruptionMutant('roll a chunk back without verifying it', 9, () =>
    omitVerify(Rollback.prototype, 'restoreChunk'),
  ),
  corruptionMutant('move a slot without verifying it', 2, () =>
    omitVerify(Growth.prototype, 'copySlot'),
  ),
  corruptionMutant('read a snapshot without verifying it', 7, () =>
    patchMethod<SnapshotView>(SnapshotView.prototype, 'submit', ({ client }, call) => {
      const submit = client.submit.bind(client);
      client.submit = (request): void => submit(Object.assign(request, { flags: REQ_FLAG.NONE }));
      return call();
    }),
  ),
  corruptionMutant('trust a hole that only one leg reports', 32, () =>
    patchMethod<MirrorTarget, [number, number, Extent]>(
      MirrorTarget.prototype,
      'getAllocation',
      ({ mirror }, _, args) => mirror.legs[0]?.device?.getAllocation?.(...args),
    ),
  ),
  corruptionMutant('skip a corrupt chunk in a rollback that is not forced', 5, () =>
    patchMethod<Rollback, [Checkpoint, boolean]>(Rollback.prototype, 'run', (_, call, [snapshot]) =>
      call(snapshot, true),
    ),
  ),
  corruptionMutant('serve a corrupt block if no other leg has a copy', 5, () =>
    patchMethod<MirrorDevice>(MirrorDevice.prototype, 'getReadVerifier', ({ legs }, call) =>
      legs.filter(({ isActive }) => isActive).length > 1 ? call() : null,
    ),
  ),
];

/** The rule that damage costs only the snapshots that it affects. */
const DAMAGE_MUTANTS: readonly Mutant[] = [
  damageMutant('give up a table sector without asking the other legs', 29, () =>
    patchMethod(DeviceIo.prototype, 'readCopies', () => skip()),
  ),
  damageMutant('serve the origin in place of a lost exception', 1, () =>
    patchMethod(StoreLoader.prototype, 'markLostChunks', () => undefined),
  ),
  damageMutant('mark a chunk as lost for snapshots that it does not affect', 1, () =>
    patchMethod<Readers, [number, number]>(
      Readers.prototype,
      'findWithoutException',
      (_, call, [chunk]) => call(chunk, Infinity),
    ),
  ),
  damageMutant('rewrite a bad exception sector before its effect is recorded', 532, () =>
    patchMethod<Store>(Store.prototype, 'repair', ({ tables }, call) => {
      tables.lostExceptionBlocks.clear();
      return call();
    }),
  ),
];

const HOLD_MUTANTS: readonly Mutant[] = [
  holdMutant('keep a hold only in memory', 1, () =>
    patchMethod<Store, [Partial<Header>]>(
      Store.prototype,
      'writeHeader',
      function* ({ header }, call, [changes]) {
        const { checkpoints = header.checkpoints } = changes;
        const stored = checkpoints.map((entry) => ({ ...entry, isHeld: false }));
        return {
          ...(yield* call({ ...changes, checkpoints: stored }) as Task<Header>),
          checkpoints,
        };
      },
    ),
  ),
  holdMutant('drop the oldest snapshot even if it is manual or held', 6, () =>
    patchMethod<Store, [Checkpoint[], string]>(
      Store.prototype,
      'dropSnapshots',
      ({ header }, call, [, cause]) =>
        header.intent === null && cause === 'store-full'
          ? call([header.checkpoints.find(isSnapshot)], cause)
          : call(),
    ),
  ),
];

export const SNAPSHOT_MUTANTS = [
  ...HOLD_MUTANTS,
  ...ORDERING_MUTANTS,
  ...PIPELINE_MUTANTS,
  ...WINDOW_MUTANTS,
  ...ERA_MAP_MUTANTS,
  ...OTHER_MUTANTS,
  ...SPACE_MUTANTS,
  ...CORRUPTION_MUTANTS,
  ...DAMAGE_MUTANTS,
];
