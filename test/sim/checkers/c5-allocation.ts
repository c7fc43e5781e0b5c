/*
 * Simulator checker for invariant C5: a BLOCK_STATUS reply never reports a range as zero if the
 * range contains data. The simulated client calls `checkAllocation` for the extents that it
 * receives.
 */

import { ZEROS } from '../model/content.ts';
import type { Simulation } from '../harness/simulation.ts';
import { fail, type Checker } from './checker.ts';

/** The "reads as zeros" flag of the NBD `base:allocation` metadata context. */
const NBD_STATE_ZERO = 2;

export const allocationChecker: Checker = {
  name: 'C5',
  description: 'BLOCK_STATUS never reports data as zeros',
};

/**
 * Fails if the extent has the zero flag, but one of its sectors cannot have held zeros at any time
 * since the BLOCK_STATUS request was submitted. `submitStep` is the simulator's logical time of
 * that submission. The extent's offset and length are in bytes.
 */
export function checkAllocation(
  sim: Simulation,
  submitStep: number,
  extent: { readonly offset: number; readonly bytes: number; readonly flags: number },
): void {
  if ((extent.flags & NBD_STATE_ZERO) === 0) return;
  const end = Math.min((extent.offset + extent.bytes) / 512, sim.options.sectors);
  for (let sector = Math.floor(extent.offset / 512); sector < end; sector += 1) {
    if (sim.model.mayHaveHeld(sector, ZEROS, submitStep)) continue;
    fail(
      allocationChecker,
      `sector ${sector} was reported as zero; model: ${sim.model.describe(sector)}`,
    );
  }
}
