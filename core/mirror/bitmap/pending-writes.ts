import { assert } from '../../base/assert.ts';
import type { RegionBitset } from './bitset.ts';

/** Regions that are looked at together, when dirty ones are looked for. */
const REGIONS_PER_GROUP = 4096;

/** Writes under way by region: how many regions are dirty right now. */
export class PendingWrites {
  private readonly counts: Int32Array;
  /** Dirty regions of each group: of a million regions few are. */
  private readonly busyPerGroup: Int32Array;
  private busyRegions = 0;

  constructor(regions: number) {
    this.counts = new Int32Array(regions);
    this.busyPerGroup = new Int32Array(Math.ceil(regions / REGIONS_PER_GROUP));
  }

  /** Regions with at least one write under way. */
  get regionCount(): number {
    return this.busyRegions;
  }

  /** Regions with a write under way. */
  addRegionsTo(regions: RegionBitset): void {
    for (let region = this.next(0); region >= 0; region = this.next(region + 1)) {
      regions.setRange(region, region);
    }
  }

  /** The first dirty region at `from` or above, up to `last`; -1 when there is none. */
  next(from: number, last: number = this.counts.length - 1): number {
    if (this.busyRegions === 0) return -1;
    for (let region = from; region <= last;) {
      const group = (region - (region % REGIONS_PER_GROUP)) / REGIONS_PER_GROUP;
      if (this.busyPerGroup[group] === 0) region = (group + 1) * REGIONS_PER_GROUP;
      else if (this.hasWrites(region)) return region;
      else region += 1;
    }
    return -1;
  }

  hasWrites(region: number): boolean {
    return this.counts[region]! > 0;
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

  /** 1: dirty; -1: not any more. */
  private adjustBusyCount(region: number, delta: number): void {
    this.busyRegions += delta;
    this.busyPerGroup[(region - (region % REGIONS_PER_GROUP)) / REGIONS_PER_GROUP]! += delta;
  }
}
