/*
 * The state of an open snapshot store, and the commits that change its header.
 *
 * Two rules cover all failures of the store's own writes:
 *
 * 1. A change of the header takes effect in memory only after both copies are durable.
 * 2. After a failed write, the disk may hold the old or the new state. No client write is then
 *    admitted until `repair` has made the disk agree with memory again.
 *
 * `lock` serializes header commits, rounds of first writes, and changes of the era and the flags.
 */

import { assert } from '../base/assert.ts';
import type { AllocateBytes, Clock } from '../base/ports.ts';
import type { Checkpoint, SnapshotDropCause, SnapshotEvent } from '../base/snapshots.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import type { BlockDevice } from '../block/device.ts';
import { Extent, EXTENT_FLAG } from '../block/extent.ts';
import { REQ_FLAG } from '../block/op.ts';
import { convertToBookmarks, isSnapshot } from './checkpoints.ts';
import { encodeHeader, type Header } from './header.ts';
import { DURABLE, IoBuffer, ZERO_STEP_SECTORS, type DeviceIo } from './io.ts';
import { BLOCK_SECTORS, computeLayout, findEndSector, getHeaderSector, roundUp } from './layout.ts';
import { Readers } from './readers.ts';
import { FLAGS_BLOCK, TABLE_BUFFER_BYTES, Tables } from './tables.ts';
import { Mutex, type Task } from '../block/task.ts';
import { SnapshotError } from './task.ts';
import { UnusedCopies, type WindowLimits } from './unused-copies.ts';

/**
 * Limits one cleaning period while clients are writing. Scattered writes would otherwise cause about
 * one write of the era map each.
 */
const MAX_EXTENTS_WHILE_BUSY = 32;

export interface SnapshotOptions {
  /** Holds the origin, followed by the store. Its size may change while the layer is open. */
  readonly lower: BlockDevice;
  readonly originSectors: number;
  readonly clock: Clock;
  readonly allocateBytes: AllocateBytes;
  readonly randomU32: () => number;
  /** Keeps the lower device allocated: zeroing leaves no hole, and freed slots are not discarded. */
  readonly isPreallocated?: boolean;
  /**
   * Asks the owner to enlarge the lower device and to call `SnapshotLayer.grow`. The owner calls
   * `done` later, whether or not the store has grown.
   */
  readonly requestSpace?: (done: () => void) => void;
  /** Returns true while the lower device as a whole is out of service. */
  readonly isLowerFailed?: () => boolean;
  /** Returns false if a FLUSH has no earlier error to report. Without this, every FLUSH is passed on. */
  readonly hasWritebackError?: () => boolean;
  /** The default depends on the chunk size. The simulator sets this, because its devices are tiny. */
  readonly windowLimits?: WindowLimits;
  readonly onEvent: (event: SnapshotEvent) => void;
  /** Called after each change of the checkpoints, the intent or the size, once the layer is open. */
  readonly onChange?: () => void;
}

/** Holds the header and the tables in memory, and keeps the disk consistent with them. */
export class Store {
  readonly options: SnapshotOptions;
  readonly io: DeviceIo;
  readonly lock: Mutex;
  /** For metadata I/O under `lock`. It is large enough for a header too. */
  readonly buffer: IoBuffer;
  header: Header;
  tables: Tables;
  readers: Readers;
  era = 0;
  /** A checkpoint whose era has begun, but which is not in the header yet. */
  pending: Checkpoint | null = null;
  /** Maps the era of each snapshot, including a pending one, to its number of slots. Oldest first. */
  readonly slotCounts = new Map<number, number>();
  /** The chunks that a batch has taken, until their table entries have been written. */
  readonly copying = new Set<number>();
  readonly unusedCopies: UnusedCopies = new UnusedCopies(this);
  /** Every write since the start of this era was tracked. Infinity while no checkpoint exists. */
  trackedSinceEra = Infinity;
  /** True if the disk may hold a header other than `header`. */
  isHeaderUncertain = true;
  /** The header copy that may be outdated or torn, and must therefore be overwritten first. */
  firstCopy = 0;
  /** True if it is unknown which size of the origin, and thus which header, a restart would use. */
  isBoundaryUncertain = false;
  /** True while a growth builds the new tables. */
  isMoving = false;
  isClosing = false;
  /** True once the store is about to be removed, so that it must not take a checkpoint. */
  isRetired = false;
  copiedChunks = 0;
  /** Changes whenever a snapshot that had its own version of a chunk goes back to the origin. */
  reversions = 0;
  onChange: (() => void) | undefined = undefined;
  private readonly extent = new Extent();
  /** For saving the era map, which does not hold `lock`. */
  private readonly eraBuffer: IoBuffer;

  constructor(options: SnapshotOptions, io: DeviceIo, buffer: IoBuffer, header: Header) {
    this.options = options;
    this.io = io;
    this.buffer = buffer;
    this.eraBuffer = new IoBuffer(options.allocateBytes, TABLE_BUFFER_BYTES);
    this.lock = new Mutex(options.lower.loop);
    this.header = header;
    this.tables = new Tables(computeLayout(header), header.owner, io);
    this.readers = new Readers(this.tables);
  }

  get chunkSectors(): number {
    return this.header.chunkSectors;
  }

  /**
   * The size up to which the store grows automatically, which is at least its current size. The
   * default has a slot for every chunk, so that a single snapshot always fits.
   */
  get limitSectors(): number {
    const { limitSectors, originSectors, endSector } = this.header;
    const storeSectors = endSector - originSectors;
    if (limitSectors !== 0) return Math.max(limitSectors, storeSectors);
    const neededSectors = findEndSector(this.header, this.tables.layout.chunks) - originSectors;
    return neededSectors > storeSectors ? roundUp(neededSectors, BLOCK_SECTORS) : storeSectors;
  }

  get zeroFlags(): number {
    return this.options.isPreallocated === true ? REQ_FLAG.NOUNMAP : REQ_FLAG.NONE;
  }

  /** True if client writes must wait for `repair`. */
  get needsRepair(): boolean {
    return (
      this.isHeaderUncertain ||
      this.isBoundaryUncertain ||
      this.header.formerOriginSectors !== 0 ||
      (this.slotCounts.size > 0 && this.tables.unsavedBlocks.size > 0)
    );
  }

  /** Returns true if the origin may have been written since the start of the era. Growth is no write. */
  isWrittenSince(era: number): boolean {
    return this.tables.eraMap.lastWriteEra >= era || era < this.trackedSinceEra;
  }

  /** Returns true if any snapshot still reads this chunk from the origin, or would after a crash. */
  needsCopy(chunk: number): boolean {
    return this.readers.needsCopy(chunk) || (this.copying.size > 0 && this.copying.has(chunk));
  }

  /** Returns how many of the `limit` chunks before `chunk` form a run that is preserved or being copied. */
  countPreservedBefore(chunk: number, limit: number): number {
    let first = chunk;
    while (first > Math.max(0, chunk - limit)) {
      if (this.readers.needsCopy(first - 1) && !this.copying.has(first - 1)) break;
      first -= 1;
    }
    return chunk - first;
  }

  /**
   * Reads the first `sectors` of a chunk of the origin, and fills the rest of `buffer` with zeros.
   * Returns false if the buffer then holds only zeros.
   */
  *readChunk(chunk: number, sectors: number, buffer: IoBuffer): Task<boolean> {
    return (yield* this.readChunks(chunk, sectors, [buffer])).includes(true);
  }

  /**
   * Like `readChunk`, but reads adjacent chunks with one request, and has a buffer and a result for
   * each. `sectors` ends within the last chunk.
   */
  *readChunks(first: number, sectors: number, buffers: readonly IoBuffer[]): Task<boolean[]> {
    const { chunkSectors } = this;
    const isHole = this.isHole(first * chunkSectors, sectors);
    if (!isHole) yield* this.io.read(first * chunkSectors, sectors, buffers);
    return buffers.map((buffer, index) => {
      const sectorsRead = isHole ? 0 : sectors - index * chunkSectors;
      if (sectorsRead < chunkSectors) buffer.bytes.fill(0, sectorsRead * SECTOR_SIZE);
      return !isHole && !buffer.isZero();
    });
  }

  /**
   * Durably zeroes the sectors [start, end), which can take hours on a disk, unless the layer is closed.
   * Without NOUNMAP in `flags`, holes are skipped.
   */
  *zeroRange(start: number, end: number, flags: number): Task {
    // The steps are aligned, so that one step never makes a region of the next count as written.
    for (
      let step = start - (start % ZERO_STEP_SECTORS);
      step < end && start < end;
      step += ZERO_STEP_SECTORS
    ) {
      const sector = Math.max(start, step);
      if (this.isClosing) throw new SnapshotError({ code: 'closed' });
      const sectors = Math.min(step + ZERO_STEP_SECTORS, end) - sector;
      if ((flags & REQ_FLAG.NOUNMAP) === 0 && this.isHole(sector, sectors)) continue;
      yield* this.io.zero(sector, sector + sectors, flags);
    }
    yield* this.io.flush();
  }

  /** Returns true if the lower device knows without a read that the range holds only zeros. */
  isHole(sector: number, sectors: number): boolean {
    const { extent } = this;
    for (let done = 0; done < sectors; done += extent.sectors) {
      extent.set(0, EXTENT_FLAG.DATA);
      this.options.lower.getAllocation?.(sector + done, sectors - done, extent);
      if ((extent.flags & EXTENT_FLAG.ZERO) === 0) return false;
    }
    return true;
  }

  linkException(slot: number): void {
    this.tables.exceptions.link(slot);
    this.charge(slot, 1);
    this.copiedChunks += 1;
  }

  /** Frees an exception that equals the origin. No write is admitted until `repair` has saved that. */
  freeException(slot: number): void {
    const { tables } = this;
    this.onReverted(tables.exceptions.get(slot).chunk, tables.getExceptionBlock(slot));
    this.charge(slot, -1);
    tables.exceptions.unlink(slot);
  }

  /** Lowers a chunk's zero era to at most `era`. No write is admitted until `repair` has saved that. */
  lowerZeroEra(chunk: number, era: number): void {
    const { tables } = this;
    if (tables.zeroMap.getEra(chunk) <= era) return;
    this.onReverted(chunk, tables.getZeroBlock(chunk));
    if (tables.zeroMap.isLost(chunk)) tables.zeroMap.setLost(chunk, era);
    else tables.zeroMap.set(chunk, era, false);
  }

  private onReverted(chunk: number, block: number): void {
    this.readers.invalidate(chunk);
    this.tables.unsavedBlocks.add(block);
    this.reversions += 1;
  }

  /** Adds `count` to the slots of the newest snapshot that reads `slot`. */
  private charge(slot: number, count: number): void {
    const reader = this.readers.findSnapshot(this.tables.exceptions.get(slot).lastEra);
    assert(reader !== undefined, 'an exception has no snapshot');
    this.slotCounts.set(reader.era, (this.slotCounts.get(reader.era) ?? 0) + count);
  }

  /** Indexes freshly loaded or moved exceptions for the snapshots in the header. */
  indexExceptions(): void {
    const eras = this.header.checkpoints.filter(isSnapshot).map(({ era }) => era);
    const counts = new Int32Array(eras.length);
    this.tables.exceptions.buildIndex(eras, counts);
    this.tables.zeroMap.forgetBefore(eras[0] ?? Infinity);
    this.readers = new Readers(this.tables);
    eras.forEach((era, index) => this.slotCounts.set(era, counts[index] ?? 0));
    this.applyCheckpoints();
  }

  /** Starts protecting a checkpoint that is not in the header yet, or stops doing so. */
  setPending(checkpoint: Checkpoint | null): void {
    this.pending = checkpoint;
    this.applyCheckpoints();
  }

  /** Durably changes the header, and then frees the slots of removed snapshots. Needs `lock`. */
  *commit(changes: Partial<Header>): Task {
    const header = yield* this.writeHeader(changes);
    this.header = header;
    if (header.checkpoints.at(-1) === this.pending) this.pending = null;
    this.applyCheckpoints();
    if (Object.keys(changes).length > 0) this.onChange?.();
  }

  /**
   * Writes a changed header to both copies in turn, and returns it without adopting it. One copy
   * would not be enough: if it were corrupted later, the other could bring back a removed snapshot
   * whose slots have been reused. Needs `lock`.
   */
  *writeHeader(changes: Partial<Header>): Task<Header> {
    if (this.isBoundaryUncertain) throw new SnapshotError({ code: 'restart-required' });
    // A failed attempt uses up its sequence number, because it may have reached the disk.
    this.header = { ...this.header, sequence: this.header.sequence + 1 };
    const header = { ...this.header, ...changes };
    const sectors = encodeHeader(header, this.buffer.bytes) / SECTOR_SIZE;
    let copies = 0;
    try {
      for (; copies < 2; copies += 1) {
        const sector = getHeaderSector(header.originSectors, this.firstCopy);
        yield* this.io.write([{ sector, sectors }], [this.buffer], DURABLE);
        this.firstCopy = 1 - this.firstCopy;
      }
    } finally {
      this.isHeaderUncertain = copies < 2;
    }
    return header;
  }

  /** Rewrites the header if a write has failed, and finishes a growth. Needs `lock`. */
  *repairHeader(): Task {
    const { formerOriginSectors } = this.header;
    if (formerOriginSectors !== 0) {
      yield* this.io.zero(
        formerOriginSectors,
        getHeaderSector(formerOriginSectors, 2),
        REQ_FLAG.FUA | this.zeroFlags,
      );
      yield* this.commit({ formerOriginSectors: 0 });
    } else if (this.isHeaderUncertain || this.isBoundaryUncertain) {
      yield* this.commit({});
    }
  }

  /**
   * Makes the disk agree with memory. A damaged block of the exception table comes last, because
   * rewriting it hides the damage, whose effect the zero map must have recorded by then. Needs `lock`.
   */
  *repair(): Task {
    yield* this.repairHeader();
    const { unsavedBlocks, lostExceptionBlocks } = this.tables;
    const others = [...unsavedBlocks].filter((block) => !lostExceptionBlocks.has(block));
    yield* this.tables.write(others, this.buffer);
    yield* this.tables.write(lostExceptionBlocks, this.buffer);
    unsavedBlocks.clear();
    lostExceptionBlocks.clear();
  }

  /** Turns snapshots into bookmarks against the user's wish, and reports that. Needs `lock`. */
  *dropSnapshots(snapshots: readonly Checkpoint[], cause: SnapshotDropCause): Task {
    const checkpoints = convertToBookmarks(this.header.checkpoints, snapshots, cause);
    yield* this.commit({ checkpoints });
    for (const { id, name } of snapshots) {
      this.options.onEvent({ kind: 'snapshot-dropped', id, name, cause });
    }
  }

  /**
   * Makes the era map durable, and then clears the flags that are no longer needed. With `onlyIdle`,
   * skips the extents that were written in the current cleaning period. Calls must not overlap, and
   * the caller must not hold `lock`.
   */
  *saveEraMap(onlyIdle: boolean): Task {
    const { tables } = this;
    const { unsaved, recent } = tables.eraMap;
    const due = [...unsaved.keys()].filter(
      (extent) => unsaved[extent] === 1 && !(onlyIdle && recent[extent] === 1),
    );
    const extents = onlyIdle && recent.includes(1) ? due.slice(0, MAX_EXTENTS_WHILE_BUSY) : due;
    // Reset the marks first, so that an era that changes during the write marks its extent again.
    for (const extent of extents) unsaved[extent] = 0;
    try {
      yield* tables.write(tables.getEraBlocks(extents), this.eraBuffer);
    } catch (error) {
      for (const extent of extents) unsaved[extent] = 1;
      throw error;
    }
    yield* this.lock.run(this.clearFlags(onlyIdle));
  }

  private *clearFlags(onlyIdle: boolean): Task {
    const { tables } = this;
    if (tables.eraMap.clearFlags(onlyIdle)) yield* tables.write([FLAGS_BLOCK], this.buffer);
  }

  /** Frees the slots of snapshots that are gone, and updates what the write path looks at. */
  private applyCheckpoints(): void {
    const { slotCounts, pending } = this;
    const checkpoints = [...this.header.checkpoints, ...(pending === null ? [] : [pending])];
    const snapshots = checkpoints.filter(isSnapshot);
    const kept = new Set(snapshots.map(({ era }) => era));
    const before = [...slotCounts.keys()];
    let previous = 0;
    before.forEach((era, index) => {
      if (kept.has(era)) previous = era;
      else {
        const count = this.tables.exceptions.release(previous, era, before[index + 1] ?? Infinity);
        if (count > 0) slotCounts.set(previous, (slotCounts.get(previous) ?? 0) + count);
        slotCounts.delete(era);
      }
    });
    for (const era of kept) if (!slotCounts.has(era)) slotCounts.set(era, 0);
    const oldestEra = snapshots[0]?.era ?? Infinity;
    if (oldestEra > (before[0] ?? Infinity)) this.tables.zeroMap.forgetBefore(oldestEra);
    this.readers.setSnapshots(snapshots);
    const oldest = checkpoints[0];
    this.trackedSinceEra = oldest ? Math.min(this.trackedSinceEra, oldest.era) : Infinity;
  }
}
