import { ZEROS } from '../model/content.ts';
import type { Simulation } from '../harness/simulation.ts';
import { fail, type Checker } from './checker.ts';

/** base:allocation's bits. */
const NBD_STATE_ZERO = 2;

export const allocationChecker: Checker = {
  name: 'C5',
  description: 'BLOCK_STATUS never says of data that it reads as zeros',
};

/** A reply, asked for at `from`, gives an extent of so many bytes these flags. */
export function checkAllocation(
  sim: Simulation,
  submitStep: number,
  extent: { readonly offset: number; readonly bytes: number; readonly flags: number },
): void {
  if ((extent.flags & NBD_STATE_ZERO) === 0) return;
  const end = Math.min((extent.offset + extent.bytes) / 512, sim.options.sectors);
  for (let sector = Math.floor(extent.offset / 512); sector < end; sector += 1) {
    if (sim.model.mayHaveHeld(sector, ZEROS, submitStep)) continue;
    fail(allocationChecker, `sector ${sector} is called zeros, of ${sim.model.describe(sector)}`);
  }
}
