// What a start of all legs decides is held against what was acknowledged: a life whose first superblock came to all of
// its legs may have acknowledged.
import { SELECTION_RULES } from '../../../core/mirror/assemble/select-superblock.ts';
import {
  assembleModel,
  createInitialState,
  hasAncestor,
  findIncarnation,
  exploreIncarnations,
  listSteps,
  type Incarnation,
  type ModelState,
} from './incarnation-model.ts';

const THREE_LEGS = [0, 1, 2] as const;
const FOUR_LEGS = [0, 1, 2, 3] as const;

/** Neither goes back to the other. */
function haveDiverged(first: Incarnation, second: Incarnation): boolean {
  return !hasAncestor(first, second.label) && !hasAncestor(second, first.label);
}

/** Both may have acknowledged; or no leg of the one was there in the other, so that nobody can know. */
function mayBeSplitBrain(first: Incarnation, second: Incarnation): boolean {
  if (!haveDiverged(first, second)) return false;
  if (first.mayAcknowledge && second.mayAcknowledge) return true;
  return first.slots.every((slot) => !second.slots.includes(slot));
}

interface Counts {
  assembled: number;
  splitBrain: number;
  noInSyncLeg: number;
}

/** What a start of all legs decides, against what was acknowledged. */
function checkAssembly(state: ModelState, counts: Counts): void {
  const { legs, incarnations } = state;
  const assembly = assembleModel(legs, [...legs.keys()]);
  const acknowledging = incarnations.filter(({ mayAcknowledge }) => mayAcknowledge);
  if (assembly.kind === 'refused') {
    if (assembly.reason.startsWith('split brain')) {
      counts.splitBrain += 1;
      const isRealSplitBrain = incarnations.some((first) =>
        incarnations.some((second) => mayBeSplitBrain(first, second)),
      );
      if (!isRealSplitBrain) throw new Error('a false split brain');
    } else {
      counts.noInSyncLeg += 1;
    }
    return;
  }
  counts.assembled += 1;
  // Nothing that may have been acknowledged is left out of what rules.
  const selected = findIncarnation(state, assembly.authoritative);
  const lost = acknowledging.find(({ label }) => !hasAncestor(selected, label));
  if (lost !== undefined)
    throw new Error(`life ${lost.label} is lost under ${assembly.authoritative.run}`);
  // A member has seen every change of who is in sync. And nobody has put back any leg.
  for (const { state: now, onDisk, isRolledBack } of assembly.legs) {
    if (isRolledBack) throw new Error('a leg that was never put back');
    if (now !== 'in-sync') continue;
    if (onDisk?.superblock.generation !== assembly.authoritative.generation)
      throw new Error('an old member');
  }
}

function exploreTwoIncarnations(initial: ModelState): Counts {
  const counts: Counts = { assembled: 0, splitBrain: 0, noInSyncLeg: 0 };
  exploreIncarnations(initial, listSteps([...initial.legs.keys()]), 2, (state) =>
    checkAssembly(state, counts),
  );
  return counts;
}

describe('lives of some legs, in every order and with every end', () => {
  it.each([
    ['three legs', createInitialState(THREE_LEGS)],
    ['four legs', createInitialState(FOUR_LEGS)],
    ['three legs and one being filled', createInitialState(FOUR_LEGS, THREE_LEGS)],
  ])(
    'never merges two that may both have acknowledged, nor parts two that did not: %s',
    (_, initial) => {
      const counts = exploreTwoIncarnations(initial);
      expect(counts.assembled).toBeGreaterThan(100);
      expect(counts.splitBrain).toBeGreaterThan(50);
    },
  );

  it('would be caught by this if it did', () => {
    const { isSuperseded } = SELECTION_RULES;
    try {
      SELECTION_RULES.isSuperseded = () => true;
      expect(() => exploreTwoIncarnations(createInitialState(THREE_LEGS))).toThrow(/is lost under/);
      SELECTION_RULES.isSuperseded = (second, first) => second.run === first.run;
      expect(() => exploreTwoIncarnations(createInitialState(THREE_LEGS))).toThrow(
        /false split brain/,
      );
    } finally {
      SELECTION_RULES.isSuperseded = isSuperseded;
    }
  });
});
