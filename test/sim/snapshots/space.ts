/*
 * The checker `space`: a slot is used only while some snapshot needs data that differs from the
 * origin. It looks at where the snapshots read each chunk, and compares that with the model.
 */

import type { Checkpoint } from '../../../core/base/snapshots.ts';
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import { Extent } from '../../../core/block/extent.ts';
import { isSnapshot } from '../../../core/snapshot/checkpoints.ts';
import type { SnapshotLayer } from '../../../core/snapshot/layer.ts';
import type { Store } from '../../../core/snapshot/store.ts';
import { SimFailure } from '../harness/failure.ts';
import type { SnapshotModel } from './model.ts';
import { SPOT_SECTORS } from './workload.ts';

/** Checks the slots of an open layer. `spots` are the only ranges that have ever been written. */
export class SpaceChecker {
  private readonly layer: SnapshotLayer;
  private readonly model: SnapshotModel;
  private readonly chunkSectors: number;
  /** The first sector of each chunk that may hold data. */
  private readonly starts = new Set<number>();

  constructor(layer: SnapshotLayer, model: SnapshotModel, spots: readonly number[]) {
    const chunkSectors = layer.getStatus().chunkBytes / SECTOR_SIZE;
    this.layer = layer;
    this.model = model;
    this.chunkSectors = chunkSectors;
    for (const spot of spots) {
      for (let at = spot - (spot % chunkSectors); at < spot + SPOT_SECTORS; at += chunkSectors) {
        this.starts.add(at);
      }
    }
  }

  /** Checks that every used slot has a reader, and that no slot holds zeros. */
  checkSlots(): void {
    const { layer, chunkSectors } = this;
    const places = new Set<number>();
    for (const snapshot of layer.checkpoints.filter(isSnapshot)) {
      for (const [start, place] of this.listSlots(snapshot)) {
        places.add(place);
        if (this.model.hasLostChunks) continue;
        if (start + chunkSectors > snapshot.sectors || !this.isZero(snapshot, start)) continue;
        throw new SimFailure('space', `the zeros at ${start} of ${snapshot.name} take a slot`);
      }
    }
    const { usedBytes, chunkBytes } = layer.getStatus();
    const unread = usedBytes / chunkBytes - places.size;
    // The slot of an unreadable chunk has no place.
    if (unread === 0 || (unread > 0 && this.model.hasStoreFaults)) return;
    throw new SimFailure('space', `${unread} slots are used, but no snapshot reads them`);
  }

  /** Checks that a full store, which has just dropped a snapshot, has no copy left that was made ahead. */
  checkNoneUnused(): void {
    const { tables, unusedCopies } = Reflect.get(this.layer, 'store') as Store;
    const { chunks, lastEras } = tables.exceptions;
    if (chunks.some((chunk, slot) => lastEras[slot] !== 0 && unusedCopies.has(chunk)))
      throw new SimFailure('space', 'a snapshot was dropped while a copy was unused');
  }

  /** Checks that a snapshot which has just been restored uses only the slots that README.md allows. */
  checkRestored(snapshot: Checkpoint): void {
    if (this.model.hasStoreFaults) return;
    const later = this.layer.checkpoints.filter((it) => isSnapshot(it) && it.era > snapshot.era);
    for (const [start] of this.listSlots(snapshot)) {
      const isPartial = start + this.chunkSectors > snapshot.sectors && later.length > 0;
      if (isPartial || later.some((other) => this.locate(other, start) < 0)) continue;
      throw new SimFailure('space', `${snapshot.name} keeps a slot for ${start} after a rollback`);
    }
  }

  /** Checks that a rollback which was refused for lack of space had something to write. */
  checkRefused({ id, name, sectors }: Checkpoint): void {
    const { origin, hasStoreFaults } = this.model;
    const content = this.model.getContent(id);
    const mayDiffer = (sector: number): boolean =>
      sector < sectors && new Set([...origin.get(sector), ...content.get(sector)]).size > 1;
    if (hasStoreFaults || [...origin.tags.keys(), ...content.tags.keys()].some(mayDiffer)) return;
    throw new SimFailure('space', `the rollback to ${name} is refused although nothing differs`);
  }

  /** Returns the first sector of each chunk that the snapshot reads from a slot, and of that slot. */
  private listSlots(snapshot: Checkpoint): (readonly [number, number])[] {
    return [...this.starts]
      .filter((start) => start < snapshot.sectors)
      .map((start) => [start, this.locate(snapshot, start)] as const)
      .filter(([start, place]) => place > start);
  }

  private locate({ id }: Checkpoint, sector: number): number {
    return this.layer.openView(id)?.locateRun(sector, 1, new Extent()) ?? sector;
  }

  private isZero({ id }: Checkpoint, start: number): boolean {
    const content = this.model.getContent(id);
    const sectors = Array.from({ length: this.chunkSectors }, (_, i) => start + i);
    return sectors.every((sector) => content.get(sector).every((tag) => tag === 0));
  }
}
