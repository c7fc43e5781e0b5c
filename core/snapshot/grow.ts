/*
 * Enlarges the store or the origin after the lower device has grown. Each of the two phases builds
 * its result in space that is not in use and then switches to it with one commit, so a crash leaves
 * either the old or the new state.
 *
 *   before    | origin | H | a b c d e | tables |
 *   phase 1   | origin | H |       | c d e a b . . . | tables |
 *   phase 2   | origin         | H | c d e a b . . . | tables |
 *
 * Phase 1 copies the slots that are in the origin's way (a and b) to the added space, writes new
 * tables at the new end, and commits the header (H). Phase 2 zeroes the vacated range, writes the
 * header at the new boundary, and has the caller commit that boundary. Clients keep running, except
 * while the new tables are written.
 *
 * A store without snapshots has no slots to keep, so phase 1 can also give it another chunk size, or
 * a lower end.
 */

import { ERRNO } from '../base/errno.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import { REQ_FLAG } from '../block/op.ts';
import { SLOT } from './exceptions.ts';
import { DURABLE, hasErrno, type ChunkBuffers, type IoBuffer } from './io.ts';
import {
  checkChunkSize,
  checkGeometry,
  chooseChunkBytes,
  computeLayout,
  DEFAULT_MAX_CHUNKS,
  findEndSector,
  getHeaderSector,
  type Geometry,
  type Layout,
} from './layout.ts';
import type { Store } from './store.ts';
import { Tables } from './tables.ts';
import type { Task } from '../block/task.ts';
import { attempt, runAll, SnapshotError, throwIfFailed } from './task.ts';
import type { WritePath } from './write-path.ts';

/** What a growth is to achieve, apart from the size of the store. */
export interface GrowTarget {
  /** The new size of the origin, or its current size if only the store grows. */
  readonly originSectors: number;
  /** A new chunk size, which requires a store without snapshots. */
  readonly chunkBytes?: number | undefined;
}

export interface GrowRequest extends GrowTarget {
  /** Allocates the added slots on the lower device. */
  readonly preallocate?: boolean;
  /** Durably records `originSectors` as the boundary, and then calls `done` with 0 or an errno. */
  commitBoundary(done: (errno: number) => void): void;
}

export interface ShrinkRequest {
  readonly endSector: number;
  /** Punches a hole in the space that is given up. On a disk, that could take hours. */
  readonly deallocate: boolean;
}

/** How the slots of one layout map to those of its successor. */
interface SlotMove {
  /** The number of old slots, from slot 0 on, that lie in the origin's way. */
  readonly count: number;
  /** The new slot for old slot 0. It and the following ones lie beyond the whole old store. */
  readonly target: number;
}

function planMove(old: Layout, next: Layout): SlotMove {
  const { chunkSectors } = next;
  const inTheWay = Math.min(old.slots, (next.slotsSector - old.slotsSector) / chunkSectors);
  return {
    count: chunkSectors === old.chunkSectors ? inTheWay : 0,
    target: Math.max(0, Math.ceil((old.endSector - next.slotsSector) / chunkSectors)),
  };
}

/**
 * Returns the chunk size in sectors for a growth. A store without snapshots gets larger chunks if the
 * origin outgrows the number of chunks that a new store would have.
 */
function chooseChunkSectors(store: Store, { originSectors, chunkBytes }: GrowTarget): number {
  const { chunkSectors, header, slotCounts } = store;
  if (chunkBytes !== undefined && chunkBytes !== chunkSectors * SECTOR_SIZE) {
    if (slotCounts.size > 0)
      throw new SnapshotError({ code: 'chunk-size-fixed', chunkBytes: chunkSectors * SECTOR_SIZE });
    return chunkBytes / SECTOR_SIZE;
  }
  const isOutgrown =
    originSectors > header.maxOriginSectors && originSectors / chunkSectors > DEFAULT_MAX_CHUNKS;
  if (chunkBytes !== undefined || slotCounts.size > 0 || !isOutgrown) return chunkSectors;
  return chooseChunkBytes(originSectors, 0) / SECTOR_SIZE;
}

/**
 * Returns the geometry for `goal`, with the smallest possible end that is not
 * below `endSector`. That is the current geometry if it is sufficient.
 *
 * @throws SnapshotError if the origin cannot have that size.
 */
export function planGeometry(store: Store, goal: GrowTarget, endSector: number): Geometry {
  const { originSectors } = goal;
  const old = store.tables.layout;
  const current = store.header.originSectors;
  // The new headers must not overwrite the old ones before the boundary is committed.
  const minSectors = getHeaderSector(current, 2);
  if (originSectors !== current && originSectors < minSectors) {
    throw new SnapshotError({ code: 'growth-too-small', minSectors });
  }
  const chunkSectors = chooseChunkSectors(store, goal);
  const isSameChunkSize = chunkSectors === old.chunkSectors;
  if (isSameChunkSize && originSectors <= old.maxOriginSectors && endSector <= old.endSector) {
    return old;
  }
  throwIfFailed(checkChunkSize(chunkSectors * SECTOR_SIZE));
  const maxOriginSectors = Math.max(originSectors, old.maxOriginSectors);
  const wanted = { chunkSectors, maxOriginSectors, endSector };
  const { count, target } = planMove(old, computeLayout(wanted));
  const slots = Math.max(target + count, Math.ceil((old.slots * old.chunkSectors) / chunkSectors));
  const geometry = { ...wanted, endSector: findEndSector(wanted, slots) };
  throwIfFailed(checkGeometry(geometry));
  return geometry;
}

/**
 * Returns the layouts that a store without snapshots goes through in order to end at `endSector`. New tables
 * must not overwrite the current ones, so a short move takes a detour through a lower end.
 * @throws SnapshotError if the store would be too small
 */
export function planShrink({ tables: { layout: old } }: Store, endSector: number): Layout[] {
  if (endSector === old.endSector) return [];
  const last = computeLayout({ ...old, endSector });
  const overlaps = endSector > old.tablesSector && last.tablesSector < old.endSector;
  const detour = computeLayout({
    ...old,
    endSector: Math.min(old.tablesSector, last.tablesSector),
  });
  const layouts = overlaps ? [detour, last] : [last];
  for (const layout of layouts) throwIfFailed(checkGeometry(layout));
  return layouts;
}

/** Gives each chunk of `next` the highest era of the old chunks that overlap it. */
function convertEras(old: Tables, next: Tables): void {
  const ratio = old.layout.chunkSectors / next.layout.chunkSectors;
  const { eras } = next.eraMap;
  old.eraMap.eras.forEach((era, chunk) => {
    const first = Math.floor(chunk * ratio);
    if (era > (eras[first] ?? era)) eras.fill(era, first, first + Math.ceil(ratio));
  });
}

/** One change of the size of a store. */
export class Growth {
  private readonly store: Store;
  private readonly path: WritePath;
  private readonly buffers: ChunkBuffers;

  constructor(store: Store, path: WritePath, buffers: ChunkBuffers) {
    this.store = store;
    this.path = path;
    this.buffers = buffers;
  }

  /** Performs the phases that have not been completed yet. */
  *run(request: GrowRequest): Task {
    const { store } = this;
    const lowerSectors = store.options.lower.sectors;
    const geometry = planGeometry(store, request, lowerSectors);
    if (geometry.endSector > lowerSectors) {
      throw new SnapshotError({ code: 'store-too-small', minSectors: geometry.endSector });
    }
    // The space that the phases overwrite is only free if the disk has the same header as memory.
    yield* store.lock.run(store.repairHeader());
    if (geometry !== store.tables.layout) {
      yield* this.moveStore(computeLayout(geometry), request.preallocate === true);
    }
    const former = store.header.originSectors;
    if (request.originSectors === former) return;
    yield* store.zeroRange(getHeaderSector(former, 2), request.originSectors, store.zeroFlags);
    yield* store.lock.run(this.moveBoundary(request));
  }

  /** Makes a store without snapshots end at `endSector`. */
  *shrink({ endSector, deallocate }: ShrinkRequest): Task {
    const { store } = this;
    const layouts = planShrink(store, endSector);
    if (layouts.length > 0 && store.slotCounts.size > 0)
      throw new SnapshotError({ code: 'has-snapshots' });
    yield* store.lock.run(store.repairHeader());
    for (const layout of layouts) yield* this.moveStore(layout, false);
    if (deallocate) yield* store.zeroRange(endSector, store.options.lower.sectors, REQ_FLAG.NONE);
  }

  /** Phase 1. A second pass under the lock copies the slots that changed during the first. */
  private *moveStore(layout: Layout, preallocate: boolean): Task {
    const { store } = this;
    const move = planMove(store.tables.layout, layout);
    const owner = store.options.randomU32();
    const next = new Tables(layout, owner, store.io);
    if (preallocate) {
      yield* store.zeroRange(
        next.getSlotSector(move.target),
        layout.tablesSector,
        REQ_FLAG.NOUNMAP,
      );
    }
    store.isMoving = true;
    try {
      yield* this.copySlots(next, move);
      yield* store.lock.run(this.switchTables(next, owner, move));
    } finally {
      store.isMoving = false;
    }
  }

  /** Copies each slot in the way whose exception differs from the one that `next` already has. */
  private *copySlots(next: Tables, { count, target }: SlotMove): Task {
    const { store } = this;
    const old = store.tables.exceptions;
    const { exceptions } = next;
    for (let slot = 0; slot < count;) {
      if (store.isClosing) throw new SnapshotError({ code: 'closed' });
      const batch: Task[] = [];
      for (let buffer = this.buffers.list[0]; buffer !== undefined && slot < count; slot += 1) {
        const to = target + slot;
        const isCopied =
          exceptions.firstEras[to] === old.firstEras[slot] &&
          exceptions.lastEras[to] === old.lastEras[slot] &&
          exceptions.chunks[to] === old.chunks[slot];
        if (isCopied) continue;
        exceptions.set(to, old.get(slot));
        if (old.kinds[slot] !== SLOT.DATA) continue;
        batch.push(this.copySlot(next, slot, to, buffer));
        buffer = this.buffers.list[batch.length];
      }
      yield* runAll(store.options.lower.loop, batch);
    }
  }

  /** Copies one slot. A corrupt slot becomes unreadable, so that it cannot prevent the growth. */
  private *copySlot(next: Tables, from: number, to: number, buffer: IoBuffer): Task {
    const { io, tables, chunkSectors: sectors } = this.store;
    const read = yield* attempt(io.read(tables.getSlotSector(from), sectors, buffer));
    if (hasErrno(read, ERRNO.BAD_CHECKSUM)) {
      next.exceptions.kinds[to] = SLOT.UNREADABLE;
      const sector = next.exceptions.get(to).chunk * sectors;
      this.store.options.onEvent({ kind: 'snapshot-chunk-unreadable', sector });
      return;
    }
    if (!read.ok) throw new SnapshotError(read.failure);
    yield* io.write([{ sector: next.getSlotSector(to), sectors }], [buffer], DURABLE);
  }

  private *switchTables(next: Tables, owner: number, move: SlotMove): Task {
    const { store, path } = this;
    const old = store.tables;
    yield* this.copySlots(next, move);
    const { tableBlocks, chunkSectors, maxOriginSectors, endSector } = next.layout;
    const isSameChunkSize = chunkSectors === old.layout.chunkSectors;
    const endSlot = Math.min(old.layout.slots, move.count + next.layout.slots);
    for (let slot = move.count; isSameChunkSize && slot < endSlot; slot += 1) {
      next.exceptions.set(slot - move.count, old.exceptions.get(slot));
    }
    path.isFrozen = true;
    try {
      if (isSameChunkSize) {
        next.eraMap.eras.set(old.eraMap.eras);
        next.zeroMap.adopt(old.zeroMap);
      } else {
        yield (resume) => {
          path.drain(resume);
        };
        convertEras(old, next);
      }
      next.eraMap.lastWriteEra = old.eraMap.lastWriteEra;
      yield* next.write(new Array<number>(tableBlocks).keys(), store.buffer);
      store.header = yield* store.writeHeader({ owner, chunkSectors, maxOriginSectors, endSector });
      store.tables = next;
      store.indexExceptions();
      if (!isSameChunkSize) path.onChunkSizeChanged();
    } finally {
      path.isFrozen = false;
      path.admitWaiting();
    }
    store.onChange?.();
  }

  /** Phase 2, after the zeroing. The old headers can only be zeroed after the commit. */
  private *moveBoundary(request: GrowRequest): Task {
    const { store } = this;
    yield* store.repairHeader();
    const formerOriginSectors = store.header.originSectors;
    const { originSectors } = request;
    const header = yield* store.writeHeader({ originSectors, formerOriginSectors });
    yield (resume) => {
      request.commitBoundary((errno) => {
        store.isBoundaryUncertain = errno !== 0;
        store.options.lower.loop.defer(resume);
      });
    };
    if (store.isBoundaryUncertain) throw new SnapshotError({ code: 'restart-required' });
    store.header = header;
    // The growth is committed. If the zeroing fails, the next write or the next start repeats it.
    if (!(yield* attempt(store.repairHeader())).ok) store.onChange?.();
  }
}
