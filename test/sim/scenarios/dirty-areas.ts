// A simulator scenario for the adaptive write-intent bitmap (core/mirror/bitmap/area-policy.ts).
// Scattered writes make the mirror mark large areas as dirty. The load then ends, is interrupted by
// a crash, or continues while a leg fails. The simulation's checkers verify the data, and the
// scenario verifies the cost of the large areas (check B1).
import { Prng } from '../../support/util/prng.ts';
import { ejectLegManually } from '../../../core/mirror/legs/membership.ts';
import { SimFailure } from '../harness/failure.ts';
import { smallMirrorOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import type { Trace, Simulation } from '../harness/simulation.ts';
import { at } from '../util/at.ts';

/** More than the cleaner's shortest run of 256 regions, so that runs are cleaned separately. */
const REGIONS = 1100;
const REGION_SECTORS = 2;
const TICK_MS = 10;
const WRITES_PER_TICK = 8;
const MAX_DIRTY_REGIONS = 32;
/** Enough ticks for the highest level to fall to 0, and for the cleaner to finish. */
const SHRINK_TICKS = 12;

/** Runs the scenario. The seed selects the writes, the limit on dirty regions and the ending. */
export function runDirtyAreas(seed: number, trace: Trace = null): SimResult {
  const prng = new Prng(seed + 2 ** 53 - 2 ** 33);
  const isLimited = prng.ratio(1, 3);
  const options = {
    ...smallMirrorOptions({ seed, legs: 2 }),
    sectors: REGIONS * REGION_SECTORS,
    zeroed: true,
    cleanAfterMs: 3 * TICK_MS,
    frequentMisses: 2,
    maxDirtyRegions: isLimited ? MAX_DIRTY_REGIONS : 0,
  };
  return runScenario(options, trace, (sim) => {
    sim.start();
    const written = new Set(writeScattered(sim, prng, 4));
    const missesBefore = sim.daemon.mirror.dirtyLog.areaPolicy.missCount;
    const recent = writeScattered(sim, prng, 8);
    for (const region of recent) written.add(region);
    const { dirtyLog } = sim.daemon.mirror;
    const misses = dirtyLog.areaPolicy.missCount - missesBefore;
    // The writes of the last three ticks and of the pass in progress may exceed the limit.
    const allowedDirty = MAX_DIRTY_REGIONS + 5 * WRITES_PER_TICK;
    if (isLimited) check(dirtyLog.dirtyCount <= allowedDirty, 'too many regions are dirty');
    else check(misses <= recent.length / 4, `${misses} of ${recent.length} writes had to wait`);
    checkNeverWritten(sim, written);
    prng.pick([endLoad, crash, failLeg])(sim, written, prng);
    sim.readAll();
    sim.stopCleanly();
  });
}

/** Writes random regions, one at a time, for `ticks` ticks of the cleaner. Returns the regions. */
function writeScattered(sim: Simulation, prng: Prng, ticks: number): number[] {
  return Array.from({ length: ticks * WRITES_PER_TICK }, () => {
    const region = prng.below(REGIONS);
    sim.writeRegion(region);
    while (sim.inFlightOps.size > 0) sim.advance();
    sim.advanceTime(TICK_MS / WRITES_PER_TICK);
    return region;
  });
}

/** Checks that the areas shrink, and that the legs store which regions were never written. */
function endLoad(sim: Simulation, written: ReadonlySet<number>): void {
  sim.advanceTime(SHRINK_TICKS * TICK_MS);
  const { dirtyCount, areaPolicy } = sim.daemon.mirror.dirtyLog;
  check(dirtyCount === 0, `${dirtyCount} regions are still dirty after the load`);
  check(areaPolicy.areaRegions === 1, 'the areas are still enlarged after the load');
  sim.crash(true);
  sim.restart(sim.present);
  checkNeverWritten(sim, written);
}

/** Cuts the power during some writes. The checkers then require the legs to agree. */
function crash(sim: Simulation, _: ReadonlySet<number>, prng: Prng): void {
  for (let i = 0; i < 4; i += 1) sim.writeRegion(prng.below(REGIONS));
  sim.advanceBy(prng.below(30));
  sim.crash(true);
  sim.restart(sim.present);
}

/** Checks that a leg that fails under load needs only regions that were written recently. */
function failLeg(sim: Simulation, _: ReadonlySet<number>, prng: Prng): void {
  // The legs are flushed at least every six ticks.
  const recent = new Set(writeScattered(sim, prng, 8));
  const leg = at(sim.daemon.mirror.legs, 1);
  ejectLegManually(sim.daemon.mirror, leg);
  for (const region of writeScattered(sim, prng, 1)) recent.add(region);
  for (let region = 0; region < REGIONS; region += 1)
    check(recent.has(region) || !leg.outOfSync.test(region), `the leg needs region ${region}`);
}

function checkNeverWritten(sim: Simulation, written: ReadonlySet<number>): void {
  for (let region = 0; region < REGIONS; region += 1) {
    const readsZeros = sim.daemon.mirror.dirtyLog.readsZeros(region);
    const claim = readsZeros ? 'never written' : 'written';
    check(readsZeros !== written.has(region), `region ${region} wrongly counts as ${claim}`);
  }
}

function check(condition: boolean, problem: string): void {
  if (!condition) throw new SimFailure('B1', problem);
}
