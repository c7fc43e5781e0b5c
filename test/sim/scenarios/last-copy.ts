// A simulator scenario for invariant I10, in which metadata writes fail on the leg that has the
// only readable copy of a sector. The resync is paused, so that the other legs stay unrepaired
// while clients write. No request may fail, and the leg must be ejected after the repair.
import { ERRNO } from '../../../core/base/errno.ts';
import { Prng } from '../../support/util/prng.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { locateSuperblocks } from '../../../core/mirror/format/layout.ts';
import { fail, getInSyncLegs } from '../checkers/checker.ts';
import { lastCopyChecker } from '../checkers/i10-last-copy.ts';
import { smallMirrorOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import type { Simulation, Trace } from '../harness/simulation.ts';
import { at } from '../util/at.ts';

const REGIONS = 4;
/** The leg with the last copy of sector 0. The other sector of region 0 is readable on all legs. */
const HOLDER = 0;

/** Runs the scenario. The seed selects the number of legs, the fault, the writes and the ending. */
export function runLastCopy(seed: number, trace: Trace = null): SimResult {
  const prng = new Prng(seed + 2 ** 53 - 2 ** 35);
  // A nonzero `metaFaultEvery` tells the checkers that metadata writes may fail.
  const options = {
    ...smallMirrorOptions({ seed, legs: prng.between(2, 3) }),
    metaFaultEvery: 1,
  };
  return runScenario(options, trace, (sim) => {
    sim.onOpDone = (op) => {
      if (op.error !== ERRNO.OK) fail(lastCopyChecker, `${String(op)} failed`);
    };
    sim.start();
    for (let region = 0; region < REGIONS; region += 1) writeAndClean(sim, region);
    sim.daemon.mirror.resync.pauseManually();
    for (const { faults } of sim.disks.slice(HOLDER + 1)) faults.addBadBlocks(0, 0);
    while (
      sim.daemon.mirror.legs.some(({ slot, outOfSync }) => slot !== HOLDER && !outOfSync.test(0))
    )
      sim.readAll();
    const image = at(sim.disks, HOLDER).medium.captureImage();
    failMetadataWrites(sim, prng);
    for (let i = prng.between(1, 4); i > 0; i -= 1) writeAndClean(sim, prng.below(REGIONS));
    sim.readAll();
    if (prng.ratio(1, 2)) repair(sim);
    else crashAndReAdd(sim, prng, image);
    sim.stopCleanly();
  });
}

/** Writes the second sector of a region, and waits until the region is clean again. */
function writeAndClean(sim: Simulation, region: number): void {
  const sector = region * sim.options.regionSectors + 1;
  sim.submit({ op: REQ_OP.WRITE, flags: REQ_FLAG.FUA, sector, sectors: 1 });
  sim.runUntilIdle();
  sim.runUntil(() => sim.daemon.mirror.dirtyLog.dirtyCount === 0, 'the region stays dirty');
}

/** Makes writes to the bitmap, a superblock copy or all metadata fail, once or permanently. */
function failMetadataWrites({ disks, metadataStart }: Simulation, prng: Prng): void {
  const { faults, formattedSectors } = at(disks, HOLDER);
  const { a, b } = locateSuperblocks(formattedSectors);
  const range = prng.pick([
    { first: metadataStart, last: b - 1 },
    { first: a, last: a },
    { first: b, last: b },
    { first: metadataStart, last: formattedSectors - 1 },
  ]);
  const errno = prng.pick([ERRNO.EIO, ERRNO.ENOSPC]);
  faults.add({ kind: 'write', ...range, errno, remaining: prng.pick([1, Infinity]) });
}

function repair(sim: Simulation): void {
  sim.daemon.mirror.resync.resumeManually();
  const holder = at(sim.daemon.mirror.legs, HOLDER);
  sim.runUntil(() => !holder.isActive, 'the failing leg is never ejected');
  sim.readAll();
}

/**
 * Crashes during the repair, and re-adds the leg without faults. The leg has received writes but no
 * superblock since `image` was taken, so a leg that is restored from that image looks the same.
 */
function crashAndReAdd(sim: Simulation, prng: Prng, image: Uint32Array): void {
  sim.daemon.mirror.resync.resumeManually();
  sim.advanceBy(prng.below(12));
  const isPowerCut = prng.ratio(1, 2);
  sim.crash(isPowerCut);
  for (const { faults } of sim.disks) {
    faults.clear();
    faults.clearBadBlocks();
  }
  if (isPowerCut) at(sim.disks, HOLDER).medium.restoreImage(image);
  sim.native.reAddRequests.add(HOLDER);
  sim.restart(sim.present);
  sim.runUntil(() => getInSyncLegs(sim).includes(HOLDER), 'the re-added leg never becomes in-sync');
  sim.readAll();
}
