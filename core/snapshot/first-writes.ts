/*
 * Prepares the store for the writes that have to wait, one batch at a time. This is the layer's
 * equivalent of the kernel's kcopyd.
 *
 * 1. Read the old content of the chunks, and write it to free slots with FUA. Zeros need no slot.
 * 2. Write the exceptions, the zero eras and the extent flags with FUA.
 * 3. Admit the writes.
 *
 * A batch therefore costs two syncs, or one if there is no data to copy. The writes that arrive
 * meanwhile form the next batch.
 *
 * The origin takes priority over its snapshots. If the store is full and cannot grow, or the lower
 * device has no space for a slot, one snapshot is dropped. If the tables or slots cannot be
 * written for another reason although the header can, all snapshots are dropped, and then all
 * bookmarks. If not even the header can be written, the whole lower device is failing: the clients
 * get the error, and the checkpoints survive the outage.
 */

import { assert } from '../base/assert.ts';
import { ERRNO } from '../base/errno.ts';
import type { SnapshotFailure } from '../base/snapshots.ts';
import { chooseSnapshotToDrop, isSnapshot } from './checkpoints.ts';
import { NO_SLOT, SLOT, type EraRange } from './exceptions.ts';
import { appendRange, ChunkBuffers, DURABLE, type IoBuffer, type Range } from './io.ts';
import type { StoreSpace } from './space.ts';
import type { Store } from './store.ts';
import { FLAGS_BLOCK } from './tables.ts';
import type { Task } from '../block/task.ts';
import { attempt, runAll, runTask, SnapshotError, toErrno } from './task.ts';
import { WritePath } from './write-path.ts';

/** A batch is tried this often before anything is given up. */
const MAX_ATTEMPTS = 3;

/** One chunk of a batch, and the snapshots for which it is preserved. */
interface Copy extends EraRange {
  readonly chunk: number;
  readonly sectors: number;
  readonly buffer: IoBuffer;
  /** `SLOT.FREE` for a chunk of zeros, which needs no slot. */
  kind: number;
  slot: number;
}

/** Owns the write path, and works off its waiting writes. */
export class FirstWrites {
  readonly path: WritePath;
  private readonly store: Store;
  private readonly space: StoreSpace;
  private readonly onCleaningNeeded: () => void;
  private readonly buffers: ChunkBuffers;
  private isRunning = false;
  /** True if the last batch has found the store full, and the store may still grow. */
  private needsGrowth = false;
  /** True if the current batch directly follows a wait for growth. */
  private hasWaited = false;
  /** The number of consecutive batches that failed while the header was writable. */
  private failures = 0;

  /** `onCleaningNeeded` is called when extent flags have been set or slots have been freed. */
  constructor(store: Store, space: StoreSpace, onCleaningNeeded: () => void) {
    this.store = store;
    this.space = space;
    this.onCleaningNeeded = onCleaningNeeded;
    this.buffers = new ChunkBuffers(store);
    this.path = new WritePath(store, () => {
      if (this.isRunning) return;
      this.isRunning = true;
      runTask(store.options.lower.loop, this.run(), () => undefined);
    });
  }

  private *run(): Task {
    while (this.path.waiting.length > 0) {
      this.hasWaited = this.needsGrowth;
      this.needsGrowth = false;
      yield* this.store.lock.run(this.runBatch());
      if (this.needsGrowth) yield* this.space.waitForGrowth();
    }
    this.isRunning = false;
  }

  private *runBatch(): Task {
    const result = yield* attempt(this.prepareWrites());
    if (result.ok) this.failures = 0;
    else {
      const recovery = yield* attempt(this.recover(result.failure));
      if (!recovery.ok) {
        this.failures = 0;
        this.path.failWaiting(toErrno(recovery.failure));
      }
    }
    this.path.admitWaiting();
  }

  private *prepareWrites(): Task {
    const { store, path } = this;
    if (store.needsRepair) {
      yield* store.slotCounts.size > 0 ? store.repair() : store.repairHeader();
    }
    path.admitWaiting();
    if (path.waiting.length === 0) return;
    const wanted = this.planCopies(this.selectChunks());
    yield* runAll(
      store.options.lower.loop,
      wanted.map((copy) => this.readChunk(copy)),
    );
    const copies = this.assignSlots(wanted);
    if (wanted.length > 0 && copies.length === 0) {
      this.needsGrowth = this.space.requestGrowth(!this.hasWaited);
      if (!this.needsGrowth) yield* this.makeSpace();
      return;
    }
    yield* this.writeSlots(copies);
    yield* this.writeTables(copies);
    this.space.checkUsage();
  }

  /** Returns chunks that need a copy, in ascending order. Every waiting write gets its share. */
  private selectChunks(): number[] {
    const { path, store } = this;
    const buffers = this.buffers.list;
    const share = Math.ceil(buffers.length / path.waiting.length);
    const chunks = new Set<number>();
    for (const write of path.waiting) {
      const limit = Math.min(buffers.length, chunks.size + share);
      let chunk = path.findChunkToCopy(write);
      for (; chunk <= write.lastChunk && chunks.size < limit; chunk += 1) {
        if (store.needsCopy(chunk)) chunks.add(chunk);
      }
    }
    return [...chunks].sort((a, b) => a - b);
  }

  /** Plans one copy per chunk. A chunk with several runs of readers needs further batches. */
  private planCopies(chunks: readonly number[]): Copy[] {
    const { store } = this;
    const newestEra = store.readers.findSnapshot(Infinity)?.era;
    return chunks.map((chunk, index) => {
      const [run] = store.readers.listRuns(chunk);
      const buffer = this.buffers.list[index];
      assert(run !== undefined && buffer !== undefined, 'a chunk has no reader or no buffer');
      // The later bookmarks have this content too, and can use its write era.
      const lastEra = run.lastEra === newestEra ? store.era : run.lastEra;
      return { ...run, lastEra, chunk, buffer, kind: SLOT.DATA, slot: NO_SLOT };
    });
  }

  /** Reads the old content into the copy's buffer, and determines the kind of the exception. */
  private *readChunk(copy: Copy): Task {
    const hasData = yield* attempt(this.store.readChunk(copy.chunk, copy.sectors, copy.buffer));
    // Zeros cannot go to an entry of the zero map that still marks the chunk as lost for a snapshot.
    const { readers, tables } = this.store;
    const isEntryTaken =
      tables.zeroMap.isLost(copy.chunk) && readers.findZeroReader(copy.chunk) !== undefined;
    if (hasData.ok) copy.kind = hasData.value || isEntryTaken ? SLOT.DATA : SLOT.FREE;
    else if (this.failures < MAX_ATTEMPTS - 1) throw new SnapshotError(hasData.failure);
    else copy.kind = SLOT.UNREADABLE;
  }

  /** Returns the copies that need no slot or have got one. */
  private assignSlots(copies: readonly Copy[]): Copy[] {
    const { exceptions } = this.store.tables;
    const fitting = copies.filter(({ kind }) => kind !== SLOT.FREE).slice(0, exceptions.freeSlots);
    for (const copy of fitting) copy.slot = exceptions.pickFreeSlot();
    return copies.filter(({ kind, slot }) => kind === SLOT.FREE || slot !== NO_SLOT);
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

  /** Writes the exceptions and zero eras for the copies, and the flags that the waiting writes need. */
  private *writeTables(copies: readonly Copy[]): Task {
    const { store } = this;
    const { tables } = store;
    const { eraMap, exceptions, zeroMap } = tables;
    const getBlock = ({ chunk, slot }: Copy): number =>
      slot === NO_SLOT ? tables.getZeroBlock(chunk) : tables.getExceptionBlock(slot);
    for (const copy of copies) {
      const writeEra = eraMap.eras[copy.chunk] ?? 0;
      if (copy.slot !== NO_SLOT) exceptions.set(copy.slot, { ...copy, writeEra });
      else zeroMap.set(copy.chunk, copy.lastEra, writeEra < store.trackedSinceEra);
    }
    const blocks = new Set(copies.map(getBlock));
    for (const { firstChunk, lastChunk } of this.path.waiting) {
      if (eraMap.wantFlags(firstChunk, lastChunk)) blocks.add(FLAGS_BLOCK);
    }
    // A zero era takes effect at once, but writes to its chunk must wait until it is durable.
    for (const { chunk } of copies) store.copying.add(chunk);
    const result = yield* attempt(tables.write(blocks, store.buffer));
    store.copying.clear();
    for (const copy of copies) {
      const { chunk, slot, kind } = copy;
      if (!result.ok) tables.unsavedBlocks.add(getBlock(copy));
      // Keep an exception even if the write failed. It may be on disk, so its slot must not be reused.
      if (slot !== NO_SLOT) store.linkException(slot);
      if (kind !== SLOT.UNREADABLE) continue;
      const sector = chunk * store.chunkSectors;
      store.options.onEvent({ kind: 'snapshot-chunk-unreadable', sector });
    }
    if (!result.ok) throw new SnapshotError(result.failure);
    if (!blocks.has(FLAGS_BLOCK)) return;
    eraMap.onFlagsDurable();
    this.onCleaningNeeded();
  }

  /**
   * Drops one snapshot, which can be the one that is being created. While there is an intent, the
   * writes come from a command and not from clients. They then fail with ENOSPC rather than cost
   * the pinned snapshot or a held one.
   */
  private *makeSpace(): Task {
    const { store } = this;
    const { checkpoints, intent } = store.header;
    const { pending } = store;
    const victim = chooseSnapshotToDrop(
      [...checkpoints, ...(pending === null ? [] : [pending])].filter(
        ({ id, isHeld }) => intent === null || (id !== intent.snapshotId && !isHeld),
      ),
    );
    if (victim !== undefined && victim !== pending)
      yield* store.dropSnapshots([victim], 'store-full');
    else if (pending !== null) store.setPending(null);
    else this.path.failWaiting(ERRNO.ENOSPC);
    // The freed slots are likely to be reused at once, so they are discarded only later.
    this.onCleaningNeeded();
  }

  /** Handles a failed batch, as the top of this file describes. Throws if the writes must fail. */
  private *recover(failure: SnapshotFailure): Task {
    const { store } = this;
    yield* store.commit({});
    this.failures += 1;
    if (this.failures < MAX_ATTEMPTS) return;
    this.failures = 0;
    const { checkpoints, intent, formerOriginSectors } = store.header;
    if (intent !== null || formerOriginSectors !== 0) throw new SnapshotError(failure);
    const isFull = toErrno(failure) === ERRNO.ENOSPC;
    const victim = chooseSnapshotToDrop(checkpoints);
    const snapshots = checkpoints.filter((entry) =>
      isFull ? entry === victim : isSnapshot(entry),
    );
    if (store.pending !== null) store.setPending(null);
    else if (snapshots.length > 0) yield* store.dropSnapshots(snapshots, 'store-io-error');
    else if (checkpoints.length > 0) {
      yield* store.commit({ checkpoints: [] });
      store.options.onEvent({ kind: 'checkpoints-dropped', cause: 'store-io-error' });
    } else throw new SnapshotError(failure);
    this.onCleaningNeeded();
  }
}
