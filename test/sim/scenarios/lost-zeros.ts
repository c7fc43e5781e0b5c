/*
 * A simulator scenario in which a superblock update fails on all legs, while the zeros for a first write are in
 * their caches. The update's FUA may have lost the zeros (invariant D8), although no leg is blamed for the error
 * and the next flush succeeds. The disks' former content must not appear beside the write (invariant I22).
 */
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { smallMirrorOptions } from '../harness/options.ts';
import { runScenario, type SimResult } from '../harness/scenario.ts';
import type { Trace } from '../harness/simulation.ts';

const REGION_SECTORS = 128;
const SECTORS = 4 * REGION_SECTORS;
const BLOCK_SECTORS = 8;
const DELAY_MS = 200;

export function runLostZeros(seed: number, trace: Trace = null): SimResult {
  const options = {
    ...smallMirrorOptions({ seed, legs: 1 + (seed % 3) }),
    atlas: 'broken' as const,
    regionSectors: REGION_SECTORS,
    sectors: SECTORS,
    zeroed: true,
    zeroesLazily: true,
    // The lowest rate keeps the background zeroing away from the last region.
    resyncRate: { min: 1, max: 1 },
  };
  return runScenario(options, trace, (sim) => {
    const sector = SECTORS - BLOCK_SECTORS;
    sim.start();
    sim.runUntilIdle();
    // The client's data follows the zeros, and its delay postpones their flush.
    for (const { faults } of sim.disks)
      faults.addDelay({ first: sector, last: sector, delayUs: 1000 * DELAY_MS, remaining: 1 });
    sim.submit({ op: REQ_OP.WRITE, flags: REQ_FLAG.NONE, sector, sectors: BLOCK_SECTORS });
    sim.advanceTime(DELAY_MS / 2);
    for (const { faults, metadataStart: first, sectors } of sim.disks)
      faults.add({ kind: 'write', first, last: sectors - 1, errno: ERRNO.EIO, remaining: 1 });
    sim.daemon.mirror.updateQueue.requestUpdate();
    sim.advanceTime(DELAY_MS / 4);
    for (const { medium } of sim.disks) medium.evictLostBlocks();
    sim.runUntilIdle();
    sim.crash(true);
    sim.restart(sim.present);
    sim.readAll();
  });
}
