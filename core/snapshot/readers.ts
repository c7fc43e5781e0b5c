/*
 * Finds the snapshots that still read a chunk from the origin, and for which the chunk must
 * therefore be preserved before it is written.
 *
 * Normally these are the newest snapshots. After a rollback they can be any: the snapshot that was
 * restored reads the origin again, while the later ones have exceptions.
 */

import type { Checkpoint } from '../base/snapshots.ts';
import { findLastAtMost, NO_SLOT, type EraRange } from './exceptions.ts';
import type { Tables } from './tables.ts';

/** Consecutive snapshots that read a chunk from the origin, and can share one exception. */
export interface ReaderRun extends EraRange {
  /** The number of sectors of the chunk that lie within the largest of these snapshots. */
  readonly sectors: number;
}

/** Relates the snapshots to one set of tables. */
export class Readers {
  /** The snapshots, including a pending one. Oldest first. */
  private snapshots: readonly Checkpoint[] = [];
  private eras: readonly number[] = [];
  private readonly tables: Tables;
  /**
   * One bit per chunk, which is set once no snapshot is known to read the origin there. The test
   * before a repeated write thus does not depend on the number of snapshots.
   */
  private readonly preserved: Uint8Array;

  constructor(tables: Tables) {
    this.tables = tables;
    this.preserved = new Uint8Array(Math.ceil(tables.layout.chunks / 8));
  }

  setSnapshots(snapshots: readonly Checkpoint[]): void {
    const eras = snapshots.map(({ era }) => era);
    if ((eras.at(-1) ?? 0) > (this.eras.at(-1) ?? 0)) this.preserved.fill(0);
    this.snapshots = snapshots;
    this.eras = eras;
  }

  /** Records that snapshots may read the chunk from the origin again. */
  invalidate(chunk: number): void {
    const { preserved } = this;
    preserved[chunk >>> 3] = (preserved[chunk >>> 3] ?? 0) & ~(1 << (chunk & 7));
  }

  /** Returns true if any snapshot reads the chunk from the origin. Allocates nothing. */
  needsCopy(chunk: number): boolean {
    const { eras, preserved } = this;
    const bits = preserved[chunk >>> 3] ?? 0;
    if (eras.length === 0 || (bits & (1 << (chunk & 7))) !== 0) return false;
    if (this.findNewestReader(chunk, eras.length - 1) >= 0) return true;
    preserved[chunk >>> 3] = bits | (1 << (chunk & 7));
    return false;
  }

  /** Returns the snapshots that read the chunk from the origin, as runs from new to old. */
  listRuns(chunk: number): ReaderRun[] {
    const { eras, tables } = this;
    const runs: ReaderRun[] = [];
    let last = this.findNewestReader(chunk, eras.length - 1);
    while (last >= 0) {
      let first = last;
      while (first > 0 && this.findNewestReader(chunk, first - 1) === first - 1) first -= 1;
      const sectors = Math.min(tables.layout.chunkSectors, this.getSectorsFrom(chunk, last));
      runs.push({ firstEra: eras[first] ?? 0, lastEra: eras[last] ?? 0, sectors });
      last = this.findNewestReader(chunk, first - 1);
    }
    return runs;
  }

  /** Returns the newest snapshot whose era is at most `era`. */
  findSnapshot(era: number): Checkpoint | undefined {
    return this.snapshots[findLastAtMost(this.eras, era)];
  }

  /** Returns the newest snapshot that reads the chunk through the zero map. */
  findZeroReader(chunk: number): Checkpoint | undefined {
    return this.findWithoutException(chunk, this.tables.zeroMap.getEra(chunk));
  }

  /** Returns the newest snapshot up to `era` that includes the chunk and has no exception for it. */
  findWithoutException(chunk: number, era: number): Checkpoint | undefined {
    const { exceptions } = this.tables;
    for (let index = findLastAtMost(this.eras, era); this.getSectorsFrom(chunk, index) > 0;) {
      const slot = exceptions.find(chunk, this.eras[index] ?? 0);
      if (slot === NO_SLOT) return this.snapshots[index];
      index = findLastAtMost(this.eras, (exceptions.firstEras[slot] ?? 0) - 1);
    }
    return undefined;
  }

  /** Returns the index of the newest snapshot up to `limit` that reads the origin, or -1. */
  private findNewestReader(chunk: number, limit: number): number {
    const { eras } = this;
    const { exceptions, zeroMap } = this.tables;
    const zeroEra = zeroMap.getEra(chunk);
    let slot = exceptions.findOlder(chunk);
    for (let index = limit; index >= 0;) {
      const era = eras[index] ?? 0;
      if (era <= zeroEra || this.getSectorsFrom(chunk, index) <= 0) break;
      while (slot !== NO_SLOT && (exceptions.firstEras[slot] ?? 0) > era) {
        slot = exceptions.findOlder(chunk, slot);
      }
      if (slot === NO_SLOT || (exceptions.lastEras[slot] ?? 0) < era) return index;
      index = findLastAtMost(eras, (exceptions.firstEras[slot] ?? 0) - 1);
    }
    return -1;
  }

  /** Returns how far snapshot `index` extends beyond the start of the chunk. */
  private getSectorsFrom(chunk: number, index: number): number {
    return (this.snapshots[index]?.sectors ?? 0) - chunk * this.tables.layout.chunkSectors;
  }
}
