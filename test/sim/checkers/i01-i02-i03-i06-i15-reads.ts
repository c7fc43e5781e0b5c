import type { Verdict } from '../model/model.ts';
import { fail, type Checker } from './checker.ts';

/** The model has judged each sector of a read; each bad verdict is a law of its own. */
function readLaw(name: string, bad: Verdict, sentence: string): Checker {
  const law: Checker = {
    name,
    sentence,
    opEnded({ model }, op) {
      const index = op.verdicts.indexOf(bad);
      if (index < 0) return;
      op.eachRead((sector, value) => {
        if (sector !== op.sector + index) return;
        fail(law, `${String(op)}: sector ${sector} read ${value}, of ${model.describe(sector)}`);
      });
    },
  };
  return law;
}

export const READ_LAWS: readonly Checker[] = [
  readLaw(
    'I1',
    'stale',
    'a read returns, per sector, the latest write acknowledged before it began, or one concurrent with it',
  ),
  readLaw(
    'I2',
    'unseen',
    'once a read has returned a value, no later read returns an older one, also across a crash of the daemon',
  ),
  readLaw(
    'I3',
    'lost',
    'after a power cut a flushed sector holds that value or a later one, an unflushed one the old or any newer issued',
  ),
  readLaw(
    'I6',
    'flipped',
    'after an unclean stop two reads of one sector give the same value, from whatever leg',
  ),
  readLaw('I15', 'invented', 'no read returns bytes that nobody has written there'),
];
