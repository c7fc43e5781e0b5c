/*
 * Copies chunks ahead of a sequential writer.
 *
 * A client has only a few MiB in flight, and each round of copies makes a hard disk move between the
 * origin, the slots and the tables. That takes longer than the transfer. Where a write continues a run
 * of preserved chunks, this module therefore copies a whole _window_ of the following chunks, and the
 * pipeline (copy-pipeline.ts) commits them together. The next writes then need no I/O to the store.
 *
 * The writer may stop at any point, so a window must cost little:
 *
 * - A window is at most twice as long as the part of the run before it that can have been preserved
 *   in the last few seconds. That bounds both the wasted I/O and the pause that a slow writer sees.
 * - A window leaves the store less than 70% full, so that it causes neither an alert nor a growth.
 * - The copies that no write needs are freed again (unused-copies.ts).
 * - A window that fails is given up. The pipeline meets the error again if a write needs the chunk.
 */

import { assert } from '../base/assert.ts';
import type { Task } from '../block/task.ts';
import { MAX_REGIONS } from '../dm-io/region.ts';
import { NO_SLOT } from './exceptions.ts';
import { appendRange, ChunkBuffers, DURABLE, type IoBuffer, type Range } from './io.ts';
import { NO_LONGER_FULL } from './space.ts';
import type { Store } from './store.ts';
import { attempt, runAll, SnapshotError } from './task.ts';
import { MAX_WINDOW_BYTES, MAX_WINDOW_CHUNKS } from './unused-copies.ts';
import type { WritePath } from './write-path.ts';

/** The preserved chunks are counted over the current and the previous period of this length. */
const RATE_PERIOD_MS = 2000;
const WINDOW_GROWTH = 2;

/** A chunk of a window, and the durable slot with its data, or NO_SLOT for zeros. */
export interface WindowCopy {
  readonly chunk: number;
  readonly slot: number;
}

interface BufferedChunk {
  readonly chunk: number;
  readonly buffer: IoBuffer;
}

/** Plans and copies the windows of one store. Only the holder of the store's lock may call the methods. */
export class CopyAhead {
  private readonly store: Store;
  private readonly buffers: ChunkBuffers;
  /** The chunks of the last window that failed. No further window starts among them. */
  private failed = { first: 0, end: 0 };
  private period = 0;
  private chunksInPeriod = 0;
  private chunksInPreviousPeriod = 0;

  constructor(store: Store) {
    this.store = store;
    this.buffers = new ChunkBuffers(store, MAX_WINDOW_CHUNKS, MAX_WINDOW_BYTES);
  }

  /** Records that this many chunks are being preserved. */
  countPreserved(chunks: number): void {
    this.advancePeriod();
    this.chunksInPeriod += chunks;
  }

  /** Returns the length of the window that should start at a chunk which a write needs, or 0. */
  planWindow(first: number): number {
    const { store, failed } = this;
    const { minChunks, maxChunks } = store.unusedCopies.windowLimits;
    if (maxChunks === 0 || (first >= failed.first && first < failed.end)) return 0;
    // A rollback would restore the copies that it has caused. After a crash during a transfer, the flush of the
    // suspects could consume an error that the transfer needs. A move must not see a slot change twice.
    if (store.header.intent !== null || store.isMoving) return 0;
    const { exceptions, layout } = store.tables;
    this.advancePeriod();
    const recentChunks = this.chunksInPeriod + this.chunksInPreviousPeriod;
    const slots = Math.floor(layout.slots * NO_LONGER_FULL) - exceptions.usedSlots;
    const runChunks = store.countPreservedBefore(first, Math.min(maxChunks, recentChunks));
    if (runChunks < minChunks) return 0;
    const limit = Math.min(maxChunks, WINDOW_GROWTH * runChunks, slots);
    let length = 0;
    while (length < limit && this.fitsWindow(first + length)) length += 1;
    return length >= minChunks ? length : 0;
  }

  /**
   * Copies one window, if a waiting write calls for one. The caller must commit the result. No batch
   * may be in flight. Never fails.
   */
  *run(path: WritePath): Task<readonly WindowCopy[]> {
    for (const write of path.waiting) {
      const first = path.findChunkToCopy(write);
      const end = first <= write.lastChunk ? first + this.planWindow(first) : first;
      if (end === first) continue;
      const copies = yield* attempt(this.copyWindow(first, end));
      if (copies.ok) return copies.value;
      this.failed = { first, end };
      break;
    }
    return [];
  }

  /**
   * Returns true if the chunk needs no copy, because writes can overtake each other. Otherwise one copy of
   * the whole chunk must serve all readers, and the era map must show whether the chunk gets written.
   */
  private fitsWindow(chunk: number): boolean {
    const { readers, tables, chunkSectors, era } = this.store;
    const [run, ...others] = readers.listRuns(chunk);
    if (run === undefined) return chunk < tables.layout.chunks;
    if (run.sectors !== chunkSectors || others.length > 0) return false;
    const isNewest = run.lastEra === readers.findSnapshot(Infinity)?.era;
    return isNewest && tables.eraMap.eras[chunk] !== era && !tables.zeroMap.isLost(chunk);
  }

  private advancePeriod(): void {
    const period = Math.floor(this.store.options.clock.nowMs() / RATE_PERIOD_MS);
    if (period === this.period) return;
    this.chunksInPreviousPeriod = period === this.period + 1 ? this.chunksInPeriod : 0;
    this.chunksInPeriod = 0;
    this.period = period;
  }

  private *copyWindow(first: number, end: number): Task<WindowCopy[]> {
    const { store } = this;
    const { chunkSectors, tables, options } = store;
    const chunks = Array.from({ length: end - first }, (_, index) => first + index).filter(
      (chunk) => store.needsCopy(chunk),
    );
    const unread: BufferedChunk[] = [];
    for (const chunk of chunks) {
      if (store.isHole(chunk * chunkSectors, chunkSectors)) continue;
      const buffer = this.buffers.list[unread.length];
      assert(buffer !== undefined, 'a window has more chunks than buffers');
      unread.push({ chunk, buffer });
    }
    const dataChunks = new Set<number>();
    // One read for each half lets two legs share the work, without a seek in between.
    const middle = Math.ceil(unread.length / 2);
    const halves = [unread.slice(0, middle), unread.slice(middle)];
    const reads = halves.map((half) => this.readInOrder(half, dataChunks));
    yield* runAll(options.lower.loop, reads);
    const copies = chunks.map((chunk) => ({
      chunk,
      slot: dataChunks.has(chunk) ? tables.exceptions.pickFreeSlot() : NO_SLOT,
    }));
    const slots = copies.map(({ slot }) => slot).filter((slot) => slot !== NO_SLOT);
    const buffers = unread.filter(({ chunk }) => dataChunks.has(chunk)).map(({ buffer }) => buffer);
    const writes: Task[] = [];
    while (slots.length > 0)
      writes.push(this.writeSlots(slots.splice(0, MAX_REGIONS), buffers.splice(0, MAX_REGIONS)));
    yield* runAll(options.lower.loop, writes);
    return copies;
  }

  /** Reads the chunks in order, and adds those that hold more than zeros to `dataChunks`. */
  private *readInOrder(entries: BufferedChunk[], dataChunks: Set<number>): Task {
    const { store } = this;
    for (let first = entries[0]?.chunk; first !== undefined; first = entries[0]?.chunk) {
      let count = 1;
      while (entries[count]?.chunk === first + count) count += 1;
      const buffers = entries.splice(0, count).map(({ buffer }) => buffer);
      const hasData = yield* store.readChunks(first, count * store.chunkSectors, buffers);
      for (let i = 0; i < count; i += 1) if (hasData[i] === true) dataChunks.add(first + i);
    }
  }

  private *writeSlots(slots: readonly number[], buffers: readonly IoBuffer[]): Task {
    const { io, tables, chunkSectors } = this.store;
    const ranges: Range[] = [];
    for (const slot of slots) appendRange(ranges, tables.getSlotSector(slot), chunkSectors);
    const result = yield* attempt(io.write(ranges, buffers, DURABLE));
    if (result.ok) return;
    for (const slot of slots) tables.exceptions.reuseNext(slot);
    throw new SnapshotError(result.failure);
  }
}
