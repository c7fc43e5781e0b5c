/*
 * Simulator checker for invariant I8: if a region is not marked in a leg's out-of-sync bitmap, the
 * leg holds correct data there. The exception is a region that the mirror has marked as
 * inconsistent, which means that the in-sync legs may differ there. The reference model, which
 * tracks the values that each sector may hold, decides what is correct.
 *
 * After all repairs, an active (in-sync or resyncing) leg must have no out-of-sync bit. It must
 * also have no lost writes, which are regions that still need rewriting after a flush failed on all
 * in-sync legs.
 */

import { at } from '../util/at.ts';
import { getDiskIndex } from '../util/disk-index.ts';
import type { Simulation } from '../harness/simulation.ts';
import {
  fail,
  forEachPossibleValue,
  getUpToDateLegs,
  isContentSwapped,
  isListedAsBad,
  hasNoWriteInFlight,
  readVisible,
  type Checker,
} from './checker.ts';

export const outOfSyncBitmapChecker: Checker = {
  name: 'I8',
  description:
    'a region without an out-of-sync bit is correct, and no bit remains after all repairs',
  onOpDone(sim, op) {
    check(sim, op.sector, op.sector + op.sectors);
  },
  onIdle(sim) {
    check(sim, 0, sim.options.sectors);
    checkFailedLegs(sim);
  },
  onConverged(sim) {
    for (const leg of sim.daemon.mirror.legs) {
      if (leg.isActive && leg.lostWrites.count > 0)
        fail(outOfSyncBitmapChecker, `${leg.name} still has lost writes`);
      if (!leg.isActive || leg.outOfSync.count === 0) continue;
      fail(
        outOfSyncBitmapChecker,
        `${leg.name} has ${leg.outOfSync.count} out-of-sync bits after all repairs`,
      );
    }
  },
};

/**
 * Checks the sectors in [first, end) on the legs that have a current copy according to the mirror's
 * in-memory bitmaps. Skips sectors with a write in flight.
 */
function check(sim: Simulation, first: number, end: number): void {
  for (let sector = first; sector < end; sector += 1) {
    if (!hasNoWriteInFlight(sim, sector)) continue;
    for (const leg of getUpToDateLegs(sim, sector)) {
      const visible = readVisible(sim, leg, sector);
      if (sim.model.allows(sector, visible)) continue;
      const allowed = sim.model.describe(sector);
      fail(
        outOfSyncBitmapChecker,
        `leg ${leg} shows ${visible} in unmarked sector ${sector}; model: ${allowed}`,
      );
    }
  }
}

/**
 * Checks the legs that were in sync under the current daemon and have since failed. Every write
 * that such a leg missed must be marked in its out-of-sync bitmap, because a later resync copies
 * only the marked regions. A failed leg is no longer flushed, so the unmarked regions must also be
 * correct after a power cut. Skips remote legs whose server has restarted with an empty or older
 * disk image.
 */
function checkFailedLegs(sim: Simulation): void {
  const { mirror } = sim.daemon;
  for (const leg of mirror.legs) {
    if (leg.state !== 'failed' || !at(sim.wasInSync, getDiskIndex(leg.name))) continue;
    if (isContentSwapped(sim, getDiskIndex(leg.name))) continue;
    for (let sector = 0; sector < sim.options.sectors; sector += 1) {
      if (leg.outOfSync.test(mirror.sectorToRegion(sector))) continue;
      if (isListedAsBad(sim, sector)) continue;
      forEachPossibleValue(sim, getDiskIndex(leg.name), sector, (value) => {
        if (sim.model.allows(sector, value)) return;
        const allowed = sim.model.describe(sector);
        fail(
          outOfSyncBitmapChecker,
          `failed leg ${leg.name} may hold ${value} in unmarked sector ${sector}; model: ${allowed}`,
        );
      });
    }
  }
}
