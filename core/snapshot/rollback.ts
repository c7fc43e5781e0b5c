/*
 * Rolls the origin back to a snapshot.
 *
 * 1. Record the intent in the header.
 * 2. Write the old chunks back through the normal write path, so that later snapshots survive and
 *    the changed-block maps stay complete.
 * 3. Flush.
 * 4. Clear the intent.
 *
 * The snapshot is pinned and does not change meanwhile, so after a crash the steps simply run again.
 */

import type { Checkpoint } from '../base/snapshots.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import { REQ_FLAG } from '../block/op.ts';
import { NO_SLOT, SLOT } from './exceptions.ts';
import { DeviceIo, type IoBuffer } from './io.ts';
import { OriginDevice } from './origin.ts';
import type { Store } from './store.ts';
import type { Task } from '../block/task.ts';
import { runAll, SnapshotError } from './task.ts';
import type { WritePath } from './write-path.ts';

/** Performs the rollbacks of one store. The origin must be closed to all other writers. */
export class Rollback {
  private readonly store: Store;
  private readonly origin: DeviceIo;
  private readonly buffers: readonly IoBuffer[];

  constructor(store: Store, path: WritePath, buffers: readonly IoBuffer[]) {
    const device = new OriginDevice(store.options.lower.name, store, path);
    device.isOpen = true;
    this.store = store;
    this.origin = new DeviceIo(device, store.options.allocateBytes);
    this.buffers = buffers;
  }

  /** Performs the four steps. A failure after the first one leaves the intent in the header. */
  *run(snapshot: Checkpoint): Task {
    const { store } = this;
    this.checkFeasible(snapshot);
    yield* this.recordIntent(snapshot);
    const chunks = Math.ceil(snapshot.sectors / store.chunkSectors);
    for (let chunk = 0; chunk < chunks;) {
      if (store.isClosing) throw new SnapshotError({ code: 'closed' });
      const batch: Task[] = [];
      for (let buffer = this.buffers[0]; buffer !== undefined && chunk < chunks; chunk += 1) {
        const slot = store.tables.exceptions.find(chunk, snapshot.era);
        if (slot === NO_SLOT) continue;
        batch.push(this.restoreChunk(snapshot, chunk, slot, buffer));
        buffer = this.buffers[batch.length];
      }
      yield* runAll(store.options.lower.loop, batch);
    }
    yield* this.origin.flush();
    yield* store.lock.run(store.commit({ intent: null }));
  }

  /** Fails unless every chunk can be restored without dropping a snapshot. */
  private checkFeasible(snapshot: Checkpoint): void {
    const { store } = this;
    const { exceptions } = store.tables;
    let copies = 0;
    for (let chunk = 0; chunk * store.chunkSectors < snapshot.sectors; chunk += 1) {
      const slot = exceptions.find(chunk, snapshot.era);
      if (slot === NO_SLOT) continue;
      if (exceptions.kinds[slot] === SLOT.UNREADABLE) {
        throw new SnapshotError({ code: 'unreadable', checkpoint: snapshot.name });
      }
      if (store.needsCopy(chunk)) copies += 1;
    }
    checkFreeSpace(store, copies * store.chunkSectors * SECTOR_SIZE);
  }

  private *recordIntent({ id }: Checkpoint): Task {
    const { store } = this;
    yield* store.lock.run(
      store.commit({ intent: { kind: 'rollback', snapshotId: id, progress: [] } }),
    );
  }

  private *restoreChunk(snapshot: Checkpoint, chunk: number, slot: number, buffer: IoBuffer): Task {
    const { io, tables, chunkSectors } = this.store;
    const sector = chunk * chunkSectors;
    const sectors = Math.min(chunkSectors, snapshot.sectors - sector);
    if (tables.exceptions.kinds[slot] === SLOT.ZERO) {
      yield* this.origin.zero(sector, sector + sectors, REQ_FLAG.NONE);
      return;
    }
    yield* io.read(tables.getSlotSector(slot), sectors, buffer);
    yield* this.origin.write([{ sector, sectors }], [buffer], REQ_FLAG.NONE);
  }
}

/** Fails with `no-space` unless the free slots can hold `neededBytes`. */
export function checkFreeSpace(store: Store, neededBytes: number): void {
  const freeBytes = store.tables.exceptions.freeSlots * store.chunkSectors * SECTOR_SIZE;
  if (neededBytes > freeBytes)
    throw new SnapshotError({ code: 'no-space', neededBytes, freeBytes });
}
