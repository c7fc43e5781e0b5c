/*
 * Simulator checker for invariant I13: overlapping writes take effect in the same order on all
 * legs, so that the legs are identical once the writes have completed.
 *
 * A leg is up to date in a region if the mirror's in-memory bitmaps say that the leg has a current
 * copy of the region.
 */

import type { Simulation } from '../harness/simulation.ts';
import { fail, getUpToDateLegs, hasNoWriteInFlight, readVisible, type Checker } from './checker.ts';

export const overlapChecker: Checker = {
  name: 'I13',
  description: 'overlapping writes leave all up-to-date legs identical',
  onOpDone(sim, op) {
    if (op.isWrite) check(sim, op.sector, op.sector + op.sectors);
  },
  onIdle(sim) {
    check(sim, 0, sim.options.sectors);
  },
};

/**
 * Checks that all up-to-date legs show the same value in each sector of [first, end) that has no
 * write in flight.
 */
function check(sim: Simulation, first: number, end: number): void {
  for (let sector = first; sector < end; sector += 1) {
    if (!hasNoWriteInFlight(sim, sector)) continue;
    const upToDate = getUpToDateLegs(sim, sector);
    const reference = upToDate[0];
    if (reference === undefined) continue;
    const visible = readVisible(sim, reference, sector);
    for (const other of upToDate) {
      if (readVisible(sim, other, sector) === visible) continue;
      const values = `${visible} and ${readVisible(sim, other, sector)}`;
      fail(overlapChecker, `legs ${reference} and ${other} show ${values} in sector ${sector}`);
    }
  }
}
