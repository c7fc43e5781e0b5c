// What a start of all legs decides is held against what was acknowledged: a life whose first superblock came to all of
// its legs may have acknowledged.
import { RULES } from '../../../core/mirror/assemble/select-superblock.ts';
import {
  decide,
  firstState,
  goesBack,
  lifeOf,
  playLives,
  stepsOf,
  type Life,
  type State,
} from './incarnation-model.ts';

const THREE = [0, 1, 2] as const;
const FOUR = [0, 1, 2, 3] as const;

/** Neither goes back to the other. */
function areBeside(one: Life, other: Life): boolean {
  return !goesBack(one, other.run) && !goesBack(other, one.run);
}

/** Both may have acknowledged; or no leg of the one was there in the other, so that nobody can know. */
function mayBeRefused(one: Life, other: Life): boolean {
  if (!areBeside(one, other)) return false;
  if (one.mayAcknowledge && other.mayAcknowledge) return true;
  return one.slots.every((slot) => !other.slots.includes(slot));
}

interface Counts {
  assembled: number;
  apart: number;
  noMember: number;
}

/** What a start of all legs decides, against what was acknowledged. */
function judge(state: State, counts: Counts): void {
  const { legs, lives } = state;
  const assembly = decide(legs, [...legs.keys()]);
  const told = lives.filter(({ mayAcknowledge }) => mayAcknowledge);
  if (assembly.kind === 'refused') {
    if (assembly.reason.startsWith('split brain')) {
      counts.apart += 1;
      const isTrue = lives.some((one) => lives.some((other) => mayBeRefused(one, other)));
      if (!isTrue) throw new Error('a false split brain');
    } else {
      counts.noMember += 1;
    }
    return;
  }
  counts.assembled += 1;
  // Nothing that may have been acknowledged is left out of what rules.
  const life = lifeOf(state, assembly.ruler);
  const lost = told.find(({ run }) => !goesBack(life, run));
  if (lost !== undefined) throw new Error(`life ${lost.run} is lost under ${assembly.ruler.run}`);
  // A member has seen every change of who is in sync. And nobody has put back any leg.
  for (const { state: now, own, isPutBack } of assembly.legs) {
    if (isPutBack) throw new Error('a leg that was never put back');
    if (now !== 'in-sync') continue;
    if (own?.superblock.generation !== assembly.ruler.generation) throw new Error('an old member');
  }
}

function playTwo(begin: State): Counts {
  const counts: Counts = { assembled: 0, apart: 0, noMember: 0 };
  playLives(begin, stepsOf([...begin.legs.keys()]), 2, (state) => judge(state, counts));
  return counts;
}

describe('lives of some legs, in every order and with every end', () => {
  it.each([
    ['three legs', firstState(THREE)],
    ['four legs', firstState(FOUR)],
    ['three legs and one being filled', firstState(FOUR, THREE)],
  ])(
    'never merges two that may both have acknowledged, nor parts two that did not: %s',
    (_, begin) => {
      const counts = playTwo(begin);
      expect(counts.assembled).toBeGreaterThan(100);
      expect(counts.apart).toBeGreaterThan(50);
    },
  );

  it('would be caught by this if it did', () => {
    const { isBehind } = RULES;
    try {
      RULES.isBehind = () => true;
      expect(() => playTwo(firstState(THREE))).toThrow(/is lost under/);
      RULES.isBehind = (other, one) => other.run === one.run;
      expect(() => playTwo(firstState(THREE))).toThrow(/false split brain/);
    } finally {
      RULES.isBehind = isBehind;
    }
  });
});
