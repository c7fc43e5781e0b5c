// A simulator scenario that grows a two-leg mirror under load and interrupts it with a kill or a
// power cut after each possible number of events. The mirror then restarts with both legs, or first
// with one leg and later with both. The simulation's checkers verify every read.
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { MergedBitmap, REGION_STATE } from '../../../core/mirror/format/bitmap-format.ts';
import { locateBitmap } from '../../../core/mirror/format/layout.ts';
import { Prng } from '../../support/util/prng.ts';
import { at } from '../util/at.ts';
import { SimFailure } from '../harness/failure.ts';
import { enlargeLegs, growMirror } from '../harness/grow.ts';
import { smallMirrorOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import type { Trace, Simulation } from '../harness/simulation.ts';

const SECTORS = 32;
const GROWN_SECTORS = 152;
/** Which legs are present at the first restart. */
const PRESENCE_CASES = [
  [true, true],
  [true, false],
  [false, true],
];
/**
 * The crash happens after fewer than this many events. That is enough for the client to have
 * written to the new space in the last cases.
 */
const CRASH_POINTS = 640;
/**
 * The number of distinct cases. The factor 4 stands for two choices: a kill or a power cut, and
 * whether leg 1 has its final size from the start. The cases take turns in which legs are present.
 */
export const GROW_CASES = 4 * CRASH_POINTS;

/** Runs case number `seed % GROW_CASES`. */
export function runGrow(seed: number, trace: Trace = null): SimResult {
  const present = at(PRESENCE_CASES, seed % PRESENCE_CASES.length);
  const events = Math.floor(seed / 4) % CRASH_POINTS;
  const startsLarge = [false, seed % 4 < 2];
  const options = {
    ...smallMirrorOptions({ seed, legs: 2 }),
    regionSectors: 8,
    sectors: SECTORS,
    legTimeoutMs: 0,
    stallEvery: 0,
    keepsChecksums: true,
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
    checkGrownBitmaps(sim);
    sim.restart(present);
    exerciseAndStop(sim);
    if (!present.includes(false)) return;
    sim.restart([true, true]);
    exerciseAndStop(sim);
  });
}

/**
 * Checks that each superblock leads to a valid bitmap, and that the added space is dirty on a grown leg
 * while the other leg has the old size. Reads cannot reveal an invalid bitmap, which only costs a resync.
 */
function checkGrownBitmaps({ disks, native }: Simulation): void {
  const legs = disks.flatMap((disk, i) => {
    const metadata = native.readMetadata(i);
    return metadata.kind === 'superblock' ? [{ disk, ...metadata.superblock }] : [];
  });
  const hasOldLeg = legs.some(({ dataSectors }) => dataSectors === SECTORS);
  for (const { disk, deviceSectors, dataSectors, regionSectors, mirrorUuid } of legs) {
    const regions = dataSectors / regionSectors;
    const bitmap = new MergedBitmap(regions, mirrorUuid, []);
    const bytes = disk.raw.readBytes(disk.medium.visible, locateBitmap(deviceSectors, regions), 1);
    if (!bitmap.mergeSector(bytes, 0, 0))
      throw new SimFailure('D3', `the superblock of ${disk.name} leads to an invalid bitmap`);
    const added = bitmap.states.subarray(SECTORS / regionSectors);
    if (hasOldLeg && added.some((state) => state !== REGION_STATE.DIRTY))
      throw new SimFailure('D3', `the added space is not dirty on ${disk.name}`);
  }
}

/**
 * Starts the growth, and returns without waiting. One write is submitted before the growth, one in
 * each of its pauses, and one afterward. The last write crosses the mirror's old end.
 */
function growUnderLoad(sim: Simulation): void {
  const { device } = sim.daemon;
  const suspendIo = device.suspendIo.bind(device);
  device.suspendIo = (onDrained) => {
    suspendIo(onDrained);
    write(sim, 0, 2, REQ_FLAG.FUA);
  };
  write(sim, 4, 8, REQ_FLAG.NONE);
  growMirror(sim, GROWN_SECTORS, () => write(sim, SECTORS - 4, 40, REQ_FLAG.FUA));
}

/**
 * Reads the whole mirror, submits a FUA write, reads the mirror again, and stops the daemon
 * cleanly.
 */
function exerciseAndStop(sim: Simulation): void {
  sim.readAll();
  write(sim, 2, 4, REQ_FLAG.FUA);
  sim.readAll();
  sim.stopCleanly();
}

function write(sim: Simulation, sector: number, sectors: number, flags: number): void {
  sim.submit({ op: REQ_OP.WRITE, flags, sector, sectors });
}
