/*
 * Rolls the origin back to a snapshot.
 *
 * 1. Read everything that is to be restored. If that succeeds, record the intent in the header.
 * 2. Write the old chunks back through the normal write path, so that later snapshots survive and
 *    the changed-block maps stay complete.
 * 3. Flush.
 * 4. Free the copies that now equal the origin. Their snapshots read the origin again.
 * 5. Clear the intent.
 *
 * The snapshot is pinned and does not change meanwhile, so after a crash the steps simply run again.
 *
 * The chunks that the snapshot shares with the origin are neither written nor, in general, read, so
 * that the time depends on the changes and not on the size of the device. Step 1 reads only those
 * in which the caller suspects damage.
 *
 * A forced rollback skips the chunks that the snapshot cannot read. The intent does not record the
 * force, so a start never skips anything without an operator who sees the list.
 */

import { assert } from '../base/assert.ts';
import type { Checkpoint, UnreadableRanges } from '../base/snapshots.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import { REQ_FLAG } from '../block/op.ts';
import { NO_SLOT, SLOT, type Exceptions } from './exceptions.ts';
import { appendRange, ChunkBuffers, DeviceIo, type IoBuffer, type Range } from './io.ts';
import { OriginDevice } from './origin.ts';
import type { Store } from './store.ts';
import type { Task } from '../block/task.ts';
import { attempt, runAll, SnapshotError } from './task.ts';
import type { WritePath } from './write-path.ts';

/** Step 4 frees the copies of about this many chunks at a time, which bounds its memory. */
const CHUNKS_PER_RELEASE = 65_536;

const MAX_LISTED_RANGES = 1000;

/** What the plan says about a chunk. Only UNREADABLE applies to one that is shared with the origin. */
const STEP = { RESTORE: 0, EQUAL: 1, UNREADABLE: 2 } as const;

export interface RollbackOptions {
  /** Skips the chunks that the snapshot cannot read, instead of failing. */
  readonly force?: boolean;
  /** Ranges of the lower device that have failed a read or a verification. They may be outdated. */
  readonly suspects?: readonly Range[];
}

/** What step 4 has found to be equal to the origin. */
interface Duplicates {
  readonly slots: number[];
  /** The chunks whose zeros have been restored. */
  readonly zeroChunks: number[];
}

/** Performs the rollbacks of one store. The origin must be closed to all other writers. */
export class Rollback {
  private readonly store: Store;
  private readonly origin: DeviceIo;
  private readonly buffers: ChunkBuffers;
  /** For the second operand of a comparison. */
  private readonly otherBuffers: ChunkBuffers;

  constructor(store: Store, path: WritePath, buffers: ChunkBuffers) {
    const device = new OriginDevice(store.options.lower.name, store, path);
    device.isOpen = true;
    this.store = store;
    this.origin = new DeviceIo(device, store.options.allocateBytes);
    this.buffers = buffers;
    this.otherBuffers = new ChunkBuffers(store);
  }

  /**
   * Performs the five steps, and returns what `force` has skipped. A failure after the first step
   * leaves the intent in the header.
   */
  *run(
    snapshot: Checkpoint,
    { force = false, suspects = [] }: RollbackOptions,
  ): Task<UnreadableRanges> {
    const { store } = this;
    this.origin.ignoreEarlierErrors();
    const { steps, copies } = yield* this.plan(snapshot);
    yield* this.checkShared(snapshot, suspects, steps);
    const unreadable = listUnreadable(store, snapshot, steps);
    if (unreadable.totalBytes > 0 && !force) {
      throw new SnapshotError({ code: 'unreadable', checkpoint: snapshot.name, ...unreadable });
    }
    checkFreeSpace(store, copies * store.chunkSectors * SECTOR_SIZE);
    yield* this.recordIntent(snapshot);
    yield* this.forEachPreserved(snapshot, (chunk, buffer) =>
      this.restoreChunk(snapshot, chunk, buffer, steps[chunk] !== STEP.RESTORE),
    );
    yield* this.origin.flush();
    // The content is restored, so a failure to free space must not keep the origin closed.
    yield* attempt(this.freeDuplicates(snapshot, steps));
    if (store.isClosing) throw new SnapshotError({ code: 'closed' });
    yield* store.lock.run(store.commit({ intent: null }));
    return unreadable;
  }

  /**
   * Returns the STEP for each chunk, and the number of slots that the rollback takes. Writing a chunk
   * costs slots only if another snapshot reads it from the origin, so only such chunks are compared.
   */
  private *plan(snapshot: Checkpoint): Task<{ steps: Uint8Array; copies: number }> {
    const { store } = this;
    const { exceptions, layout } = store.tables;
    const steps = new Uint8Array(layout.chunks);
    let copies = 0;
    yield* this.forEachPreserved(snapshot, function* (chunk, buffer, preserved) {
      const slot = exceptions.find(chunk, snapshot.era);
      const sectors = getChunkSectors(store, snapshot, chunk);
      if (!(yield* readPreserved(store, { chunk, slot, sectors }, preserved))) {
        steps[chunk] = STEP.UNREADABLE;
        return;
      }
      const runs = store.readers.listRuns(chunk);
      if (runs[0] === undefined) return;
      const hasData = yield* attempt(
        store.readChunk(chunk, Math.max(sectors, runs[0].sectors), buffer),
      );
      if (hasData.ok && buffer.equals(preserved, sectors * SECTOR_SIZE)) steps[chunk] = STEP.EQUAL;
      else if (!hasData.ok || hasData.value || store.tables.zeroMap.isLost(chunk))
        copies += runs.length;
    });
    return { steps, copies };
  }

  /** Marks the suspect chunks that the snapshot shares with the origin, and that cannot be read. */
  private *checkShared(snapshot: Checkpoint, suspects: readonly Range[], steps: Uint8Array): Task {
    const { store } = this;
    const [buffer] = this.buffers.list;
    assert(buffer !== undefined, 'a rollback has no buffer');
    const chunks = new Set<number>();
    for (const { sector, sectors } of suspects) {
      const end = Math.min(sector + sectors, snapshot.sectors) / store.chunkSectors;
      for (let chunk = Math.floor(sector / store.chunkSectors); chunk < end; chunk += 1)
        if (!isPreserved(store, snapshot, chunk)) chunks.add(chunk);
    }
    for (const chunk of chunks) {
      if (store.isClosing) throw new SnapshotError({ code: 'closed' });
      const sectors = getChunkSectors(store, snapshot, chunk);
      const result = yield* attempt(store.readChunk(chunk, sectors, buffer));
      if (!result.ok) steps[chunk] = STEP.UNREADABLE;
    }
  }

  /**
   * Visits the chunks from `first` to before `end` that the snapshot does not read from the origin.
   * The visits of a batch run concurrently, each with two buffers of its own.
   */
  private *forEachPreserved(
    snapshot: Checkpoint,
    visit: (chunk: number, buffer: IoBuffer, other: IoBuffer) => Task,
    first = 0,
    end = Infinity,
  ): Task {
    const { store } = this;
    const buffers = this.buffers.list;
    const others = this.otherBuffers.list;
    const chunks = Math.min(end, Math.ceil(snapshot.sectors / store.chunkSectors));
    for (let chunk = first; chunk < chunks;) {
      if (store.isClosing) throw new SnapshotError({ code: 'closed' });
      const batch: Task[] = [];
      for (; chunk < chunks; chunk += 1) {
        const buffer = buffers[batch.length];
        const other = others[batch.length];
        if (buffer === undefined || other === undefined) break;
        if (isPreserved(store, snapshot, chunk)) batch.push(visit(chunk, buffer, other));
      }
      yield* runAll(store.options.lower.loop, batch);
    }
  }

  /**
   * Returns true if the first `sectors` of the chunk are known to equal those of `slot`, or to be
   * zeros if `slot` is NO_SLOT.
   */
  private *equalsOrigin(
    chunk: number,
    slot: number,
    sectors: number,
    [buffer, other]: readonly [IoBuffer, IoBuffer],
  ): Task<boolean> {
    const { store } = this;
    if (!(yield* attempt(store.readChunk(chunk, sectors, buffer))).ok) return false;
    const isRead = yield* readPreserved(store, { chunk, slot, sectors }, other);
    return isRead && buffer.equals(other, sectors * SECTOR_SIZE);
  }

  private *recordIntent({ id }: Checkpoint): Task {
    const { store } = this;
    yield* store.lock.run(
      store.commit({ intent: { kind: 'rollback', snapshotId: id, progress: [] } }),
    );
  }

  private *restoreChunk(
    snapshot: Checkpoint,
    chunk: number,
    buffer: IoBuffer,
    isSkipped: boolean,
  ): Task {
    if (isSkipped) return;
    const { io, tables, chunkSectors, zeroFlags } = this.store;
    const sector = chunk * chunkSectors;
    const sectors = getChunkSectors(this.store, snapshot, chunk);
    const slot = tables.exceptions.find(chunk, snapshot.era);
    if (slot === NO_SLOT) {
      yield* this.origin.zero(sector, sector + sectors, zeroFlags);
      return;
    }
    yield* io.read(tables.getSlotSector(slot), sectors, buffer);
    yield* this.origin.write([{ sector, sectors }], [buffer], REQ_FLAG.NONE);
  }

  /** Step 4. */
  private *freeDuplicates(snapshot: Checkpoint, steps: Uint8Array): Task {
    const { store } = this;
    // After a crash, a chunk that a snapshot reads from the origin is taken to have its stored era.
    yield* store.saveEraMap(false);
    const chunks = Math.ceil(snapshot.sectors / store.chunkSectors);
    for (let first = 0; first < chunks; first += CHUNKS_PER_RELEASE) {
      const found: Duplicates = { slots: [], zeroChunks: [] };
      yield* this.forEachPreserved(
        snapshot,
        (chunk, ...buffers) => this.findDuplicates(snapshot, chunk, buffers, found, steps),
        first,
        first + CHUNKS_PER_RELEASE,
      );
      yield* store.lock.run(this.release(found));
    }
  }

  /**
   * Adds to `found` what is preserved of a restored chunk and equals the origin. Besides the restored
   * copy, that can be a copy of the same content for another run of snapshots, which has the same
   * write era.
   */
  private *findDuplicates(
    snapshot: Checkpoint,
    chunk: number,
    buffers: readonly [IoBuffer, IoBuffer],
    found: Duplicates,
    steps: Uint8Array,
  ): Task {
    if (steps[chunk] === STEP.UNREADABLE) return;
    const { store } = this;
    const { exceptions } = store.tables;
    const restored = exceptions.find(chunk, snapshot.era);
    const zeroReader = store.readers.findZeroReader(chunk);
    const candidates = restored === NO_SLOT ? [NO_SLOT] : listTwins(exceptions, restored);
    for (const slot of candidates) {
      const reader =
        slot === NO_SLOT ? zeroReader : store.readers.findSnapshot(exceptions.get(slot).lastEra);
      // Without its exception, a snapshot would read the zeros of a later snapshot.
      if (reader === undefined || reader.era < (zeroReader?.era ?? 0)) continue;
      // A later snapshot can have more of the chunk than was restored, if the origin has grown.
      const sectors = getChunkSectors(store, reader, chunk);
      const isRestored = slot === restored && sectors <= getChunkSectors(store, snapshot, chunk);
      if (!isRestored && !(yield* this.equalsOrigin(chunk, slot, sectors, buffers))) continue;
      if (slot === NO_SLOT) found.zeroChunks.push(chunk);
      else found.slots.push(slot);
    }
  }

  /** Makes the snapshots read the origin instead of the duplicates. Needs the store's lock. */
  private *release({ slots, zeroChunks }: Duplicates): Task {
    const { store } = this;
    for (const chunk of zeroChunks) store.lowerZeroEra(chunk, 0);
    for (const slot of slots) {
      const { chunk, firstEra } = store.tables.exceptions.get(slot);
      store.lowerZeroEra(chunk, firstEra - 1);
    }
    // The zero eras come first, because a snapshot that loses its exception must not read zeros.
    yield* store.repair();
    for (const slot of slots) store.freeException(slot);
    yield* store.repair();
  }
}

/** Returns true if the snapshot reads the chunk from a slot or from the zero map. */
function isPreserved({ tables }: Store, { era }: Checkpoint, chunk: number): boolean {
  return tables.exceptions.find(chunk, era) !== NO_SLOT || tables.zeroMap.getEra(chunk) >= era;
}

/**
 * Reads the first `sectors` of a chunk from `slot`, or from the zero map if `slot` is NO_SLOT. Returns
 * false if the content is lost, corrupt or unreadable.
 */
function* readPreserved(
  { io, tables }: Store,
  { chunk, slot, sectors }: { chunk: number; slot: number; sectors: number },
  buffer: IoBuffer,
): Task<boolean> {
  if (slot === NO_SLOT) {
    buffer.bytes.fill(0);
    return !tables.zeroMap.isLost(chunk);
  }
  if (tables.exceptions.kinds[slot] !== SLOT.DATA) return false;
  return (yield* attempt(io.read(tables.getSlotSector(slot), sectors, buffer))).ok;
}

function listUnreadable(store: Store, snapshot: Checkpoint, steps: Uint8Array): UnreadableRanges {
  const ranges: Range[] = [];
  let totalBytes = 0;
  let chunk = steps.indexOf(STEP.UNREADABLE);
  for (; chunk >= 0; chunk = steps.indexOf(STEP.UNREADABLE, chunk + 1)) {
    const sectors = getChunkSectors(store, snapshot, chunk);
    if (ranges.length <= MAX_LISTED_RANGES)
      appendRange(ranges, chunk * store.chunkSectors, sectors);
    totalBytes += sectors * SECTOR_SIZE;
  }
  const listed = ranges.slice(0, MAX_LISTED_RANGES).map(({ sector, sectors }) => ({
    offsetBytes: sector * SECTOR_SIZE,
    lengthBytes: sectors * SECTOR_SIZE,
  }));
  return { ranges: listed, totalBytes };
}

/** Returns the slots with data whose chunk and write era are those of `slot`, including `slot`. */
function listTwins(exceptions: Exceptions, slot: number): number[] {
  const { chunk, writeEra } = exceptions.get(slot);
  const twins: number[] = [];
  for (let at = exceptions.findOlder(chunk); at !== NO_SLOT; at = exceptions.findOlder(chunk, at)) {
    if (exceptions.kinds[at] === SLOT.DATA && exceptions.writeEras[at] === writeEra) twins.push(at);
  }
  return twins;
}

/** Returns the number of sectors of the chunk that lie within the snapshot. */
function getChunkSectors({ chunkSectors }: Store, snapshot: Checkpoint, chunk: number): number {
  return Math.min(chunkSectors, snapshot.sectors - chunk * chunkSectors);
}

/** Fails with `no-space` unless the free slots can hold `neededBytes`. */
export function checkFreeSpace(store: Store, neededBytes: number): void {
  const freeBytes = store.tables.exceptions.freeSlots * store.chunkSectors * SECTOR_SIZE;
  if (neededBytes > freeBytes)
    throw new SnapshotError({ code: 'no-space', neededBytes, freeBytes });
}
