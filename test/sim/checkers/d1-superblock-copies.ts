// Simulator checker for design rule D1: one damaged superblock copy must not lose an update.

import type { Simulation } from '../harness/simulation.ts';
import { fail, getInSyncLegs, type Checker } from './checker.ts';

export const superblockCopiesChecker: Checker = {
  name: 'D1',
  description: 'both superblock copies of an in-sync leg hold the last update',
};

/** Checks the legs of a mirror that has started and stopped cleanly without any fault. */
export function checkSuperblockCopies(sim: Simulation): void {
  for (const leg of getInSyncLegs(sim)) {
    const metadata = sim.native.readMetadata(leg, true);
    if (metadata.kind !== 'superblock' || metadata.isConfirmed !== true)
      fail(
        superblockCopiesChecker,
        `the superblock copies of leg ${leg} differ after a clean stop`,
      );
  }
}
