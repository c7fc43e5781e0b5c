/*
 * Counts the writes in progress in each region of a RAID 1 mirror. A region is busy if its count is
 * above 0, and must not be marked as clean during that time. Ranges from `first` to `last` include
 * both ends.
 */

import { assert } from '../../base/assert.ts';
import type { RegionBitset } from '../bitset.ts';

/** The number of regions that a search for busy regions can skip at once. */
const REGIONS_PER_GROUP = 4096;

/** The number of writes in progress, by region. */
export class PendingWrites {
  private readonly counts: Int32Array;
  /**
   * The number of busy regions in each group. This speeds up searches, because a mirror can have a
   * million regions and typically only a few are busy.
   */
  private readonly busyPerGroup: Int32Array;
  private busyRegions = 0;
  private readonly pinned = new Set<number>();

  constructor(regions: number) {
    this.counts = new Int32Array(regions);
    this.busyPerGroup = new Int32Array(Math.ceil(regions / REGIONS_PER_GROUP));
  }

  get regionCount(): number {
    return this.busyRegions;
  }

  addRegionsTo(regions: RegionBitset): void {
    for (let region = this.next(0); region >= 0; region = this.next(region + 1)) {
      regions.setRange(region, region);
    }
  }

  /** Returns the first busy region from `from` to `last`, or -1 if there is none. */
  next(from: number, last: number = this.counts.length - 1): number {
    if (this.busyRegions === 0) return -1;
    for (let region = from; region <= last;) {
      const group = (region - (region % REGIONS_PER_GROUP)) / REGIONS_PER_GROUP;
      if (this.busyPerGroup[group] === 0) region = (group + 1) * REGIONS_PER_GROUP;
      else if (this.counts[region]! > 0) return region;
      else region += 1;
    }
    return -1;
  }

  /** Returns true if the region is busy or pinned, and must therefore stay dirty. */
  hasWrites(region: number): boolean {
    return this.counts[region]! > 0 || this.pinned.has(region);
  }

  /**
   * Keeps a region dirty until `unpin`, without making it busy. The caller must hold an exclusive
   * range lock on the region.
   */
  pin(region: number): void {
    this.pinned.add(region);
  }

  unpin(region: number): void {
    this.pinned.delete(region);
  }

  increment(first: number, last: number): void {
    for (let region = first; region <= last; region += 1) {
      const count = this.counts[region]!;
      if (count === 0) this.adjustBusyCount(region, 1);
      this.counts[region] = count + 1;
    }
  }

  decrement(first: number, last: number): void {
    for (let region = first; region <= last; region += 1) {
      const count = this.counts[region]!;
      assert(count > 0, 'the pending write count of a region would become negative');
      if (count === 1) this.adjustBusyCount(region, -1);
      this.counts[region] = count - 1;
    }
  }

  private adjustBusyCount(region: number, delta: number): void {
    this.busyRegions += delta;
    this.busyPerGroup[(region - (region % REGIONS_PER_GROUP)) / REGIONS_PER_GROUP]! += delta;
  }
}
