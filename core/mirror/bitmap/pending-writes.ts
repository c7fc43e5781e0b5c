import { assert } from '../../base/assert.ts';
import type { RegionBits } from './bitset.ts';

/** Regions that are looked at together, when dirty ones are looked for. */
const GROUP = 4096;

/** Writes under way by region: how many regions are dirty right now. */
export class PendingWrites {
  private readonly counts: Int32Array;
  /** Dirty regions of each group: of a million regions few are. */
  private readonly dirtyIn: Int32Array;
  private dirtyRegions = 0;

  constructor(regions: number) {
    this.counts = new Int32Array(regions);
    this.dirtyIn = new Int32Array(Math.ceil(regions / GROUP));
  }

  /** Regions with at least one write under way. */
  get dirty(): number {
    return this.dirtyRegions;
  }

  /** Regions with a write under way. */
  addDirtyTo(regions: RegionBits): void {
    for (let region = this.next(0); region >= 0; region = this.next(region + 1)) {
      regions.setRange(region, region);
    }
  }

  /** The first dirty region at `from` or above, up to `last`; -1 when there is none. */
  next(from: number, last: number = this.counts.length - 1): number {
    if (this.dirtyRegions === 0) return -1;
    for (let region = from; region <= last;) {
      const group = (region - (region % GROUP)) / GROUP;
      if (this.dirtyIn[group] === 0) region = (group + 1) * GROUP;
      else if (this.isDirty(region)) return region;
      else region += 1;
    }
    return -1;
  }

  isDirty(region: number): boolean {
    return this.counts[region]! > 0;
  }

  enter(first: number, last: number): void {
    for (let region = first; region <= last; region += 1) {
      const count = this.counts[region]!;
      if (count === 0) this.turned(region, 1);
      this.counts[region] = count + 1;
    }
  }

  leave(first: number, last: number): void {
    for (let region = first; region <= last; region += 1) {
      const count = this.counts[region]!;
      assert(count > 0, 'the pending write count of a region would become negative');
      if (count === 1) this.turned(region, -1);
      this.counts[region] = count - 1;
    }
  }

  /** 1: dirty; -1: not any more. */
  private turned(region: number, by: number): void {
    this.dirtyRegions += by;
    this.dirtyIn[(region - (region % GROUP)) / GROUP]! += by;
  }
}
