/*
 * Prepares the store for the writes that have to wait, one batch at a time. This is the layer's
 * equivalent of the kernel's kcopyd.
 *
 * 1. Read the old content of the chunks, and write it to free slots with FUA.
 * 2. Write the exceptions and the extent flags with FUA.
 * 3. Admit the writes.
 *
 * A batch therefore costs two syncs, or one if there is no data to copy. The writes that arrive
 * meanwhile form the next batch.
 *
 * The origin takes priority over its snapshots. If the store is full, the oldest snapshot is
 * dropped. If the tables or slots cannot be written although the header can, all snapshots are
 * dropped, and then all bookmarks. If not even the header can be written, the whole lower device is
 * failing: the clients get the error, and the checkpoints survive the outage.
 */

import { ERRNO } from '../base/errno.ts';
import type { SnapshotFailure } from '../base/snapshots.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import { Extent, EXTENT_FLAG } from '../block/extent.ts';
import { isSnapshot } from './checkpoints.ts';
import { SLOT } from './exceptions.ts';
import { appendRange, createChunkBuffers, DURABLE, type IoBuffer, type Range } from './io.ts';
import type { Store } from './store.ts';
import { FLAGS_BLOCK } from './tables.ts';
import type { Task } from '../block/task.ts';
import { attempt, runAll, runTask, SnapshotError, toErrno } from './task.ts';
import { WritePath } from './write-path.ts';

/** A batch is tried this often before anything is given up. */
const MAX_ATTEMPTS = 3;
const NEARLY_FULL = 0.8;
/** The store must fall below this level before it is reported as nearly full again. */
const NO_LONGER_FULL = 0.7;

/** One chunk of a batch. */
interface Copy {
  readonly chunk: number;
  readonly slot: number;
  readonly buffer: IoBuffer;
  kind: number;
}

/** Owns the write path, and works off its waiting writes. */
export class FirstWrites {
  readonly path: WritePath;
  private readonly store: Store;
  private readonly onFlagsSet: () => void;
  private readonly buffers: IoBuffer[];
  private readonly extent = new Extent();
  private isRunning = false;
  /** The number of consecutive batches that failed while the header was writable. */
  private failures = 0;
  private isNearlyFull = false;

  constructor(store: Store, onFlagsSet: () => void) {
    this.store = store;
    this.onFlagsSet = onFlagsSet;
    this.buffers = createChunkBuffers(store.options.allocateBytes, store.chunkSectors);
    this.path = new WritePath(store, () => {
      if (this.isRunning) return;
      this.isRunning = true;
      runTask(store.options.lower.loop, this.run(), () => undefined);
    });
  }

  private *run(): Task {
    while (this.path.waiting.length > 0) yield* this.store.lock.run(this.runBatch());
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
    const chunks = this.selectChunks();
    if (chunks.length > 0 && store.tables.exceptions.freeSlots === 0) {
      yield* this.makeSpace();
      return;
    }
    const copies = this.assignSlots(chunks);
    yield* runAll(
      store.options.lower.loop,
      copies.map((copy) => this.readChunk(copy)),
    );
    yield* this.writeSlots(copies);
    yield* this.writeTables(copies);
    this.reportUsage();
  }

  /** Returns chunks that need a copy, in ascending order. Every waiting write gets its share. */
  private selectChunks(): number[] {
    const { path, store, buffers } = this;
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

  private assignSlots(chunks: readonly number[]): Copy[] {
    const { exceptions } = this.store.tables;
    return this.buffers.slice(0, exceptions.freeSlots).flatMap((buffer, index) => {
      const chunk = chunks[index];
      if (chunk === undefined) return [];
      return [{ chunk, slot: exceptions.pickFreeSlot(), buffer, kind: SLOT.DATA }];
    });
  }

  /** Reads the old content into the copy's buffer, and determines the kind of the exception. */
  private *readChunk(copy: Copy): Task {
    const { store, extent } = this;
    const sector = copy.chunk * store.chunkSectors;
    const sectors = Math.min(store.chunkSectors, store.header.originSectors - sector);
    extent.set(0, EXTENT_FLAG.DATA);
    store.options.lower.getAllocation?.(sector, sectors, extent);
    if (extent.sectors === sectors && (extent.flags & EXTENT_FLAG.ZERO) !== 0) {
      copy.kind = SLOT.ZERO;
      return;
    }
    const result = yield* attempt(store.io.read(sector, sectors, copy.buffer));
    if (result.ok) {
      if (isZero(copy.buffer.bytes.fill(0, sectors * SECTOR_SIZE))) copy.kind = SLOT.ZERO;
    } else if (this.failures < MAX_ATTEMPTS - 1) {
      throw new SnapshotError(result.failure);
    } else {
      copy.kind = SLOT.UNREADABLE;
    }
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

  /** Writes the exceptions for the copies, and the flags that the waiting writes need. */
  private *writeTables(copies: readonly Copy[]): Task {
    const { store } = this;
    const { tables } = store;
    const { eraMap, exceptions } = tables;
    for (const { slot, kind, chunk } of copies) {
      exceptions.set(slot, kind, chunk, store.era, eraMap.eras[chunk] ?? 0);
    }
    const blocks = new Set(copies.map(({ slot }) => tables.getExceptionBlock(slot)));
    for (const { firstChunk, lastChunk } of this.path.waiting) {
      if (eraMap.wantFlags(firstChunk, lastChunk)) blocks.add(FLAGS_BLOCK);
    }
    const result = yield* attempt(tables.write(blocks, store.buffer));
    // Keep the exceptions even if the write failed. They may be on disk, so their slots must not be
    // reused for other chunks.
    store.linkExceptions(copies.map(({ slot }) => slot));
    for (const { chunk, slot, kind } of copies) {
      if (!result.ok) tables.unsavedBlocks.add(tables.getExceptionBlock(slot));
      if (kind !== SLOT.UNREADABLE) continue;
      const sector = chunk * store.chunkSectors;
      store.options.onEvent({ kind: 'snapshot-chunk-unreadable', sector });
    }
    if (!result.ok) throw new SnapshotError(result.failure);
    if (!blocks.has(FLAGS_BLOCK)) return;
    eraMap.onFlagsDurable();
    this.onFlagsSet();
  }

  /**
   * Drops the oldest snapshot that is not pinned. If only a pinned one is left, the writes come from
   * a transfer and not from clients, and they fail with ENOSPC.
   */
  private *makeSpace(): Task {
    const { store } = this;
    const { checkpoints, intent } = store.header;
    const oldest = checkpoints.find(
      (entry) => isSnapshot(entry) && entry.id !== intent?.snapshotId,
    );
    if (oldest !== undefined) yield* store.dropSnapshots([oldest], 'store-full');
    else if (store.pending !== null) store.setPending(null);
    else this.path.failWaiting(ERRNO.ENOSPC);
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
    const snapshots = checkpoints.filter(isSnapshot);
    if (store.pending !== null) store.setPending(null);
    else if (snapshots.length > 0) yield* store.dropSnapshots(snapshots, 'store-io-error');
    else if (checkpoints.length > 0) {
      yield* store.commit({ checkpoints: [] });
      store.options.onEvent({ kind: 'checkpoints-dropped', cause: 'store-io-error' });
    } else throw new SnapshotError(failure);
  }

  private reportUsage(): void {
    const { tables, chunkSectors, options } = this.store;
    const usedBytes = tables.exceptions.usedSlots * chunkSectors * SECTOR_SIZE;
    const capacityBytes = tables.layout.slots * chunkSectors * SECTOR_SIZE;
    if (usedBytes < capacityBytes * NO_LONGER_FULL) this.isNearlyFull = false;
    if (usedBytes < capacityBytes * NEARLY_FULL || this.isNearlyFull) return;
    this.isNearlyFull = true;
    options.onEvent({ kind: 'snapshot-store-nearly-full', usedBytes, capacityBytes });
  }
}

function isZero(bytes: Uint8Array): boolean {
  const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.length);
  for (let offset = 0; offset < bytes.length; offset += 4) {
    if (view.getInt32(offset, true) !== 0) return false;
  }
  return true;
}
