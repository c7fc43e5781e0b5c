// Exhaustively tests the rollback guard when an operator removes a leg, replaces a leg or grows the
// mirror between two incarnations (activations of the mirror).
//
// One host, the home host, keeps a copy of the last superblock that it committed. This copy is the
// guard. That host must refuse to start exactly those sets of legs that may be missing writes it
// has acknowledged, even if another host has used the legs meanwhile. incarnation-model.ts
// generates the histories and checks each decision. The expected totals show that the test still
// explores all cases.
//
// The home host is the only one that keeps and checks the guard.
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
} from '../unit/mirror/incarnation-model.ts';
import { makeIncarnationId } from '../unit/mirror/superblock-builders.ts';

const LEGS = [0, 1, 2] as const;

const CHANGES: readonly LegChange[] = [
  ...LEGS.flatMap((slot) => [
    { kind: 'remove' as const, slot },
    { kind: 'replace' as const, slot },
  ]),
  { kind: 'grow' },
];

/**
 * Yields each state that one more incarnation on any subset of `legs`, on either host, can produce,
 * together with the step that produced it. A step says which legs were present and how far the
 * incarnation's superblock updates got. The incarnation IDs are numbered from `run`.
 */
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

it('refuses exactly the legs that are missing writes which this host acknowledged', () => {
  const counts: Counts = { started: 0, refused: 0 };
  for (const [first, step] of generateNextStates(createInitialState(LEGS), 2000, LEGS)) {
    // An incarnation in the model writes up to two superblock updates. On the home host, the
    // operator's change can follow only if the guard has received both updates. A `guardedUpdate`
    // of null means that the step ran on the other host.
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
