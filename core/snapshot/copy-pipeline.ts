/*
 * Preserves the chunks that the waiting writes are about to overwrite. This is the layer's
 * equivalent of the kernel's kcopyd.
 *
 * 1. Copy: read the old content of a batch of chunks, and write it to free slots with FUA. Zeros
 *    need no slot.
 * 2. Commit: write the exceptions, the zero eras and the extent flags with FUA, and admit the writes.
 *
 * Several batches are copied at the same time, also during a commit, so that the disks do not idle
 * while the next chunks are read and checksummed. A commit covers all batches that have been copied
 * when it starts. Three rules make the overlap safe:
 *
 * - A chunk belongs to one batch, from its selection until the end of its commit. A second copy
 *   could otherwise read the chunk after the first has let a client overwrite it.
 * - An exception enters the table in memory only after its slot is durable, because a commit writes
 *   whole blocks of the table, including the entries of other batches.
 * - Only one commit is in flight. The lower device could otherwise store an older version of a table
 *   block after a newer one.
 *
 * For the chunks of a window, copy-ahead.ts performs step 1 before the pipeline starts.
 */

import { assert } from '../base/assert.ts';
import type { SnapshotFailure } from '../base/snapshots.ts';
import type { Completion } from '../block/loop.ts';
import type { Task } from '../block/task.ts';
import { MAX_REGIONS } from '../dm-io/region.ts';
import type { CopyAhead, WindowCopy } from './copy-ahead.ts';
import { NO_SLOT, SLOT, type Exception } from './exceptions.ts';
import { appendRange, DURABLE, type IoBuffer, type Range } from './io.ts';
import type { Store } from './store.ts';
import { FLAGS_BLOCK } from './tables.ts';
import { attempt, runAll, runTask, SnapshotError, throwIfFailed } from './task.ts';
import type { WritePath } from './write-path.ts';

/** One dm-io request writes the slots of a batch, and may need a region for each. */
export const BATCH_CHUNKS = MAX_REGIONS;
export const MAX_BATCHES = 4;
/** With copies of 1 MiB, the transfer costs more than the syncs, so a commit waits for no others. */
const LARGE_COMMIT_SECTORS = 2048;

/** A future exception or zero era. */
interface Entry extends Exception {
  readonly sectors: number;
  /** `SLOT.FREE` for a chunk of zeros, which needs no slot. */
  kind: number;
  slot: number;
}

/** One chunk of a batch. */
interface Copy extends Entry {
  readonly buffer: IoBuffer;
}

type Batch = readonly Copy[];

export interface PipelineOptions {
  /** One buffer for each chunk that may be copied at the same time. */
  readonly buffers: readonly IoBuffer[];
  readonly ahead: CopyAhead;
  /** What `ahead` has just copied. */
  readonly window: readonly WindowCopy[];
  /** Copies only one batch, so that the caller learns whether an earlier failure persists. */
  readonly isRetry: boolean;
  /** Records a chunk that cannot be read as unreadable, instead of failing. */
  readonly acceptsUnreadable: boolean;
  /** Called after each successful commit. */
  readonly onCommitted: (hasSetFlags: boolean) => void;
}

/** One run of the pipeline, during which the caller holds the store's lock. */
export class CopyPipeline {
  private readonly store: Store;
  private readonly path: WritePath;
  private readonly options: PipelineOptions;
  /** A stack, so that a light load uses and therefore allocates only a few buffers. */
  private readonly freeBuffers: IoBuffer[];
  /** The free slots that no batch has taken. The lock keeps further slots from becoming free. */
  private freeSlots: number;
  private readonly batches = new Set<Batch>();
  /** The batches for which the next commit waits, or null if that commit is not due yet. */
  private awaited: Batch[] | null = null;
  /** The copies whose slots are durable, and that wait for the next commit. */
  private copied: Entry[] = [];
  private isCommitting = false;
  private hasCommitted = false;
  /** True once a chunk has found no free slot. */
  private isFull = false;
  /** True once a write needs a window, which has to wait for the end of this run. */
  private isWindowDue = false;
  private failure: SnapshotFailure | null = null;
  private sleeper: Completion | null = null;

  constructor(store: Store, path: WritePath, options: PipelineOptions) {
    this.store = store;
    this.path = path;
    this.options = options;
    this.freeBuffers = options.buffers.slice(0, options.isRetry ? BATCH_CHUNKS : undefined);
    this.freeBuffers.reverse();
    this.freeSlots = store.tables.exceptions.freeSlots;
  }

  /**
   * Copies and commits until no chunk is left, the store is full, I/O fails, a window is due, or another
   * task needs the lock. No I/O is in flight afterward. Returns false if a full store has prevented all
   * progress.
   */
  *run(): Task<boolean> {
    this.adoptWindow();
    // Without a chunk to copy, the writes wait only for their extent flags or for a window.
    if (!this.startBatch() && this.copied.length === 0) yield* this.commit([]);
    for (;;) {
      while (this.mayStartBatch && this.startBatch());
      if (!this.isCommitting && this.copied.length > 0) this.commitWhenGathered();
      if (!this.isCommitting && this.batches.size === 0) break;
      yield (resume) => {
        this.sleeper = resume;
      };
    }
    this.store.copying.clear();
    throwIfFailed(this.failure);
    return this.hasCommitted;
  }

  /** Makes `run` look for work, after the requests that are arriving now have joined the queue. */
  wake(): void {
    if (this.sleeper !== null) this.store.options.lower.loop.defer(this.sleeper);
    this.sleeper = null;
  }

  private get mayStartBatch(): boolean {
    const isYielding = this.isWindowDue || this.store.lock.isContended;
    const isEnding = this.isFull || this.failure !== null || isYielding;
    return !isEnding && !this.options.isRetry && this.batches.size < MAX_BATCHES;
  }

  /** Adds the chunks of the window to the first commit. */
  private adoptWindow(): void {
    this.options.ahead.countPreserved(this.options.window.length);
    for (const { chunk, slot } of this.options.window) {
      this.claim(chunk);
      this.copied.push(this.planEntry(chunk, slot === NO_SLOT ? SLOT.FREE : SLOT.DATA, slot));
      if (slot === NO_SLOT) continue;
      this.freeSlots -= 1;
      this.store.unusedCopies.add(chunk);
    }
  }

  private startBatch(): boolean {
    const batch = this.claimChunks().map((chunk) => this.planCopy(chunk));
    if (batch.length === 0) return false;
    this.batches.add(batch);
    this.options.ahead.countPreserved(batch.length);
    this.startStage(this.copyBatch(batch), () => {
      this.batches.delete(batch);
      for (const { buffer } of batch) this.freeBuffers.push(buffer);
    });
    return true;
  }

  /**
   * Starts a commit. A small one first waits for the batches that are in flight when it becomes due,
   * but not for later ones. A client with a fixed queue depth then gets all its replies together,
   * and its next writes share their syncs too, instead of waiting for each other's.
   */
  private commitWhenGathered(): void {
    this.awaited ??= [...this.batches];
    const isSmall = this.copied.length * this.store.chunkSectors < LARGE_COMMIT_SECTORS;
    if (isSmall && this.awaited.some((batch) => this.batches.has(batch))) return;
    this.awaited = null;
    this.isCommitting = true;
    this.startStage(this.commit(this.copied), () => {
      this.isCommitting = false;
    });
    this.copied = [];
  }

  private startStage(stage: Task, onEnded: () => void): void {
    runTask(this.store.options.lower.loop, stage, (result) => {
      if (!result.ok) this.failure ??= result.failure;
      onEnded();
      this.wake();
    });
  }

  /**
   * Takes the chunks for a batch, and returns them in ascending order. Each waiting write gets an
   * equal share of the buffers, so that a huge write does not hold up the others.
   */
  private claimChunks(): number[] {
    const { path, store, options } = this;
    const limit = Math.min(BATCH_CHUNKS, this.freeBuffers.length);
    const capacity = options.isRetry ? limit : options.buffers.length;
    const share = Math.ceil(capacity / path.waiting.length);
    const chunks: number[] = [];
    for (const write of path.waiting) {
      let chunk = path.findChunkToCopy(write);
      this.isWindowDue = chunk <= write.lastChunk && this.needsWindow(chunk);
      if (this.isWindowDue) break;
      for (let left = share; left > 0 && chunk <= write.lastChunk; chunk += 1) {
        if (chunks.length === limit) break;
        if (!store.needsCopy(chunk)) continue;
        left -= 1;
        if (this.claim(chunk)) chunks.push(chunk);
      }
    }
    return chunks.sort((a, b) => a - b);
  }

  private needsWindow(chunk: number): boolean {
    const { ahead, isRetry } = this.options;
    return !isRetry && !this.store.copying.has(chunk) && ahead.planWindow(chunk) > 0;
  }

  /** Returns false if another batch already has the chunk. */
  private claim(chunk: number): boolean {
    const { copying } = this.store;
    if (copying.has(chunk)) return false;
    copying.add(chunk);
    return true;
  }

  private planCopy(chunk: number): Copy {
    const buffer = this.freeBuffers.pop();
    assert(buffer !== undefined, 'a chunk has no buffer');
    return Object.assign(this.planEntry(chunk, SLOT.DATA, NO_SLOT), { buffer });
  }

  /** Plans one entry for the chunk. A chunk with several runs of readers needs further batches. */
  private planEntry(chunk: number, kind: number, slot: number): Entry {
    const { readers, tables, era } = this.store;
    const [run] = readers.listRuns(chunk);
    assert(run !== undefined, 'a chunk has no reader');
    // The later bookmarks have this content too, and can use its write era.
    const lastEra = run.lastEra === readers.findSnapshot(Infinity)?.era ? era : run.lastEra;
    const writeEra = tables.eraMap.eras[chunk] ?? 0;
    // Spreading `run` would be shorter, but takes V8's slow path for every chunk.
    const { firstEra, sectors } = run;
    return { chunk, firstEra, lastEra, writeEra, sectors, kind, slot };
  }

  /** Step 1. */
  private *copyBatch(batch: Batch): Task {
    const { options, chunkSectors } = this.store;
    yield* runAll(
      options.lower.loop,
      groupAdjacent(batch, chunkSectors).map((group) => this.readChunks(group)),
    );
    const copies = this.assignSlots(batch);
    yield* this.writeSlots(copies);
    this.copied.push(...copies);
  }

  /**
   * Reads adjacent chunks with one request, and determines the kinds of their exceptions. Before
   * giving up, reads them singly, so that a bad block costs only its own chunk.
   */
  private *readChunks(group: readonly Copy[]): Task {
    const { store } = this;
    const [first] = group;
    assert(first !== undefined, 'a group has no chunk');
    const sectors = group.reduce((sum, copy) => sum + copy.sectors, 0);
    const buffers = group.map(({ buffer }) => buffer);
    const hasData = yield* attempt(store.readChunks(first.chunk, sectors, buffers));
    if (hasData.ok) {
      group.forEach((copy, index) => {
        if (hasData.value[index] === false && this.fitsZeroMap(copy.chunk)) copy.kind = SLOT.FREE;
      });
    } else if (!this.options.acceptsUnreadable) throw new SnapshotError(hasData.failure);
    else if (group.length === 1) first.kind = SLOT.UNREADABLE;
    else {
      const reads = group.map((copy) => this.readChunks([copy]));
      yield* runAll(store.options.lower.loop, reads);
    }
  }

  /** Returns false if the chunk's entry in the zero map still marks it as lost for a snapshot. */
  private fitsZeroMap(chunk: number): boolean {
    const { readers, tables } = this.store;
    return !tables.zeroMap.isLost(chunk) || readers.findZeroReader(chunk) === undefined;
  }

  /** Returns the copies that need no slot or have got one. */
  private assignSlots(batch: Batch): Copy[] {
    const needy = batch.filter(({ kind }) => kind !== SLOT.FREE);
    const fitting = needy.slice(0, this.freeSlots);
    for (const copy of fitting) copy.slot = this.store.tables.exceptions.pickFreeSlot();
    this.freeSlots -= fitting.length;
    this.isFull ||= fitting.length < needy.length;
    return batch.filter(({ kind, slot }) => kind === SLOT.FREE || slot !== NO_SLOT);
  }

  private *writeSlots(copies: readonly Copy[]): Task {
    const { io, tables, chunkSectors } = this.store;
    const withData = copies.filter(({ kind }) => kind === SLOT.DATA);
    if (withData.length === 0) return;
    const ranges: Range[] = [];
    for (const { slot } of withData) appendRange(ranges, tables.getSlotSector(slot), chunkSectors);
    yield* io.write(
      ranges,
      withData.map(({ buffer }) => buffer),
      DURABLE,
    );
  }

  /** Step 2. Also sets the flags that any waiting write needs. */
  private *commit(copies: readonly Entry[]): Task {
    const { store } = this;
    const { tables } = store;
    const { eraMap, exceptions, zeroMap } = tables;
    const getBlock = ({ chunk, slot }: Entry): number =>
      slot === NO_SLOT ? tables.getZeroBlock(chunk) : tables.getExceptionBlock(slot);
    // A zero era takes effect at once, but `store.copying` holds back the writes to its chunk.
    for (const copy of copies) {
      if (copy.slot !== NO_SLOT) exceptions.set(copy.slot, copy);
      else zeroMap.set(copy.chunk, copy.lastEra, copy.writeEra < store.trackedSinceEra);
    }
    const blocks = new Set(copies.map(getBlock));
    for (const { firstChunk, lastChunk } of this.path.waiting) {
      if (eraMap.wantFlags(firstChunk, lastChunk)) blocks.add(FLAGS_BLOCK);
    }
    const result = yield* attempt(tables.write(blocks, store.buffer));
    for (const copy of copies) {
      const { chunk, slot, kind } = copy;
      store.copying.delete(chunk);
      if (!result.ok) tables.unsavedBlocks.add(getBlock(copy));
      // Keep an exception even if the write failed. It may be on disk, so its slot must not be reused.
      if (slot !== NO_SLOT) store.linkException(slot);
      if (kind !== SLOT.UNREADABLE) continue;
      const sector = chunk * store.chunkSectors;
      store.options.onEvent({ kind: 'snapshot-chunk-unreadable', sector });
    }
    if (!result.ok) throw new SnapshotError(result.failure);
    if (blocks.has(FLAGS_BLOCK)) eraMap.onFlagsDurable();
    this.hasCommitted = true;
    this.options.onCommitted(blocks.has(FLAGS_BLOCK));
    this.path.admitWaiting();
  }
}

/** Splits a batch, which is in ascending order, into groups that have no gap in the origin. */
function groupAdjacent(batch: Batch, chunkSectors: number): Copy[][] {
  const groups: Copy[][] = [];
  let endSector = -1;
  for (const copy of batch) {
    const sector = copy.chunk * chunkSectors;
    if (sector === endSector) groups.at(-1)?.push(copy);
    else groups.push([copy]);
    endSector = sector + copy.sectors;
  }
  return groups;
}
