/*
 * Simulator checker for invariant I5: at every acknowledgment, the mirror could restart from any
 * single in-sync leg without returning stale data. The check also runs on all sectors whenever no
 * I/O is in flight.
 *
 * I1 and I2 require that a read returns nothing older than an acknowledged write or an earlier
 * read, respectively.
 */

import { ERRNO } from '../../../core/base/errno.ts';
import { at } from '../util/at.ts';
import { getDiskIndex } from '../util/disk-index.ts';
import type { Simulation } from '../harness/simulation.ts';
import {
  getTrustedLegs,
  fail,
  hasUndetectedLoss,
  hasNoWriteInFlight,
  readVisible,
  type Checker,
  isListedAsBad,
  mayBeLost,
} from './checker.ts';

export const anyLegAloneChecker: Checker = {
  name: 'I5',
  description: 'at every acknowledgment, a restart from any single in-sync leg preserves I1 and I2',
  onOpDone(sim, op) {
    if (op.error === ERRNO.OK) check(sim, op.sector, op.sector + op.sectors);
  },
  onIdle(sim) {
    // Skip the check while the mirror waits to record a leg failure in the metadata. The failed leg
    // may have lost its cached data and still be listed as in-sync on disk. That is allowed because
    // the mirror acknowledges nothing until the failure is recorded.
    if (sim.daemon.mirror.updateQueue.blocksReads) return;
    check(sim, 0, sim.options.sectors);
  },
};

/**
 * Checks that each leg that a restart could treat as in-sync shows a value that the reference model
 * allows in the sectors [first, end). Skips sectors with a write in flight, absent legs, and remote
 * legs whose data loss the mirror cannot have noticed yet.
 */
function check(sim: Simulation, first: number, end: number): void {
  const legs = getTrustedLegs(sim);
  for (let sector = first; sector < end; sector += 1) {
    if (!hasNoWriteInFlight(sim, sector)) continue;
    for (const leg of legs) {
      if (!at(sim.present, leg) || hasUndetectedLoss(sim, leg)) continue;
      const visible = readVisible(sim, leg, sector);
      if (sim.model.allows(sector, visible) || isListedAsBad(sim, sector)) continue;
      if (awaitsRecoveredBlock(sim, leg, sector)) continue;
      const allowed = sim.model.describe(sector);
      fail(
        anyLegAloneChecker,
        `in-sync leg ${leg} shows ${visible} in sector ${sector}; model: ${allowed}`,
      );
    }
  }
}

/**
 * Returns true if the sector may be a former bad block that another leg has returned after all. Until the
 * resync has copied that block, the leg's content counts as known corruption (core/mirror/bad-blocks.ts).
 */
function awaitsRecoveredBlock(sim: Simulation, disk: number, sector: number): boolean {
  const { mirror } = sim.daemon;
  const leg = mirror.legs.find(({ name }) => getDiskIndex(name) === disk);
  return leg?.corruptRegions.test(mirror.sectorToRegion(sector)) === true && mayBeLost(sim, sector);
}
