// A simulator scenario in which the daemon is killed during the resync after a power cut, and the power then
// fails again. What a client has read in between must survive (I6). Random workloads rarely hit this sequence.
import { REQ_OP } from '../../../core/block/op.ts';
import { smallMirrorOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import type { Trace } from '../harness/simulation.ts';

/** Runs the scenario. The seed selects how far the first resync gets. */
export function runDoubleCrash(seed: number, trace: Trace = null): SimResult {
  const options = smallMirrorOptions({ seed, legs: 2 });
  return runScenario(options, trace, (sim) => {
    const crashAndRestart = (isPowerCut: boolean, present = [true, true]): void => {
      sim.crash(isPowerCut);
      sim.fence();
      sim.restart(present);
    };
    sim.start();
    sim.runUntilIdle();
    sim.writeRegion(0);
    while (sim.inFlightOps.size > 0) sim.advance();
    crashAndRestart(true);
    sim.advanceBy(seed % 40);
    crashAndRestart(false);
    sim.submit({ op: REQ_OP.READ, flags: 0, sector: 0, sectors: options.regionSectors });
    while (sim.inFlightOps.size > 0) sim.advance();
    // Leg 0 was the source of the resync, and would repair leg 1 again.
    crashAndRestart(true, [false, true]);
    sim.readAll();
  });
}
