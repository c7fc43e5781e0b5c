// A simulator scenario in which one leg is slow for a moment, and the other leg then stops
// responding. The average latencies still blame the first leg. If the `--slow-leg` policy ejected
// that leg, clients would wait for a stalled last leg, which is what the policy should prevent.
import { Prng } from '../../support/util/prng.ts';
import { SimFailure } from '../harness/failure.ts';
import { smallMirrorOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import type { Trace } from '../harness/simulation.ts';
import { at } from '../util/at.ts';

const STALL_US = 60_000_000;

/** Runs the scenario. The seed selects how long the slow write takes. */
export function runStallAfterSlow(seed: number, trace: Trace = null): SimResult {
  const options = {
    ...smallMirrorOptions({ seed, legs: 2 }),
    legTimeoutMs: 0,
    avoidsSlowLegs: true,
    slowLeg: { times: 4, ms: 1000 },
  };
  return runScenario(options, trace, (sim) => {
    const delayNextWrite = (disk: number, delayUs: number): void => {
      at(sim.disks, disk).faults.addDelay({ first: 0, last: 0, delayUs, remaining: 1 });
      sim.writeRegion(0);
    };
    sim.start();
    delayNextWrite(1, new Prng(seed).between(250_000, 800_000));
    sim.runUntilIdle();
    delayNextWrite(0, STALL_US);
    const { legs } = sim.daemon.mirror;
    sim.runUntil(() => legs.some((leg) => !leg.isActive), 'the stalled leg is never ejected');
    if (!at(legs, 1).isActive)
      throw new SimFailure('slow leg', 'the responding leg was ejected, not the stalled one');
    sim.stopCleanly();
  });
}
