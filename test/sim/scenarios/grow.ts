// A set of two legs grows under a client, and ends after any event of that: by a kill, or with the power. Then it
// starts with all legs, or with one alone, which goes on, and the other comes back.
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { Prng } from '../../../core/base/prng.ts';
import { at } from '../util/at.ts';
import { enlargeLegs } from '../harness/grow.ts';
import { smallMirrorOptions } from '../harness/options.ts';
import { reload } from '../harness/reload.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import type { Trace, Simulation } from '../harness/simulation.ts';

const SECTORS = 32;
const GROWN_SECTORS = 152;
/** Who is there at the next start. */
const PRESENCE_CASES = [
  [true, true],
  [true, false],
  [false, true],
];
/** By then the client has written to what is new. */
const CRASH_POINTS = 140;
/** How many stories there are: of each end, each start, one leg that was long before or none, and each event. */
export const GROW_CASES = 4 * PRESENCE_CASES.length * CRASH_POINTS;

/** Any seed: story number `seed % GROWTHS`. */
export function runGrow(seed: number, trace: Trace = null): SimResult {
  const present = at(PRESENCE_CASES, Math.floor(seed / 4) % PRESENCE_CASES.length);
  const events = Math.floor(seed / 4 / PRESENCE_CASES.length) % CRASH_POINTS;
  const startsLarge = [false, seed % 4 < 2];
  const options = {
    ...smallMirrorOptions({ seed, legs: 2 }),
    regionSectors: 8,
    sectors: SECTORS,
    legTimeoutMs: 0,
    stallEvery: 0,
    grow: { sectors: GROWN_SECTORS, startsLarge, hasDirtyTail: events % 2 === 0 },
  };
  return runScenario(options, trace, (sim) => {
    sim.start();
    write(sim, 0, 8, REQ_FLAG.FUA);
    write(sim, 20, 12, REQ_FLAG.NONE);
    sim.runUntilIdle();
    enlargeLegs(sim, new Prng(seed), true);
    growUnderLoad(sim);
    sim.advanceBy(events);
    sim.crash(seed % 2 === 0);
    sim.restart(present);
    exerciseAndStop(sim);
    if (!present.includes(false)) return;
    sim.restart([true, true]);
    exerciseAndStop(sim);
  });
}

function growUnderLoad(sim: Simulation): void {
  write(sim, 4, 8, REQ_FLAG.NONE);
  sim.daemon.suspend(true, () => {
    reload(sim, () => {
      sim.daemon.resume();
      write(sim, SECTORS - 4, 40, REQ_FLAG.FUA);
    });
    // Held until it has grown, or as long as it does not.
    write(sim, 0, 2, REQ_FLAG.FUA);
  });
}

function exerciseAndStop(sim: Simulation): void {
  sim.readAll();
  write(sim, 2, 4, REQ_FLAG.FUA);
  sim.readAll();
  sim.stopCleanly();
}

function write(sim: Simulation, sector: number, sectors: number, flags: number): void {
  sim.submit({ op: REQ_OP.WRITE, flags, sector, sectors });
}
