// A simulator scenario in which two of three legs are failed in quick succession, each followed by
// a write, and the daemon is then killed. It tests rule D3: before a region is written, its dirty
// bit must be on every leg that a restart would consider in sync. The simulation's checkers verify
// the rule.
//
// The seed selects the timing, which is measured in events.
import { failLeg } from '../../../core/mirror/legs/membership.ts';
import { locateSuperblocks } from '../../../core/mirror/format/layout.ts';
import { at } from '../util/at.ts';
import { smallMirrorOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import type { Trace, Simulation } from '../harness/simulation.ts';

/**
 * The second ejection follows the first after fewer than `GAP_STEPS` events, and the kill follows
 * the second after fewer than `KILL_STEPS` events. Each combination is one case.
 */
const GAP_STEPS = 24;
const KILL_STEPS = 30;
/** The number of distinct cases. */
export const DOUBLE_EJECTION_CASES = GAP_STEPS * KILL_STEPS;

/** Runs case number `seed % DOUBLE_EJECTION_CASES`. */
export function runDoubleEjection(seed: number, trace: Trace = null): SimResult {
  return runScenario(smallMirrorOptions({ seed, legs: 3 }), trace, (sim) => {
    sim.start();
    for (const region of [0, 1, 2]) sim.writeRegion(region);
    sim.runUntilIdle();
    while (sim.daemon.mirror.dirtyLog.dirtyCount > 0) sim.advance();
    delaySuperblockWrites(sim);
    failLegAndWrite(sim, 2, 0);
    sim.advanceBy(seed % GAP_STEPS);
    failLegAndWrite(sim, 1, 1);
    sim.advanceBy(Math.floor(seed / GAP_STEPS) % KILL_STEPS);
    sim.crash(false);
    sim.restart(sim.present);
    sim.runUntilIdle();
    sim.stopCleanly();
  });
}

/**
 * Delays superblock I/O by 1 ms. This widens the window in which a leg has been ejected but the
 * superblocks still list it as in sync, so that many bitmap writes fit into that window.
 */
function delaySuperblockWrites({ disks }: Simulation): void {
  for (const { faults, formattedSectors } of disks) {
    const { a, b } = locateSuperblocks(formattedSectors);
    faults.addDelay({
      first: Math.min(a, b),
      last: formattedSectors,
      delayUs: 1000,
      remaining: Infinity,
    });
  }
}

/**
 * Starts to fail the leg, and submits a write to the region without waiting until the failure is
 * durable.
 */
function failLegAndWrite(sim: Simulation, leg: number, region: number): void {
  failLeg(sim.daemon.mirror, at(sim.daemon.mirror.legs, leg), () => undefined);
  sim.writeRegion(region);
}
