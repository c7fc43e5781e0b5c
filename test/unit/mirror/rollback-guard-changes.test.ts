// As rollback-guard.test.ts, where an operator has removed a leg, replaced one, or made all longer between two lives.
import {
  change,
  firstState,
  judgeAtHome,
  live,
  stepsOnTwoHosts,
  type Change,
  type Counts,
  type State,
  type Step,
} from './incarnation-model.ts';
import { runOf } from './superblock-builders.ts';

const LEGS = [0, 1, 2] as const;

const CHANGES: readonly Change[] = [
  ...LEGS.flatMap((slot) => [
    { kind: 'remove' as const, slot },
    { kind: 'replace' as const, slot },
  ]),
  { kind: 'grow' },
];

/** Lives after this one, with the words of those before. */
function* livesAfter(
  state: State,
  run: number,
  legs: readonly number[],
): Generator<readonly [State, Step]> {
  for (const [i, step] of stepsOnTwoHosts(legs).entries()) {
    const next = live(state, step, runOf(run + i));
    if (next !== null) yield [next, step];
  }
}

it('starts no legs that lack what this host has acknowledged, and refuses no others', () => {
  const counts: Counts = { started: 0, refused: 0 };
  for (const [first, step] of livesAfter(firstState(LEGS), 2000, LEGS)) {
    // Of a life at home: the daemon has heard of the change.
    if (step.guard === 0 || step.guard === 1) continue;
    for (const what of CHANGES) {
      const changed = change(first, what, step.guard === 2);
      if (changed === null) continue;
      for (const [second, last] of livesAfter(changed, 1000, [...changed.legs.keys()])) {
        try {
          judgeAtHome(second, counts);
        } catch (error) {
          const told = JSON.stringify([step, what, last]);
          throw new Error(`${String(error)} after ${told}`, { cause: error });
        }
      }
    }
  }
  expect(counts).toEqual({ started: 1_138_304, refused: 229_926 });
});
