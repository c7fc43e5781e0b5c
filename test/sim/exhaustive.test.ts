// Small stories are not drawn: all of them are played. The longer ones take too long for CI: README.md has them.
import { PATIENCE_MS } from './runner/spawn.ts';
import { BasePlayer, smallBases, type Plays } from './runner/exhaustive.ts';

/** One in `step` of the stories of so many requests. `isDoubted`: also the cases that are left out as the same. */
function play(requests: number, faults: number, step = 1, isDoubted = false): Plays {
  const plays: Plays = { stories: 0, cases: 0, played: 0, failed: 0 };
  const failures: string[] = [];
  for (const base of smallBases(requests)) {
    if (base.seed % step !== 0) continue;
    new BasePlayer(base, 'core', plays, (line) => failures.push(line), isDoubted).play(faults);
  }
  expect(failures).toEqual([]);
  return plays;
}

describe('the mirror, in every small story', () => {
  it.each([
    [1, 2, 1440],
    [2, 1, 2198],
  ])(
    'holds: up to %i requests and %i faults',
    (requests, faults, stories) => {
      expect(play(requests, faults)).toMatchObject({ stories, failed: 0 });
    },
    PATIENCE_MS,
  );

  it('leaves out only what is the same', () => {
    const { stories, cases, played } = play(1, 2, 10, true);
    expect(played).toBe(cases);
    expect(stories).toBeGreaterThan(100);
  });
});
