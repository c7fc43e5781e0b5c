// As rollback-guard.test.ts, where an operator has removed a leg, replaced one, or made all longer between two lives.
import {
  applyLegChange,
  createInitialState,
  checkRollbackGuard,
  applyStep,
  listTwoHostSteps,
  type LegChange,
  type Counts,
  type ModelState,
  type IncarnationStep,
} from './incarnation-model.ts';
import { makeIncarnationId } from './superblock-builders.ts';

const LEGS = [0, 1, 2] as const;

const CHANGES: readonly LegChange[] = [
  ...LEGS.flatMap((slot) => [
    { kind: 'remove' as const, slot },
    { kind: 'replace' as const, slot },
  ]),
  { kind: 'grow' },
];

/** Lives after this one, with the words of those before. */
function* generateNextStates(
  state: ModelState,
  run: number,
  legs: readonly number[],
): Generator<readonly [ModelState, IncarnationStep]> {
  for (const [i, step] of listTwoHostSteps(legs).entries()) {
    const next = applyStep(state, step, makeIncarnationId(run + i));
    if (next !== null) yield [next, step];
  }
}

it('starts no legs that lack what this host has acknowledged, and refuses no others', () => {
  const counts: Counts = { started: 0, refused: 0 };
  for (const [first, step] of generateNextStates(createInitialState(LEGS), 2000, LEGS)) {
    // Of a life at home: the daemon has heard of the change.
    if (step.guardedUpdate === 0 || step.guardedUpdate === 1) continue;
    for (const legChange of CHANGES) {
      const changed = applyLegChange(first, legChange, step.guardedUpdate === 2);
      if (changed === null) continue;
      for (const [second, lastStep] of generateNextStates(changed, 1000, [
        ...changed.legs.keys(),
      ])) {
        try {
          checkRollbackGuard(second, counts);
        } catch (error) {
          const history = JSON.stringify([step, legChange, lastStep]);
          throw new Error(`${String(error)} after ${history}`, { cause: error });
        }
      }
    }
  }
  expect(counts).toEqual({ started: 1_138_304, refused: 229_926 });
});
