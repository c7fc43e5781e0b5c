import type { Leg } from '../legs/leg.ts';
import type { SectorRange } from '../format/layout.ts';
import type { ResyncOutcome } from '../../base/events.ts';

/** So many ranges are named. */
const MOST_NAMED = 4;

/** Blocks that no leg could read in a run of the resync, for whoever is to write them anew. */
export class UnreadableBlocks {
  private ranges: SectorRange[] = [];

  add(firstSector: number, sectors: number): void {
    const before = this.ranges.findIndex((one) => one.firstSector + one.sectors === firstSector);
    const range = this.ranges[before];
    if (range !== undefined) this.ranges[before] = { ...range, sectors: range.sectors + sectors };
    else if (this.ranges.length <= MOST_NAMED) this.ranges.push({ firstSector, sectors });
  }

  clear(): void {
    this.ranges = [];
  }

  /** Returns the fields of the `resync-finished` event. `away` lists the in-sync legs if none can be reached. */
  outcome(skippedRegions: number, away: readonly Leg[]): ResyncOutcome {
    return {
      skippedRegions,
      unreadable: this.ranges.slice(0, MOST_NAMED),
      hasMoreUnreadable: this.ranges.length > MOST_NAMED,
      unreachableLegs: away.map(({ name }) => name),
    };
  }

  /** A value that changes whenever the reported ranges do. It is empty if there are none. */
  get fingerprint(): string {
    return this.ranges
      .map(({ firstSector, sectors }, i) => (i < MOST_NAMED ? `${firstSector}+${sectors}` : ''))
      .join();
  }
}
