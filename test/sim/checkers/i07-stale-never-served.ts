/*
 * Simulator checker for invariant I7: the mirror never uses data from an inactive leg (one that is
 * neither in-sync nor resyncing), or from a region that a resyncing leg has not received yet.
 */

import type { Bio } from '../../../core/block/bio.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { getDiskIndex } from '../util/disk-index.ts';
import type { Simulation } from '../harness/simulation.ts';
import { fail, type Checker } from './checker.ts';

export const noStaleReadChecker: Checker = {
  name: 'I7',
  description: 'an inactive leg or an out-of-sync region is never read for a client or a resync',
};

/**
 * Checks a bio as it is submitted to the disk with this index, and fails the run if the bio reads
 * stale data. Ignores everything except reads of the data area.
 */
export function checkLegRead(sim: Simulation, index: number, bio: Bio): void {
  if (bio.op !== REQ_OP.READ || bio.sector >= sim.metadataStart) return;
  const { mirror } = sim.daemon;
  const leg = mirror.legs.find(({ name }) => getDiskIndex(name) === index);
  const first = mirror.sectorToRegion(bio.sector);
  const last = mirror.sectorToRegion(bio.sector + bio.sectors - 1);
  const isInactive = leg?.isActive !== true;
  const isOutOfSync = leg?.state === 'resyncing' && leg.outOfSync.anyInRange(first, last);
  if (isInactive || isOutOfSync)
    fail(noStaleReadChecker, `leg ${index} was read while stale in regions ${first}..${last}`);
}
