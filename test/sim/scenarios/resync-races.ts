// Simulator scenarios for races at the end of a resync, which random workloads rarely hit.
import { REQ_OP } from '../../../core/block/op.ts';
import { ejectLegManually, reAddLeg } from '../../../core/mirror/legs/membership.ts';
import { convergenceChecker } from '../checkers/i09-convergence.ts';
import { smallMirrorOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import type { Trace } from '../harness/simulation.ts';
import { at } from '../util/at.ts';

const RESYNCING = { initialInSyncLegs: [0], cleanAfterMs: 5000 } as const;

/** A client writes and flushes while leg 1 is flushed for its promotion. That leg alone must then have the write. */
export function runFlushDuringPromotion(seed: number, trace: Trace = null): SimResult {
  const options = { ...smallMirrorOptions({ seed, legs: 2 }), ...RESYNCING };
  return runScenario(options, trace, (sim) => {
    sim.start();
    sim.writeRegion(0);
    const leg = at(sim.daemon.mirror.legs, 1);
    const { faults } = at(sim.disks, 1);
    // Only the flush that follows the last copy is slow.
    faults.latencyFactor = 100;
    while (leg.outOfSync.count > 0 || sim.inFlightOps.size > 0) sim.advance();
    faults.latencyFactor = 1;
    sim.writeRegion(0);
    while (sim.inFlightOps.size > 0) sim.advance();
    sim.submit({ op: REQ_OP.FLUSH, flags: 0, sector: 0, sectors: 0 });
    sim.runUntil(() => leg.state === 'in-sync', 'leg 1 is never promoted');
    sim.crash(true);
    sim.restart([false, true]);
    sim.readAll();
  });
}

/**
 * A client's flush skips the resyncing leg 1, and hangs on leg 0. Leg 1 is promoted, and leg 0 then times
 * out. The flush must succeed, and leg 1 alone must have the write.
 */
export function runFlushAcrossPromotion(seed: number, trace: Trace = null): SimResult {
  const base = smallMirrorOptions({ seed, legs: 2 });
  return runScenario({ ...base, ...RESYNCING, anchor: 1, legTimeoutMs: 10_000 }, trace, (sim) => {
    const { faults } = at(sim.disks, 0);
    // A slow copy of the last region keeps leg 1 resyncing until the flush has started.
    at(sim.disks, 1).faults.addDelay({ first: 6, last: 7, delayUs: 200_000, remaining: 1 });
    sim.start();
    sim.writeRegion(0);
    while (sim.inFlightOps.size > 0) sim.advance();
    faults.stallUs = 600_000_000;
    sim.submit({ op: REQ_OP.FLUSH, flags: 0, sector: 0, sectors: 0 });
    faults.stallUs = 0;
    while (sim.inFlightOps.size > 0) sim.advance();
    sim.crash(true);
    sim.restart([false, true]);
    sim.readAll();
  });
}

/** Leg 1 fails while a copy reads, and is re-added while that copy writes to leg 2 alone. */
export function runReAddDuringCopy(seed: number, trace: Trace = null): SimResult {
  const options = { ...smallMirrorOptions({ seed, legs: 3 }), ...RESYNCING };
  return runScenario(options, trace, (sim) => {
    const { mirror } = sim.daemon;
    const leg = at(mirror.legs, 1);
    const disk = at(sim.disks, 1);
    for (const slow of [0, 2])
      at(sim.disks, slow).faults.addDelay({ first: 0, last: 1, delayUs: 200_000, remaining: 1 });
    sim.start();
    sim.advanceTime(50);
    ejectLegManually(mirror, leg);
    sim.advanceTime(250);
    reAddLeg(mirror, leg, disk, false, () => undefined);
    sim.advanceTime(20_000);
    convergenceChecker.onConverged?.(sim);
  });
}
