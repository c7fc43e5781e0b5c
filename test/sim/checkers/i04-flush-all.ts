/*
 * Simulator checker for invariant I4: when a FLUSH or FUA write is acknowledged, the data that it
 * covers is durable on each in-sync leg individually.
 */

import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import type { Simulation } from '../harness/simulation.ts';
import {
  forEachPossibleValue,
  getTrustedLegs,
  fail,
  isContentSwapped,
  type Checker,
  isListedAsBad,
} from './checker.ts';

export const flushDurabilityChecker: Checker = {
  name: 'I4',
  description: 'after a flush is acknowledged, its data is durable on each in-sync leg',
  onOpDone(sim, op) {
    if (op.error !== ERRNO.OK) return;
    if (op.op === REQ_OP.FLUSH) check(sim, 0, sim.options.sectors);
    else if ((op.flags & REQ_FLAG.FUA) !== 0) check(sim, op.sector, op.sector + op.sectors);
  },
};

/**
 * Checks the sectors in [first, end) on each leg that a restart could treat as in-sync. The
 * reference model must allow every value that a power cut could leave there. Skips remote legs
 * whose server has restarted with an empty or older disk image.
 */
function check(sim: Simulation, first: number, end: number): void {
  for (const leg of getTrustedLegs(sim)) {
    if (isContentSwapped(sim, leg)) continue;
    for (let sector = first; sector < end; sector += 1) {
      forEachPossibleValue(sim, leg, sector, (value) => {
        if (sim.model.allowsAfterPowerCut(sector, value) || isListedAsBad(sim, sector)) return;
        const allowed = sim.model.describe(sector);
        fail(
          flushDurabilityChecker,
          `leg ${leg} may hold ${value} in sector ${sector} after a power cut; model: ${allowed}`,
        );
      });
    }
  }
}
