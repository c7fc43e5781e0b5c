/*
 * The unreadable blocks that keep a resync from finishing. Most unreadable blocks go into the bad block list
 * (../bad-blocks.ts) and hold up nothing. That is not possible without checksums, with a full list, or if nothing in
 * a region can be read. The resync then retries the region, until its blocks work again or are overwritten.
 */

/** Bounds the memory and the status if a whole disk is unreadable. */
const MAX_REGIONS = 256;

/** The blocks that no leg could read during the last failed copy of each region. */
export class ResyncObstacles {
  /** The number of consecutive runs of the resync that have ended at an obstacle. */
  failedRuns = 0;
  private readonly blocksByRegion = new Map<number, readonly number[]>();

  /** True once a second run has failed, because the errors of one run may stem from a short outage. */
  get areConfirmed(): boolean {
    return this.failedRuns >= 2;
  }

  /** Returns the first sector of each block, or nothing unless `areConfirmed` is true. */
  list(): number[] {
    return this.areConfirmed ? [...this.blocksByRegion.values()].flat() : [];
  }

  has(region: number): boolean {
    return this.areConfirmed && this.blocksByRegion.has(region);
  }

  /** Replaces the blocks of a region, each of which is given by its first sector. */
  set(region: number, blocks: readonly number[]): void {
    this.blocksByRegion.delete(region);
    if (blocks.length > 0 && this.blocksByRegion.size < MAX_REGIONS)
      this.blocksByRegion.set(region, blocks);
  }

  /** Ends a run, and keeps only the regions for which `isStuck` returns true. */
  finishRun(isStuck: (region: number) => boolean): void {
    for (const region of this.blocksByRegion.keys())
      if (!isStuck(region)) this.blocksByRegion.delete(region);
    this.failedRuns = this.blocksByRegion.size > 0 ? this.failedRuns + 1 : 0;
  }

  clear(): void {
    this.blocksByRegion.clear();
    this.failedRuns = 0;
  }
}
