/*
 * Divides a rebuild into two phases. The written regions are copied first. The target then needs zeros in the
 * other regions, and if that is slow, the background zeroing takes them over (../zeroing/README.md).
 * The leg thus becomes in-sync soon after it has all written data.
 */

import type { ReadonlyRegionBitset } from '../bitset.ts';
import type { Leg } from '../legs/leg.ts';
import type { ResyncContext } from '../state.ts';

/** The phase of the current resync. */
export class RebuildOrder {
  private readonly mirror: ResyncContext;
  /** The `reAddCount` with which each leg has entered the second phase. */
  private zeroingLegs = new WeakMap<Leg, number>();
  private zeroingSinceMs = 0;
  private zeroedSectors = 0;

  constructor(mirror: ResyncContext) {
    this.mirror = mirror;
  }

  reset(): void {
    this.zeroingLegs = new WeakMap();
  }

  /** Returns true if `work` is the out-of-sync bitmap of a leg in the first phase. */
  skipsUnwritten(work: ReadonlyRegionBitset): boolean {
    return this.mirror.legs.some((leg) => leg.outOfSync === work && this.isCopyingData(leg));
  }

  /** Starts the second phase, because no written region is left. Returns false if no leg was in the first. */
  finishWrittenRegions(): boolean {
    const legs = this.mirror.legs.filter((leg) => this.isCopyingData(leg));
    for (const leg of legs) this.zeroingLegs.set(leg, leg.reAddCount);
    if (legs.length > 0) this.restartMeasurement();
    return legs.length > 0;
  }

  /** Counts a run of regions that the resync has zeroed, and hands over the rest if that would take too long. */
  onZeroed({ region, lastRegion }: { readonly region: number; readonly lastRegion: number }): void {
    const { legs, clock, regionSectors, zeroing } = this.mirror;
    const targets = legs.filter(({ state }) => state === 'resyncing');
    if (targets.length === 0 || targets.some((leg) => this.isCopyingData(leg))) return;
    this.zeroedSectors += (lastRegion - region + 1) * regionSectors;
    const remainingRegions = Math.max(...targets.map(({ outOfSync }) => outOfSync.count));
    const progress = {
      elapsedMs: clock.nowMs() - this.zeroingSinceMs,
      doneSectors: this.zeroedSectors,
      totalSectors: this.zeroedSectors + remainingRegions * regionSectors,
    };
    if (remainingRegions === 0 || !zeroing.isTooSlow(progress)) return;
    this.restartMeasurement();
    zeroing.takeOverUnwritten();
  }

  private isCopyingData(leg: Leg): boolean {
    return leg.state === 'resyncing' && this.zeroingLegs.get(leg) !== leg.reAddCount;
  }

  private restartMeasurement(): void {
    this.zeroingSinceMs = this.mirror.clock.nowMs();
    this.zeroedSectors = 0;
  }
}
