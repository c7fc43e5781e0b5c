/*
 * Simulator checker for invariant I9: once faults stop, every resync finishes, every replaced leg
 * is removed, and all in-sync legs hold identical data.
 */

import { at } from '../util/at.ts';
import { fail, getInSyncLegs, readVisible, type Checker, isListedAsBad } from './checker.ts';

export const convergenceChecker: Checker = {
  name: 'I9',
  description: 'once faults stop, all legs become identical, even under continuous writes',
  onConverged(sim) {
    const { mirror } = sim.daemon;
    const resyncing = mirror.legs.filter((leg) => leg.reportedState === 'resyncing');
    if (resyncing.length > 0)
      fail(convergenceChecker, `${at(resyncing, 0).name} never finished its resync`);
    for (const { name, state, replaces } of mirror.legs) {
      const replaced = mirror.legs.find(({ slot }) => slot === replaces);
      if (state !== 'in-sync' || replaced === undefined) continue;
      fail(
        convergenceChecker,
        `${name} is in sync, but the replaced leg ${replaced.name} was not removed`,
      );
    }
    if (mirror.zeroing.isRecorded && mirror.legs.every(({ state }) => state === 'in-sync'))
      fail(convergenceChecker, 'the zeroing never finished');
    const [first = 0, ...others] = getInSyncLegs(sim);
    for (let sector = 0; sector < sim.options.sectors; sector += 1) {
      const visible = readVisible(sim, first, sector);
      const different = others.find((leg) => readVisible(sim, leg, sector) !== visible);
      if (different === undefined || isListedAsBad(sim, sector)) continue;
      const pair = `${visible} and ${readVisible(sim, different, sector)}`;
      fail(convergenceChecker, `legs ${first} and ${different} hold ${pair} in sector ${sector}`);
    }
  },
};
