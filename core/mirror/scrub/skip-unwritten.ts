/*
 * Lets a scrub pass over a run of never-written regions in one step, with one query for holes on each leg.
 *
 * Data that a sparse leg has there is corruption, and is left to the region scrubbers. So is the range of a
 * query that failed, which is at most 1 GiB, after which the legs are asked again. No lock is needed,
 * because a write in the meantime is like one that follows the scrub.
 */

import { EXTENT_FLAG, MAX_QUERY_SECTORS } from '../../block/extent.ts';
import { countUnwritten, ZeroMap } from '../background/zero-map.ts';
import type { Leg } from '../legs/leg.ts';
import type { RepairContext } from '../state.ts';
import type { ScrubPass } from './scrub-pass.ts';

/** A leg that reports no hole in this much unwritten space (256 MiB) cannot report holes, like a disk. */
const MIN_HOLELESS_SECTORS = 2 ** 19;

/** Performs one skip at a time. */
export class UnwrittenSkipper {
  isBusy = false;
  /** No skip starts below this region, because a query has left those regions to the scrubbers. */
  nextQueryRegion = 0;
  private readonly mirror: RepairContext;

  constructor(mirror: RepairContext) {
    this.mirror = mirror;
  }

  /**
   * Returns false if there is no run to skip at the cursor of the pass. Otherwise queries the in-sync legs,
   * advances the pass over the regions that all of them allow, and calls `done` from the event loop.
   */
  tryStart(pass: ScrubPass, done: () => void): boolean {
    const { mirror } = this;
    const { regionSectors } = mirror;
    const first = pass.cursor;
    const limit = Math.min(MAX_QUERY_SECTORS / regionSectors, mirror.regions - 1 - first);
    const count = first < this.nextQueryRegion ? 0 : countUnwritten(mirror, first, limit);
    if (count < 2) return false;

    const legs = mirror.legs.filter(({ state }) => state === 'in-sync');
    const complete = (): void => {
      this.isBusy = false;
      if (pass.isRunning) {
        const skipped = Math.min(...legs.map((leg) => this.evaluateLeg(holes, leg, first, count)));
        pass.cursor += skipped;
        pass.findings.checkedSectors += skipped * regionSectors;
        pass.findings.holeSectors += skipped * regionSectors;
      }
      done();
    };
    const holes = new ZeroMap({ onZeroMapReady: complete }, mirror.clock, mirror.blockSectors);
    this.isBusy = true;
    if (!holes.query(legs, first * regionSectors, count * regionSectors))
      mirror.loop.defer({ complete });
    return true;
  }

  /**
   * Returns how many of the `count` regions from `first` on need no reading on this leg. If the leg has
   * data in the first region, also moves `nextQueryRegion` past that data.
   */
  private evaluateLeg(holes: ZeroMap, leg: Leg, first: number, count: number): number {
    const { regionSectors } = this.mirror;
    const sectors = count * regionSectors;
    const holeSectors = holes.countZeroes(leg, first * regionSectors, sectors);
    const dataSectors = holes.extent.flags === EXTENT_FLAG.DATA ? holes.extent.sectors : 0;
    const isHoleless = dataSectors === sectors && !holes.extent.isUnknown;
    if (isHoleless && sectors >= MIN_HOLELESS_SECTORS) return count;
    const end = first + Math.floor((holeSectors + dataSectors) / regionSectors) + 1;
    if (holeSectors < regionSectors) this.nextQueryRegion = Math.max(this.nextQueryRegion, end);
    return Math.floor(holeSectors / regionSectors);
  }
}
