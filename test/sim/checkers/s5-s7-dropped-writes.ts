/*
 * Simulator checkers for disks that acknowledge writes without storing them. The other checkers require
 * equal legs, so ../scenarios/dropped-writes.ts pauses those and calls these.
 */

import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { getMirrorStatus } from '../../../core/mirror/status.ts';
import { SimFailure } from '../harness/failure.ts';
import type { Simulation } from '../harness/simulation.ts';
import type { ClientOp } from '../model/client-op.ts';
import type { SectorValue } from '../model/content.ts';
import { getDiskIndex } from '../util/disk-index.ts';
import { readVisible } from './checker.ts';

/** S5: a read returns the latest data. Only a block without a provably correct copy may fail. */
export function checkLatestData(op: ClientOp, mayFail: boolean): void {
  if (op.error !== ERRNO.OK) {
    if (!mayFail) throw new SimFailure('S5', `${String(op)} failed with errno ${op.error}`);
  } else if (op.op === REQ_OP.READ && op.verdicts.some((verdict) => verdict !== 'allowed'))
    throw new SimFailure('S5', `${String(op)} returned outdated or foreign data`);
}

/** S5: after a repair, every in-sync leg holds the latest data, and nothing is reported any longer. */
export function checkRepaired(sim: Simulation): void {
  const { mirror } = sim.daemon;
  for (const { name } of mirror.legs.filter(({ state }) => state === 'in-sync')) {
    for (let sector = 0; sector < mirror.sectors; sector += 1) {
      if (!sim.model.allows(sector, readVisible(sim, getDiskIndex(name), sector)))
        throw new SimFailure('S5', `${name} holds wrong data in sector ${sector} after the repair`);
    }
  }
  const { reason, scrub } = getMirrorStatus(mirror);
  if (reason !== null || scrub?.mismatchedBytes !== 0)
    throw new SimFailure('S5', 'the status reports damage after the repair');
}

/** S6: a conflict appears in an event and in the status. */
export function checkConflictReported(sim: Simulation, events: ReadonlySet<string>): void {
  const { reason } = getMirrorStatus(sim.daemon.mirror);
  if (!events.has('legs-conflict')) throw new SimFailure('S6', 'no event reports the conflict');
  if (reason?.code !== 'unrecoverable-corruption' || reason.hasConflict !== true)
    throw new SimFailure('S6', 'the status does not report the conflict');
}

/** S7: none of the `disks` holds `foreign`, the content that some disk had before it became a leg. */
export function checkNoForeignData(
  sim: Simulation,
  disks: readonly number[],
  foreign: SectorValue,
): void {
  for (const disk of disks) {
    for (let sector = 0; sector < sim.options.sectors; sector += 1) {
      if (readVisible(sim, disk, sector) === foreign)
        throw new SimFailure('S7', `leg ${disk} holds a disk's former content in sector ${sector}`);
    }
  }
}
