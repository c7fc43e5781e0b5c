// A simulator scenario in which a leg is backed up while the mirror is being written, so that the
// copy's data is older than its metadata. After a power cut, the leg is restored from that copy.
// Reads must still return current data, which the simulation's checkers verify.
//
// The copy's bitmap may show regions as clean whose data the copy has missed, so the mirror must
// recognize from the copy's older superblock that the leg was restored. For this purpose, the
// mirror rewrites ("refreshes") its superblocks with a higher sequence number at regular intervals
// while clients write.
import { Prng } from '../../support/util/prng.ts';
import { REQ_FLAG } from '../../../core/block/op.ts';
import { at } from '../util/at.ts';
import { smallMirrorOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import type { Trace, Simulation } from '../harness/simulation.ts';

const LEGS = 2;
const REGIONS = 4;
/** Long enough for a superblock refresh, which happens every 2 ms with these options. */
const SUPERBLOCK_REFRESH_MS = 5;

/** Runs the scenario. The seed selects the copied leg and the writes. */
export function runLiveCopy(seed: number, trace: Trace = null): SimResult {
  const prng = new Prng(seed + 2 ** 53 - 2 ** 32);
  return runScenario(smallMirrorOptions({ seed, legs: LEGS }), trace, (sim) => {
    sim.start();
    for (let region = 0; region < REGIONS; region += 1) sim.writeRegion(region, REQ_FLAG.FUA);
    sim.runUntilIdle();
    const { medium } = at(sim.disks, prng.below(LEGS));
    const copy = medium.captureImage();
    // Simulate a backup that copies the data first and the metadata last, and write some regions in
    // between. Those regions may be clean again by the time that the metadata is copied.
    for (let i = prng.below(4); i > 0; i -= 1) {
      sim.writeRegion(prng.below(REGIONS), REQ_FLAG.FUA);
    }
    if (prng.ratio(1, 2)) while (sim.daemon.mirror.dirtyLog.dirtyCount > 0) sim.advance();
    copy.set(medium.captureImage().subarray(sim.metadataStart), sim.metadataStart);
    writeContinuously(sim, prng.below(REGIONS));
    sim.crash(true);
    medium.restoreImage(copy);
    sim.log(() => 'a leg is restored from the copy');
    sim.restart(sim.present);
    for (let i = 0; i < LEGS; i += 1) sim.readAll();
    sim.stopCleanly();
  });
}

/** Keeps one write to the region in flight until the superblock has been refreshed. */
function writeContinuously(sim: Simulation, region: number): void {
  const untilMs = sim.clock.nowMs() + SUPERBLOCK_REFRESH_MS;
  while (sim.clock.nowMs() < untilMs) {
    if (sim.inFlightOps.size === 0) sim.writeRegion(region, REQ_FLAG.FUA);
    sim.advance();
  }
}
