/*
 * Simulator checker for invariant I17: after a successful WRITE_ZEROES, all up-to-date legs read
 * zeros. After a successful DISCARD they may read any value, but all must read the same one. A leg
 * is up to date in a region if the mirror's in-memory bitmaps say that the leg has a current copy
 * of the region. Sectors with a write in flight are skipped.
 */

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

/**
 * Returns true if a later write can explain the visible value. Over an NBD connection the reply
 * takes time to arrive, so another write may have completed in the meantime. Always returns false
 * in runs without NBD clients.
 */
function isOverwritten(sim: Simulation, sector: number, visible: SectorValue | undefined): boolean {
  return sim.frontend !== null && visible !== undefined && sim.model.allows(sector, visible);
}
