// Mutants (injected bugs, see inject.ts) for the order and the errors of bitmap writes.
import { ERRNO } from '../../../core/base/errno.ts';
import { DirtyLog } from '../../../core/mirror/bitmap/write-intent.ts';
import { LegBitmapStore } from '../../../core/mirror/bitmap/leg-store.ts';
import { BitmapBarrier } from '../../../core/mirror/superblock/bitmap-barrier.ts';
import { ejectLegManually, reAddLeg } from '../../../core/mirror/legs/membership.ts';
import { convergenceChecker } from '../checkers/i09-convergence.ts';
import { SimFailure } from '../harness/failure.ts';
import { smallMirrorOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import { at } from '../util/at.ts';
import { patchMethod, mutantFactory, type Mutant } from './inject.ts';

/**
 * Fails the bitmap write that marks a region as dirty, and cuts the power when the client's write
 * to that region has completed. If the data was written without its dirty bit, the power cut can
 * leave the legs different, and no resync repairs them. Random runs almost never get there.
 */
function runCrashAfterFailedBitmapWrite(seed: number): SimResult {
  const options = smallMirrorOptions({ seed, legs: 2 });
  return runScenario({ ...options, atlas: 'broken', cleanAfterMs: 5000 }, null, (sim) => {
    sim.start();
    // Wait for the cleaner, because a write to a dirty region needs no bitmap write.
    sim.advanceTime(10_000);
    // Write another region first, so that the superblock already records the mirror as dirty.
    sim.writeRegion(0);
    sim.runUntilIdle();
    for (const { faults, sectors } of sim.disks) {
      const metadata = { first: sim.metadataStart, last: sectors - 1 };
      faults.add({ kind: 'write', ...metadata, errno: ERRNO.EIO, remaining: 1 });
    }
    sim.writeRegion(2);
    sim.runUntilIdle();
    sim.crash(true);
    sim.restart(sim.present);
    sim.advanceTime(10_000);
    convergenceChecker.onConverged?.(sim);
  });
}

/**
 * Re-adds a leg that needs a full resync, and cuts the power as soon as that is recorded. The leg
 * must still need all regions afterward. Random runs rarely crash within this short window.
 */
function runCrashAfterReAdd(seed: number): SimResult {
  const options = smallMirrorOptions({ seed, legs: 2 });
  return runScenario({ ...options, cleanAfterMs: 5000 }, null, (sim) => {
    sim.start();
    const { mirror } = sim.daemon;
    const leg = at(mirror.legs, 1);
    // Wait for the cleaner, because a leg receives all dirty regions in any case.
    sim.advanceTime(10_000);
    ejectLegManually(mirror, leg);
    sim.runUntilIdle();
    mirror.resync.pauseManually();
    const errnos: number[] = [];
    reAddLeg(mirror, leg, at(sim.disks, 1), false, (errno) => errnos.push(errno));
    while (errnos.length === 0) sim.advance();
    sim.crash(true);
    sim.restart(sim.present);
    if (at(sim.daemon.mirror.legs, 1).outOfSync.count < mirror.regions)
      throw new SimFailure('I8', 'a crash has cut the full resync of a leg short');
  });
}

export const BITMAP_WRITE_MUTANTS: readonly Mutant[] = [
  mutantFactory(runCrashAfterFailedBitmapWrite)(
    'write data although setting the dirty bit failed',
    4,
    () => patchMethod(DirtyLog.prototype, 'onWriteDone', (_, call) => call(ERRNO.OK)),
  ),
  mutantFactory(runCrashAfterReAdd)(
    'record a leg as resyncing before its out-of-sync bitmap is written',
    1,
    () =>
      patchMethod<BitmapBarrier, [unknown, unknown, (errno: number) => void]>(
        BitmapBarrier.prototype,
        'write',
        (_, __, [, , done]) => done(0),
      ),
  ),
  mutantFactory(runCrashAfterFailedBitmapWrite)('ignore a failed bitmap write', 4, () =>
    patchMethod(LegBitmapStore.prototype, 'getTargetErrno', () => 0),
  ),
];
