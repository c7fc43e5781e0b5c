import type { Leg } from '../legs/leg.ts';
import type { SectorRange } from '../format/layout.ts';
import type { ResyncOutcome } from '../../base/events.ts';

/** So many ranges are named. */
const MAX_LISTED_RANGES = 4;

/** Blocks that no leg could read in a run of the resync, for whoever is to write them anew. */
export class UnreadableRangeReport {
  private ranges: SectorRange[] = [];

  add(firstSector: number, sectors: number): void {
    const adjacentIndex = this.ranges.findIndex(
      (existing) => existing.firstSector + existing.sectors === firstSector,
    );
    const range = this.ranges[adjacentIndex];
    if (range !== undefined)
      this.ranges[adjacentIndex] = { ...range, sectors: range.sectors + sectors };
    else if (this.ranges.length <= MAX_LISTED_RANGES) this.ranges.push({ firstSector, sectors });
  }

  clear(): void {
    this.ranges = [];
  }

  /** Returns the fields of the `resync-finished` event. `away` lists the in-sync legs if none can be reached. */
  outcome(skippedRegions: number, unreachableLegs: readonly Leg[]): ResyncOutcome {
    return {
      skippedRegions,
      unreadable: this.ranges.slice(0, MAX_LISTED_RANGES),
      hasMoreUnreadable: this.ranges.length > MAX_LISTED_RANGES,
      unreachableLegs: unreachableLegs.map(({ name }) => name),
    };
  }

  /** A value that changes whenever the reported ranges do. It is empty if there are none. */
  get fingerprint(): string {
    return this.ranges
      .map(({ firstSector, sectors }, i) =>
        i < MAX_LISTED_RANGES ? `${firstSector}+${sectors}` : '',
      )
      .join();
  }
}
