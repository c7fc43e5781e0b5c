/*
 * Simulator checkers for the five invariants on the data that reads return. The reference model
 * (model/model.ts) gives a verdict for each sector of a completed read, and each verdict other than
 * `allowed` violates one of these invariants.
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
          `${String(op)}: sector ${sector} read ${value}, of ${model.describe(sector)}`,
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
    'a read returns, per sector, the latest write acknowledged before it began, or one concurrent with it',
  ),
  createReadChecker(
    'I2',
    'unseen',
    'once a read has returned a value, no later read returns an older one, also across a crash of the daemon',
  ),
  createReadChecker(
    'I3',
    'lost',
    'after a power cut a flushed sector holds that value or a later one, an unflushed one the old or any newer issued',
  ),
  createReadChecker(
    'I6',
    'flipped',
    'after an unclean stop two reads of one sector give the same value, from whatever leg',
  ),
  createReadChecker('I15', 'invented', 'no read returns bytes that nobody has written there'),
];
