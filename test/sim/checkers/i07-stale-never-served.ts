import type { Bio } from '../../../core/block/bio.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { getDiskIndex } from '../util/disk-index.ts';
import type { Simulation } from '../harness/simulation.ts';
import { fail, type Checker } from './checker.ts';

export const noStaleReadChecker: Checker = {
  name: 'I7',
  description: 'a leg that is out, or lacks the region, is never read for a client or for a copy',
};

/** Looks at each bio as it is sent to a leg. */
export function checkLegRead(sim: Simulation, index: number, bio: Bio): void {
  if (bio.op !== REQ_OP.READ || bio.sector >= sim.metadataStart) return;
  const { mirror } = sim.daemon;
  const leg = mirror.legs.find(({ name }) => getDiskIndex(name) === index);
  const first = mirror.sectorToRegion(bio.sector - sim.options.dataOffset);
  const last = mirror.sectorToRegion(bio.sector - sim.options.dataOffset + bio.sectors - 1);
  // A slow leg that was put out is asked how quick it is: its first block, of which nobody uses the answer.
  const isLatencyProbe = sim.options.slowLeg !== undefined && bio.sector === sim.options.dataOffset;
  const isInactive =
    leg?.isActive !== true && !(isLatencyProbe && bio.sectors === mirror.blockSectors);
  const isOutOfSync = leg?.state === 'resyncing' && leg.outOfSync.anyInRange(first, last);
  if (isInactive || isOutOfSync)
    fail(noStaleReadChecker, `leg ${index} was read in ${first}..${last}`);
}
