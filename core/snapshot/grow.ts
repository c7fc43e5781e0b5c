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
 */

import { REQ_FLAG } from '../block/op.ts';
import { SLOT } from './exceptions.ts';
import { DURABLE, ZERO_STEP_SECTORS, type IoBuffer } from './io.ts';
import {
  checkGeometry,
  computeLayout,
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

export interface GrowRequest {
  /** The new size of the origin, or its current size if only the store grows. */
  readonly originSectors: number;
  /** Allocates the added slots on the lower device. */
  readonly preallocate?: boolean;
  /** Durably records `originSectors` as the boundary, and then calls `done` with 0 or an errno. */
  commitBoundary(done: (errno: number) => void): void;
}

/** How the slots of one layout map to those of its successor. */
interface SlotMove {
  /** The number of old slots, from slot 0 on, that lie in the origin's way. */
  readonly count: number;
  /** The new slot for old slot 0. It and the following ones lie beyond the whole old store. */
  readonly target: number;
}

function planMove(old: Layout, next: Layout): SlotMove {
  const { chunkSectors } = old;
  return {
    count: Math.min(old.slots, (next.slotsSector - old.slotsSector) / chunkSectors),
    target: Math.max(0, Math.ceil((old.endSector - next.slotsSector) / chunkSectors)),
  };
}

/**
 * Returns the geometry for an origin of `originSectors`, with the smallest possible end that is not
 * below `endSector`. That is the current geometry if it is sufficient.
 *
 * @throws SnapshotError if the origin cannot have that size.
 */
export function planGeometry(store: Store, originSectors: number, endSector: number): Geometry {
  const old = store.tables.layout;
  const current = store.header.originSectors;
  // The new headers must not overwrite the old ones before the boundary is committed.
  const minSectors = getHeaderSector(current, 2);
  if (originSectors !== current && originSectors < minSectors) {
    throw new SnapshotError({ code: 'growth-too-small', minSectors });
  }
  if (originSectors <= old.maxOriginSectors && endSector <= old.endSector) return old;
  const maxOriginSectors = Math.max(originSectors, old.maxOriginSectors);
  const wanted = { chunkSectors: old.chunkSectors, maxOriginSectors, endSector };
  const { count, target } = planMove(old, computeLayout(wanted));
  const geometry = { ...wanted, endSector: findEndSector(wanted, target + count) };
  throwIfFailed(checkGeometry(geometry));
  return geometry;
}

/** One growth of a store. */
export class Growth {
  private readonly store: Store;
  private readonly path: WritePath;
  private readonly buffers: readonly IoBuffer[];

  constructor(store: Store, path: WritePath, buffers: readonly IoBuffer[]) {
    this.store = store;
    this.path = path;
    this.buffers = buffers;
  }

  /** Performs the phases that have not been completed yet. */
  *run(request: GrowRequest): Task {
    const { store } = this;
    const lowerSectors = store.options.lower.sectors;
    const geometry = planGeometry(store, request.originSectors, lowerSectors);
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
    yield* this.zero(getHeaderSector(former, 2), request.originSectors, REQ_FLAG.FUA);
    yield* store.lock.run(this.moveBoundary(request));
  }

  /** Zeroes the sectors [start, end), which can take hours on a disk, unless the layer is closed. */
  private *zero(start: number, end: number, flags: number): Task {
    for (let sector = start; sector < end; sector += ZERO_STEP_SECTORS) {
      if (this.store.isClosing) throw new SnapshotError({ code: 'closed' });
      yield* this.store.io.zero(sector, Math.min(end, sector + ZERO_STEP_SECTORS), flags);
    }
  }

  /** Phase 1. A second pass under the lock copies the slots that changed during the first. */
  private *moveStore(layout: Layout, preallocate: boolean): Task {
    const { store } = this;
    const move = planMove(store.tables.layout, layout);
    const owner = store.options.randomU32();
    const next = new Tables(layout, owner, store.io);
    if (preallocate) {
      yield* this.zero(next.getSlotSector(move.target), layout.tablesSector, REQ_FLAG.NOUNMAP);
    }
    yield* this.copySlots(next, move);
    yield* store.lock.run(this.switchTables(next, owner, move));
  }

  /** Copies each slot in the way whose exception differs from the one that `next` already has. */
  private *copySlots(next: Tables, { count, target }: SlotMove): Task {
    const { store } = this;
    const old = store.tables.exceptions;
    const { exceptions } = next;
    for (let slot = 0; slot < count;) {
      if (store.isClosing) throw new SnapshotError({ code: 'closed' });
      const batch: Task[] = [];
      for (let buffer = this.buffers[0]; buffer !== undefined && slot < count; slot += 1) {
        const to = target + slot;
        const isCopied =
          exceptions.copyEras[to] === old.copyEras[slot] &&
          exceptions.chunks[to] === old.chunks[slot];
        if (isCopied) continue;
        this.copyException(next, slot, to);
        if (old.kinds[slot] !== SLOT.DATA) continue;
        batch.push(this.copySlot(next, slot, to, buffer));
        buffer = this.buffers[batch.length];
      }
      yield* runAll(store.options.lower.loop, batch);
    }
  }

  private copyException({ exceptions }: Tables, from: number, to: number): void {
    const { kinds, chunks, copyEras, writeEras } = this.store.tables.exceptions;
    exceptions.set(
      to,
      kinds[from] ?? 0,
      chunks[from] ?? 0,
      copyEras[from] ?? 0,
      writeEras[from] ?? 0,
    );
  }

  private *copySlot(next: Tables, from: number, to: number, buffer: IoBuffer): Task {
    const { io, tables, chunkSectors: sectors } = this.store;
    yield* io.read(tables.getSlotSector(from), sectors, buffer);
    yield* io.write([{ sector: next.getSlotSector(to), sectors }], [buffer], DURABLE);
  }

  private *switchTables(next: Tables, owner: number, move: SlotMove): Task {
    const { store, path } = this;
    const old = store.tables;
    yield* this.copySlots(next, move);
    for (let slot = move.count; slot < old.layout.slots; slot += 1) {
      this.copyException(next, slot, slot - move.count);
    }
    path.isFrozen = true;
    try {
      next.eraMap.eras.set(old.eraMap.eras);
      next.eraMap.lastWriteEra = old.eraMap.lastWriteEra;
      const { tableBlocks, maxOriginSectors, endSector } = next.layout;
      yield* next.write(new Array<number>(tableBlocks).keys(), store.buffer);
      store.header = yield* store.writeHeader({ owner, maxOriginSectors, endSector });
      store.tables = next;
      store.indexExceptions();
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
