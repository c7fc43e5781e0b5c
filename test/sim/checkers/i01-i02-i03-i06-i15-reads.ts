/*
 * Simulator checkers for the five invariants on the data that reads return. The reference model
 * (model/model.ts) tracks the values that each sector may hold, and gives a verdict for each sector
 * of a completed read. Each verdict other than `allowed` violates one invariant:
 *
 * - `stale` (I1): an acknowledged write had superseded the value.
 * - `unseen` (I2): an earlier read had already returned a newer value.
 * - `lost` (I3): the value had been durably superseded, but came back after a power cut.
 * - `flipped` (I6): a crash left the value uncertain, and an earlier read returned another one.
 * - `invented` (I15): the value was never written to the sector.
 */

import type { ReadVerdict } from '../model/model.ts';
import { fail, type Checker } from './checker.ts';

/** Returns a checker that fails if any sector of a read has the verdict `badVerdict`. */
function createReadChecker(name: string, badVerdict: ReadVerdict, description: string): Checker {
  const checker: Checker = {
    name,
    description,
    onOpDone({ model }, op) {
      const index = op.verdicts.indexOf(badVerdict);
      if (index < 0) return;
      op.forEachReadSector((sector, value) => {
        if (sector !== op.sector + index) return;
        fail(
          checker,
          `${String(op)}: sector ${sector} read ${value}; model: ${model.describe(sector)}`,
        );
      });
    },
  };
  return checker;
}

export const READ_CHECKERS: readonly Checker[] = [
  createReadChecker(
    'I1',
    'stale',
    'a read returns the latest write that was acknowledged before it began, or a concurrent write',
  ),
  createReadChecker(
    'I2',
    'unseen',
    'once a read has returned a value, no later read returns an older one, even after a daemon crash',
  ),
  createReadChecker(
    'I3',
    'lost',
    'after a power cut, a sector holds its last flushed value or one that was written later',
  ),
  createReadChecker(
    'I6',
    'flipped',
    'after a crash, two reads of a sector return the same value, whichever legs serve them',
  ),
  createReadChecker(
    'I15',
    'invented',
    'a read never returns data that was not written to that sector',
  ),
];
