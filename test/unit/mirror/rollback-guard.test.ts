// Exhaustively tests the rollback guard for a three-leg mirror that two hosts activate in turn.
//
// One of the two hosts, the home host, keeps a copy of the last superblock that it committed. This
// copy is the guard. That host must refuse to start exactly those sets of legs that may be missing
// writes it has acknowledged. incarnation-model.ts generates every history of up to two
// incarnations (activations of the mirror) and checks each decision. The expected totals show that
// the test still explores all cases.
//
// The other host can change the legs without checking or updating the guard.
import {
  createInitialState,
  checkRollbackGuard,
  exploreIncarnations,
  listTwoHostSteps,
  type Counts,
} from './incarnation-model.ts';

const LEGS = [0, 1, 2] as const;
const INCARNATIONS = 2;

it('refuses exactly the legs that are missing writes which this host acknowledged', () => {
  const counts: Counts = { started: 0, refused: 0 };
  exploreIncarnations(createInitialState(LEGS), listTwoHostSteps(LEGS), INCARNATIONS, (state) =>
    checkRollbackGuard(state, counts),
  );
  expect(counts).toEqual({ started: 239_733, refused: 39_243 });
});
