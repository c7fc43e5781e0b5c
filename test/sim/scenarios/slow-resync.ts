// Two simulator scenarios for a long full resync of leg 1:
//
// - The target disk accepts writes into its cache faster than it can write them back. Client
//   flushes must not wait long behind the resync's data.
// - The daemon crashes repeatedly, each time before a resync from the beginning could finish. The
//   resync must resume where it stopped.
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { at } from '../util/at.ts';
import { SimFailure } from '../harness/failure.ts';
import { smallMirrorOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import type { Trace, Simulation } from '../harness/simulation.ts';

const REGION_SECTORS = 1024;
const REGIONS = 64;
/** At this writeback rate, writing the whole leg takes two seconds. */
const SLOW_BYTES_PER_MS = 16_000;
const MAX_LATENCY_MS = 1000;
/** At this rate, a full resync takes 16 seconds. */
const RESYNC_BYTES_PER_SECOND = 2 ** 21;
const UPTIME_MS = 4000;
const MAX_RESTARTS = 16;

/**
 * Runs the slow-disk scenario for odd seeds and the crash scenario for even seeds. If the seed is a
 * multiple of 4, the crashes are power cuts.
 */
export function runSlowResync(seed: number, trace: Trace = null): SimResult {
  const isSlow = seed % 2 === 1;
  const options = {
    ...smallMirrorOptions({ seed, legs: 2 }),
    initialInSyncLegs: [0],
    regionSectors: REGION_SECTORS,
    sectors: REGION_SECTORS * REGIONS,
    blockSizes: [4096, 4096],
    cleanAfterMs: 1000,
    resyncRate: { min: RESYNC_BYTES_PER_SECOND, max: isSlow ? Infinity : RESYNC_BYTES_PER_SECOND },
  };
  return runScenario(options, trace, (sim) => {
    // Disable the data model, because only timing matters here. Scenarios in other files check the
    // data.
    sim.isModelDisabled = true;
    sim.start();
    if (isSlow) resyncToSlowDisk(sim);
    else resyncAcrossCrashes(sim, seed % 4 === 0);
    sim.stopCleanly();
  });
}

function isFullySynced({ daemon }: Simulation): boolean {
  return daemon.mirror.legs.every(({ reportedState: state }) => state === 'in-sync');
}

/**
 * Limits the writeback rate of leg 1, and submits a FUA write and a flush every 50 ms until the
 * resync has finished. Fails the run if a request takes longer than `MAX_LATENCY_MS`.
 */
function resyncToSlowDisk(sim: Simulation): void {
  at(sim.disks, 1).faults.bytesPerMs = SLOW_BYTES_PER_MS;
  for (let write = 0; !isFullySynced(sim); write += 1) {
    const sector = ((write * 7) % REGIONS) * REGION_SECTORS;
    // Check the latency of a FUA write and a FLUSH. Both also go to the resyncing leg, which must
    // first write back the resync's cached data.
    submitAndCheckLatency(sim, REQ_OP.WRITE, sector, 8, REQ_FLAG.FUA);
    submitAndCheckLatency(sim, REQ_OP.FLUSH, 0, 0);
    sim.advanceTime(50);
  }
}

/**
 * Submits a WRITE or FLUSH, waits for it, and fails the run if it took longer than
 * `MAX_LATENCY_MS`.
 */
function submitAndCheckLatency(
  sim: Simulation,
  op: 1 | 2,
  sector: number,
  sectors: number,
  flags = 0,
): void {
  const submittedMs = sim.clock.nowMs();
  sim.submit({ op, flags, sector, sectors });
  while (sim.inFlightOps.size > 0) sim.advance();
  const latencyMs = sim.clock.nowMs() - submittedMs;
  if (latencyMs > MAX_LATENCY_MS)
    throw new SimFailure('liveness', `a request waited ${latencyMs.toFixed(0)} ms for the resync`);
}

/**
 * Crashes and restarts the daemon every `UPTIME_MS` until the resync has finished. Fails the run
 * after `MAX_RESTARTS` restarts.
 */
function resyncAcrossCrashes(sim: Simulation, isPowerCut: boolean): void {
  for (let restart = 0; restart < MAX_RESTARTS; restart += 1) {
    sim.advanceTime(UPTIME_MS);
    if (isFullySynced(sim)) return;
    sim.crash(isPowerCut);
    sim.restart(sim.present);
  }
  throw new SimFailure('liveness', `the resync is unfinished after ${MAX_RESTARTS} restarts`);
}
