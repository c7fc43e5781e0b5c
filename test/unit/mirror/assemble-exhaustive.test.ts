// Checks superblock selection at assembly against an exhaustive model of a mirror's history
// (incarnation-model.ts). An incarnation is one activation of the mirror. An incarnation may have
// acknowledged writes once its first superblock update has reached all its active legs.
//
// The tests explore every sequence of up to two incarnations and then assemble all legs. Assembly
// must never discard an incarnation that may have acknowledged writes, and must never report a
// split brain that cannot have happened.
//
// An update is one version of the superblock, and an active leg is in sync or resyncing. A split
// brain means that two incarnations ran independently, so that each may have writes that the other
// does not. The generation is a counter in the superblock that increases whenever the leg states
// change.
import { planTooLeniently, planTooStrictly } from '../../sim/mutants/assembly.ts';
import { planAssembly } from '../../../core/mirror/assemble/select-superblock.ts';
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

/** Returns true if neither incarnation descends from the other. */
function haveDiverged(first: Incarnation, second: Incarnation): boolean {
  return !hasAncestor(first, second.label) && !hasAncestor(second, first.label);
}

/**
 * Returns true if assembly may report a split brain for these incarnations: they have diverged, and
 * either both may have acknowledged writes, or they have no leg in common. Without a common leg, no
 * superblock can prove that one of them acknowledged nothing.
 */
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

/**
 * Assembles all legs of `state` and adds the outcome to `counts`. Every refusal other than a split
 * brain is counted as `noInSyncLeg`, without further checks.
 * @throws Error if assembly reports a split brain that cannot have happened, discards an
 *   incarnation that may have acknowledged writes, reports a leg as rolled back, treats a leg
 *   that may have missed writes as in sync, or resyncs a leg that is listed as in sync.
 */
function checkAssembly(state: ModelState, counts: Counts, plan: typeof planAssembly): void {
  const { legs, incarnations } = state;
  const assembly = assembleModel(legs, [...legs.keys()], plan);
  const acknowledging = incarnations.filter(({ mayAcknowledge }) => mayAcknowledge);
  if (assembly.kind === 'refused') {
    if (assembly.reason.startsWith('split brain')) {
      counts.splitBrain += 1;
      const isRealSplitBrain = incarnations.some((first) =>
        incarnations.some((second) => mayBeSplitBrain(first, second)),
      );
      if (!isRealSplitBrain) throw new Error('assembly reported a false split brain');
    } else {
      counts.noInSyncLeg += 1;
    }
    return;
  }
  counts.assembled += 1;
  // The selected superblock must descend from every incarnation that may have acknowledged writes.
  const selected = findIncarnation(state, assembly.authoritative);
  const lost = acknowledging.find(({ label }) => !hasAncestor(selected, label));
  if (lost !== undefined)
    throw new Error(
      `assembly discarded incarnation ${lost.label} for ${assembly.authoritative.run}`,
    );
  // The model never restores a leg from an old image, and never completes a resync.
  for (const { state: now, entry, onDisk, isOlderCopy } of assembly.legs) {
    if (isOlderCopy) throw new Error('assembly wrongly reported a rolled-back leg');
    if (entry.state === 'in-sync' && now !== 'in-sync')
      throw new Error(`a crash alone has made leg ${entry.slot} ${now}`);
    if (now !== 'in-sync' || onDisk === null) continue;
    const onLeg = findIncarnation(state, onDisk.superblock);
    const missed = acknowledging.find(
      ({ label, slots }) => !slots.includes(entry.slot) || !hasAncestor(onLeg, label),
    );
    if (missed !== undefined) throw new Error(`an in-sync leg has missed ${missed.label}`);
  }
}

/** Checks the assembly after every sequence of one or two incarnations, and counts the outcomes. */
function exploreTwoIncarnations(initial: ModelState, plan = planAssembly): Counts {
  const counts: Counts = { assembled: 0, splitBrain: 0, noInSyncLeg: 0 };
  exploreIncarnations(initial, listSteps([...initial.legs.keys()]), 2, (state) =>
    checkAssembly(state, counts, plan),
  );
  return counts;
}

describe('assembly after every combination of present legs and crash points', () => {
  it.each([
    ['three legs', createInitialState(THREE_LEGS)],
    ['four legs', createInitialState(FOUR_LEGS)],
    ['three in-sync legs and one resyncing leg', createInitialState(FOUR_LEGS, THREE_LEGS)],
  ])('never merges a split brain and never reports a false one: %s', (_, initial) => {
    const counts = exploreTwoIncarnations(initial);
    expect(counts.assembled).toBeGreaterThan(100);
    expect(counts.splitBrain).toBeGreaterThan(50);
  });

  it('makes the check fail if the selection rule is replaced with a too lenient or a too strict one', () => {
    const initial = createInitialState(THREE_LEGS);
    expect(() => exploreTwoIncarnations(initial, planTooLeniently)).toThrow(
      /discarded incarnation/,
    );
    expect(() => exploreTwoIncarnations(initial, planTooStrictly)).toThrow(/false split brain/);
  });
});
