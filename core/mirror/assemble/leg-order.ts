/*
 * Orders the in-sync legs of a mirror that starts after a crash (invariant I19).
 *
 * A power cut can leave a leg without the last bitmap write or superblock update. That leg still has every
 * flushed write, so it stays in sync, and may be the only one that can read some block. The same traces
 * remain if a disk has lost its last writes, however. Where dirty blocks differ, the resync therefore takes
 * the data of the leg with the newest metadata. Another leg supplies only the blocks that this leg cannot
 * read, or that the checksums or a majority of the legs disprove.
 *
 * The order is not stored. It is only a precaution, because a disk that has provably lost a write does not
 * stay in sync (../bitmap/sync-marker.ts).
 */

import type { LegPlan } from './select-superblock.ts';

/**
 * Returns the number of in-sync legs that are preferred to `leg`, or 0 if `leg` is not in sync. The newer
 * bitmap decides, and then the newer superblock. A damaged bitmap is evidence neither for nor against a
 * leg, and counts as the newest.
 */
export function computeRank(
  leg: LegPlan,
  legs: readonly LegPlan[],
  bitmapSequenceBySlot: ReadonlyMap<number, number>,
): number {
  if (leg.state !== 'in-sync') return 0;
  const newest = Math.max(0, ...bitmapSequenceBySlot.values());
  const getBitmapSequence = ({ entry }: LegPlan): number =>
    bitmapSequenceBySlot.get(entry.slot) ?? newest;
  const isPreferred = (other: LegPlan): boolean => {
    if (getBitmapSequence(other) !== getBitmapSequence(leg))
      return getBitmapSequence(other) > getBitmapSequence(leg);
    return (other.onDisk?.superblock.sequence ?? 0) > (leg.onDisk?.superblock.sequence ?? 0);
  };
  return legs.filter((other) => other.state === 'in-sync' && isPreferred(other)).length;
}
