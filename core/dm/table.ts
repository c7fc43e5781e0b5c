/* The live device-mapper table, which finds the target that serves a sector of a mapped device. */

import { assert } from '../base/assert.ts';
import { stackLimits, type QueueLimits } from '../block/limits.ts';
import type { Target } from './target.ts';

/**
 * A target, and the sectors [startSector, endSector) of the mapped device that the target serves.
 */
export interface TableEntry {
  readonly startSector: number;
  readonly endSector: number;
  readonly target: Target;
}

/**
 * A sorted list of targets that covers the device from sector 0, without gaps or overlaps.
 * `buildTable` (build.ts) creates a table, and `formatTable` (parse.ts) prints one.
 */
export class Table {
  readonly entries: readonly TableEntry[];
  /** The size of the device, which is the end of the last target. */
  readonly sectors: number;
  readonly limits: QueueLimits;
  /**
   * The result of the previous lookup, cached because consecutive bios usually go to the same
   * target.
   */
  private lastFound: TableEntry;

  constructor(entries: readonly TableEntry[]) {
    const first = entries[0];
    assert(first !== undefined, 'a table without targets');
    let endSector = 0;
    for (const entry of entries) {
      assert(entry.startSector === endSector, 'a table with a gap or an overlap');
      assert(entry.endSector > entry.startSector, 'a target without sectors');
      endSector = entry.endSector;
    }
    this.entries = entries;
    this.sectors = endSector;
    this.limits = stackLimits(entries.map(({ target }) => target.limits));
    this.lastFound = first;
  }

  /**
   * Returns the entry that contains `sector`, using binary search. The sector must be within the
   * table.
   */
  find(sector: number): TableEntry {
    const last = this.lastFound;
    if (sector >= last.startSector && sector < last.endSector) return last;
    assert(sector >= 0 && sector < this.sectors, 'a sector outside the table');
    let low = 0;
    let high = this.entries.length - 1;
    while (low < high) {
      const middle = (low + high) >>> 1;
      if (sector < this.entries[middle]!.endSector) high = middle;
      else low = middle + 1;
    }
    const found = this.entries[low]!;
    this.lastFound = found;
    return found;
  }
}
