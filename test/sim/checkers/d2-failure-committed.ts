/*
 * Simulator checker for invariant D2: a write that missed a leg is acknowledged only after all
 * remaining legs have recorded that leg's failure.
 *
 * Assembly is the decision at startup, based on the superblocks, which legs are in sync. An update
 * is one write of the leg states to the superblocks, and it has committed once all in-sync legs
 * store it.
 *
 * The checkers for I4 (flushed data is durable on each in-sync leg) and I5 (any in-sync leg
 * suffices for a restart) examine the legs that are in sync when all disks are assembled together.
 * That assembly follows the newest superblock, even if the superblock reached only one leg, so
 * those checkers cannot tell whether an update has committed. This checker examines the legs that
 * an assembly without the newest superblock would also trust.
 *
 * Example: the superblock of A lists A and B as in-sync and C as failed, but B still holds the
 * previous superblock, which lists all three as in-sync. B and C can be assembled without A, and A
 * is later resynced from them. C must therefore hold everything that has been acknowledged.
 */
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { findLegEntry } from '../../../core/mirror/format/superblock.ts';
import { at } from '../util/at.ts';
import type { Simulation } from '../harness/simulation.ts';
import {
  fail,
  hasUndetectedLoss,
  isContentSwapped,
  hasNoWriteInFlight,
  readVisible,
  forEachPossibleValue,
  type Checker,
  isListedAsBad,
} from './checker.ts';

export const failureCommittedChecker: Checker = {
  name: 'D2',
  description:
    'a request that missed a leg is acknowledged only after all in-sync legs record that',
  onOpDone(sim, op) {
    if (op.error !== ERRNO.OK) return;
    const isFlush = op.op === REQ_OP.FLUSH;
    const mustBeDurable = isFlush || (op.flags & REQ_FLAG.FUA) !== 0;
    const first = isFlush ? 0 : op.sector;
    const end = isFlush ? sim.options.sectors : op.sector + op.sectors;
    for (const { disk, listedBy } of findDisksListedByLaggingLegs(sim)) {
      if (!at(sim.present, disk) || hasUndetectedLoss(sim, disk) || isContentSwapped(sim, disk))
        continue;
      for (let sector = first; sector < end; sector += 1) {
        if (holdsSector(sim, disk, sector, mustBeDurable)) continue;
        fail(
          failureCommittedChecker,
          `leg ${disk} is missing acknowledged data in sector ${sector}, ` +
            `but the superblock of leg ${listedBy} still lists the leg as in-sync`,
        );
      }
    }
  },
};

/**
 * Returns the disks that an assembly without the newest superblock could treat as in-sync. These
 * are the disks that a lagging leg lists as in-sync. A lagging leg is in-sync according to the
 * newest superblock, but still stores an older one. `listedBy` is the disk of the lagging leg.
 *
 * Returns an empty list if assembly would be refused.
 */
function findDisksListedByLaggingLegs({
  native,
  disks,
}: Simulation): { disk: number; listedBy: number }[] {
  const assembly = native.planAssembly(disks.map((_, disk) => disk));
  if (assembly.kind === 'refused') return [];
  return assembly.legs.flatMap(({ entry, onDisk, state, input: listedBy }) => {
    const hasNewest =
      state === 'in-sync' && onDisk?.superblock.generation === assembly.authoritative.generation;
    const isLagging = entry.state === 'in-sync' && !hasNewest;
    if (!isLagging || onDisk === null || listedBy === null) return [];
    return assembly.legs.flatMap(({ entry: { uuid }, input: disk }) =>
      disk !== null && findLegEntry(onDisk.superblock, uuid)?.state === 'in-sync'
        ? [{ disk, listedBy }]
        : [],
    );
  });
}

/**
 * Returns true if the disk shows a value that the reference model allows in the sector. That
 * comparison is skipped while a write to the sector is in flight. With `mustBeDurable`, every value
 * that a power cut could leave there must be allowed too.
 */
function holdsSector(
  sim: Simulation,
  disk: number,
  sector: number,
  mustBeDurable: boolean,
): boolean {
  const { model } = sim;
  if (isListedAsBad(sim, sector)) return true;
  if (hasNoWriteInFlight(sim, sector) && !model.allows(sector, readVisible(sim, disk, sector)))
    return false;
  if (!mustBeDurable) return true;
  let isDurable = true;
  forEachPossibleValue(sim, disk, sector, (value) => {
    isDurable &&= model.allowsAfterPowerCut(sector, value);
  });
  return isDurable;
}
