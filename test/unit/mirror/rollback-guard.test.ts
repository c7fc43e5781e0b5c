// The legs of a set live on two hosts. The daemon at home starts what is there only if that lacks nothing it has
// acknowledged itself: it remembers the last superblock it has seen.
import {
  createInitialState,
  checkRollbackGuard,
  exploreIncarnations,
  listTwoHostSteps,
  type Counts,
} from './incarnation-model.ts';

const LEGS = [0, 1, 2] as const;
const INCARNATIONS = 2;

it('starts no legs that lack what this host has acknowledged, and refuses no others', () => {
  const counts: Counts = { started: 0, refused: 0 };
  exploreIncarnations(createInitialState(LEGS), listTwoHostSteps(LEGS), INCARNATIONS, (state) =>
    checkRollbackGuard(state, counts),
  );
  expect(counts).toEqual({ started: 218_049, refused: 37_533 });
});
