// Two members leave one right after the other, with writes in between, and a kill after every event: what
// is marked then must be marked on each leg that a restart would believe (D3).
import { failLeg } from '../../../core/mirror/legs/membership.ts';
import { locateSuperblocks } from '../../../core/mirror/format/layout.ts';
import { at } from '../util/at.ts';
import { smallMirrorOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import type { Trace, Simulation } from '../harness/simulation.ts';

/** Events between the departures, and from the second one to the kill. */
const GAP_STEPS = 24;
const KILL_STEPS = 30;
/** How many stories there are. */
export const DOUBLE_EJECTION_CASES = GAP_STEPS * KILL_STEPS;

/** Any seed: story number `seed % DEPARTURES`. */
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

/** A superblock takes as long as many marks. */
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

function failLegAndWrite(sim: Simulation, leg: number, region: number): void {
  failLeg(sim.daemon.mirror, at(sim.daemon.mirror.legs, leg), () => undefined);
  sim.writeRegion(region);
}
