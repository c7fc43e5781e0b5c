import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { ZEROS, type SectorValue } from '../model/content.ts';
import type { Simulation } from '../harness/simulation.ts';
import { fail, getUpToDateLegs, hasNoWriteInFlight, readVisible, type Checker } from './checker.ts';

export const zeroesChecker: Checker = {
  name: 'I17',
  description: 'after WRITE_ZEROES every leg holds zeros; after DISCARD all legs hold the same',
  onOpDone(sim, op) {
    const isZeroing = op.op === REQ_OP.WRITE_ZEROES || op.op === REQ_OP.DISCARD;
    if (!isZeroing || op.error !== ERRNO.OK) return;
    for (let sector = op.sector; sector < op.sector + op.sectors; sector += 1) {
      if (!hasNoWriteInFlight(sim, sector)) continue;
      const visible = getUpToDateLegs(sim, sector).map((leg) => readVisible(sim, leg, sector));
      const allowsAnyValue = op.op === REQ_OP.DISCARD || isOverwritten(sim, sector, visible[0]);
      const expected = allowsAnyValue ? visible[0] : ZEROS;
      if (visible.every((value) => value === expected)) continue;
      fail(zeroesChecker, `${String(op)}: sector ${sector} shows ${visible.join(', ')}`);
    }
  },
};

/** Over a connection the answer comes late: another write may have ended since. */
function isOverwritten(sim: Simulation, sector: number, visible: SectorValue | undefined): boolean {
  return sim.frontend !== null && visible !== undefined && sim.model.allows(sector, visible);
}
