import type { Bio } from '../../../core/block/bio.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { diskOf } from '../util/disk-index.ts';
import type { World } from '../harness/simulation.ts';
import { fail, type Checker } from './checker.ts';

export const staleNeverServed: Checker = {
  name: 'I7',
  sentence: 'a leg that is out, or lacks the region, is never read for a client or for a copy',
};

/** Looks at each bio as it is sent to a leg. */
export function watchLeg(world: World, index: number, bio: Bio): void {
  if (bio.op !== REQ_OP.READ || bio.sector >= world.rawFrom) return;
  const { set } = world.daemon;
  const leg = set.legs.find(({ name }) => diskOf(name) === index);
  const first = set.regionOf(bio.sector - world.options.origin);
  const last = set.regionOf(bio.sector - world.options.origin + bio.sectors - 1);
  // A slow leg that was put out is asked how quick it is: its first block, of which nobody uses the answer.
  const isTrial = world.options.slowLeg !== undefined && bio.sector === world.options.origin;
  const isOut = leg?.isActive !== true && !(isTrial && bio.sectors === set.blockSectors);
  const isLacking = leg?.state === 'resyncing' && leg.outOfSync.anyIn(first, last);
  if (isOut || isLacking) fail(staleNeverServed, `leg ${index} was read in ${first}..${last}`);
}
