// A model that enumerates the superblocks which a mirror's legs can hold after a few activations
// and crashes. The exhaustive tests feed those superblocks to the real assembly code
// (`planAssembly`, `hasMissedUpdate`) and compare its decisions with the true history, which the
// model tracks separately.
//
// TERMS
//
// - An incarnation is one activation of the mirror. Superblocks store its ID in the field `run`.
// - An update is one version of the superblock. In the model, an incarnation starts on some of the
//   legs and writes up to two updates. A crash can leave the last update on any subset of the legs.
// - An active leg is in sync or resyncing. A slot is the index of a leg.
// - The home host keeps a rollback guard: a copy of the last superblock that this host committed.
//   The legs can also be activated on another host, which neither checks nor updates the guard.
//
// The generation is a counter in the superblock that increases at each activation and each change
// of a leg's state. In the model, it increases with every update.
import {
  planAssembly,
  type AssemblyPlan,
  type LegPlan,
} from '../../../core/mirror/assemble/select-superblock.ts';
import {
  hasMissedUpdate,
  MAX_HISTORY,
  type LegEntry,
  type Superblock,
} from '../../../core/mirror/format/superblock.ts';
import { at } from '../../sim/util/at.ts';
import {
  makeLegEntry,
  makeUpdateId,
  makeIncarnationId,
  makeSuperblock,
  makeUuid,
} from './superblock-builders.ts';

const FIRST_INCARNATION = makeIncarnationId(1);

/**
 * A node in the true history of the mirror: an incarnation, or the part of an incarnation that
 * follows a change of its legs.
 */
export interface Incarnation {
  /** A unique name for this node. */
  readonly label: string;
  /** The `run` field of this node's superblocks. */
  readonly incarnationId: string;
  /** The sequence number of the first update that belongs to this node. */
  readonly firstSequence: number;
  readonly parent: Incarnation | null;
  /**
   * True if the first update reached all active legs, so that writes may have been acknowledged.
   */
  readonly mayAcknowledge: boolean;
  /** The active legs. */
  readonly slots: readonly number[];
}

/**
 * Returns the node of the history that wrote the given superblock, or undefined if there is none.
 */
export function findIncarnation(
  { incarnations }: ModelState,
  { run, sequence }: Superblock,
): Incarnation | undefined {
  return incarnations
    .filter(
      (incarnation) => incarnation.incarnationId === run && incarnation.firstSequence <= sequence,
    )
    .at(-1);
}

/** What is stored on the legs and in the rollback guard at one point, and the true history. */
export interface ModelState {
  /** The superblock on each leg, or null if the leg has been wiped. */
  readonly legs: readonly (Superblock | null)[];
  /** The true history, oldest node first. */
  readonly incarnations: readonly Incarnation[];
  /** The superblock in the rollback guard of the home host. */
  readonly guardSuperblock: Superblock;
}

/** Describes one incarnation: the legs on which it starts, and how far its updates get. */
export interface IncarnationStep {
  /** The slots of the legs that are available for assembly. */
  readonly present: readonly number[];
  /** The legs that store the first update. */
  readonly firstUpdateLegs: readonly number[];
  /** The legs that store the second update, or null if the daemon crashes during the first. */
  readonly secondUpdateLegs: readonly number[] | null;
  /** If true, the second update marks the active legs that do not store it as failed. */
  readonly othersFail: boolean;
  /**
   * The last update of this incarnation that reaches the rollback guard: 1, 2, or 0 for none. Null
   * means that the incarnation runs on the other host.
   */
  readonly guardedUpdate: 0 | 1 | 2 | null;
}

/** Returns all subsets of `items`, including the empty set and the full set. */
function subsets(items: readonly number[]): number[][] {
  const [item, ...rest] = items;
  if (item === undefined) return [[]];
  return subsets(rest).flatMap((each) => [each, [item, ...each]]);
}

/**
 * Returns every step that an incarnation on the other host can take. For each nonempty subset of
 * `legs` as the present legs, there are three kinds of step:
 *
 * - A crash interrupts the first update before it has reached all present legs.
 * - The first update completes, and the second update reaches any subset of the present legs.
 * - The first update completes, and the second update marks some, but not all, present legs as
 *   failed.
 */
export function listSteps(legs: readonly number[]): readonly IncarnationStep[] {
  return subsets(legs).flatMap((present) => {
    if (present.length === 0) return [];
    const all = subsets(present);
    const allPresent = present;
    const properSubsets = all.filter(({ length }) => length < present.length);
    const nonEmptySubsets = properSubsets.filter(({ length }) => length > 0);
    const guardedUpdate = null;
    return [
      ...properSubsets.map((firstUpdateLegs) => ({
        present,
        firstUpdateLegs,
        secondUpdateLegs: null,
        othersFail: false,
        guardedUpdate,
      })),
      ...all.map((secondUpdateLegs) => ({
        present,
        firstUpdateLegs: allPresent,
        secondUpdateLegs,
        othersFail: false,
        guardedUpdate,
      })),
      ...nonEmptySubsets.map((secondUpdateLegs) => ({
        present,
        firstUpdateLegs: allPresent,
        secondUpdateLegs,
        othersFail: true,
        guardedUpdate,
      })),
    ];
  });
}

/**
 * Returns the steps of `listSteps` for both hosts. On the home host, the daemon may crash before an
 * update reaches the rollback guard, so each step appears once for each value of `guardedUpdate`.
 * The value 2 is omitted for steps without a second update.
 */
export function listTwoHostSteps(legs: readonly number[]): readonly IncarnationStep[] {
  return listSteps(legs).flatMap((step) => {
    const guards =
      step.secondUpdateLegs === null ? ([null, 0, 1] as const) : ([null, 0, 1, 2] as const);
    return guards.map((guardedUpdate) => ({ ...step, guardedUpdate }));
  });
}

/** The size of every disk, which is large enough for the mirror after it has grown. */
const LARGE_DISK_SECTORS = 4000;

/** Runs the real assembly code on the superblocks of the `present` legs. */
export const assembleModel = (
  legs: ModelState['legs'],
  present: readonly number[],
  plan = planAssembly,
): AssemblyPlan =>
  plan(
    present.map((i) => {
      const superblock = at(legs, i);
      const metadata =
        superblock === null
          ? ({ kind: 'none' } as const)
          : ({ kind: 'superblock', superblock, copy: 'a' } as const);
      return { name: `leg${i}`, metadata, sectors: LARGE_DISK_SECTORS };
    }),
  );

/**
 * Returns a cleanly stopped mirror after its first update. Legs outside `inSyncSlots` are
 * resyncing.
 */
export function createInitialState(slots: readonly number[], inSyncSlots = slots): ModelState {
  const legs = slots.map((slot) =>
    makeSuperblock(slot, {
      sequence: 1,
      generation: 1,
      clearedGeneration: 1,
      firstSequence: 1,
      startGeneration: 0,
      clean: true,
      legs: slots.map((each) =>
        makeLegEntry(each, inSyncSlots.includes(each) ? 'in-sync' : 'resyncing', {
          last: makeUpdateId(1, 1),
        }),
      ),
    }),
  );
  const incarnation = {
    label: FIRST_INCARNATION,
    incarnationId: FIRST_INCARNATION,
    firstSequence: 1,
    parent: null,
    mayAcknowledge: true,
    slots,
  };
  return { legs, incarnations: [incarnation], guardSuperblock: at(legs, 0) };
}

/**
 * Returns the entry for a leg in the leg table (the superblock's list of legs) of a new
 * incarnation, given the state that assembly planned for the leg. A leg planned as failed is
 * recorded as missing, and a change of state is stamped with `generation`. This imitates
 * assemble/load.ts and superblock/leg-store.ts in core/mirror.
 */
function buildEntry({ entry: old, lastUpdate, state: now }: LegPlan, generation: number): LegEntry {
  const state = now === 'failed' ? 'missing' : now;
  const isInactive = state === 'stale' || state === 'missing';
  const wasActive = old.state === 'in-sync' || old.state === 'resyncing';
  return {
    ...old,
    state,
    last: lastUpdate,
    changedGeneration: state === old.state ? old.changedGeneration : generation,
    clearedWhenLeft: isInactive && wasActive ? 1 : old.clearedWhenLeft,
  };
}

/**
 * Returns the fields that change in the update after `first`. The sequence number and the
 * generation increase by one, `first` becomes the last known update of each leg in `activeSlots`,
 * and those of these legs that are in `failedSlots` are marked as failed.
 */
function buildSecondUpdate(
  first: Superblock,
  activeSlots: readonly number[],
  failedSlots: readonly number[],
): Partial<Superblock> {
  const last = { run: first.run, sequence: first.sequence };
  const generation = first.generation + 1;
  const legs = first.legs.map((entry): LegEntry => {
    if (!activeSlots.includes(entry.slot)) return entry;
    if (!failedSlots.includes(entry.slot)) return { ...entry, last };
    return { ...entry, changedGeneration: generation, clearedWhenLeft: 1, state: 'failed', last };
  });
  return { sequence: first.sequence + 1, generation, legs };
}

/**
 * Returns the state after running `step` as a new incarnation with the ID `label`. Returns null if
 * the step cannot happen, because assembly or the rollback guard refuses to start, or because the
 * step would fail every in-sync leg.
 */
export function applyStep(
  state: ModelState,
  step: IncarnationStep,
  label: string,
): ModelState | null {
  const assembly = assembleModel(state.legs, step.present);
  if (assembly.kind === 'refused') return null;
  const { authoritative } = assembly;
  if (step.guardedUpdate !== null && hasMissedUpdate(authoritative, state.guardSuperblock))
    return null;
  const generation = authoritative.generation + 1;
  const active = assembly.legs.filter(({ state }) => state === 'in-sync' || state === 'resyncing');
  const slots = active.map(({ entry: { slot } }) => slot);
  // A mirror never fails its last in-sync leg.
  const survivors = active.filter(
    ({ entry: { slot } }) => step.secondUpdateLegs?.includes(slot) === true,
  );
  if (step.othersFail && survivors.every(({ state }) => state !== 'in-sync')) return null;
  const filterActive = (recipients: readonly number[]): readonly number[] =>
    slots.filter((i) => recipients.includes(i));
  const { dataSectors, deviceSectors, run, sequence, history } = authoritative;
  const first = { run: label, sequence: assembly.highestSequence + 1 };
  const common: Partial<Superblock> = {
    ...first,
    dataSectors,
    deviceSectors,
    generation,
    clearedGeneration: 1,
    firstSequence: first.sequence,
    startGeneration: authoritative.generation,
    history: [{ run, sequence }, ...history].slice(0, MAX_HISTORY),
    legs: assembly.legs.map((plan) => buildEntry(plan, generation)),
  };
  const next = [...state.legs];
  for (const i of filterActive(step.firstUpdateLegs)) next[i] = makeSuperblock(i, common);
  const isComplete = filterActive(step.firstUpdateLegs).length === slots.length;
  let { guardSuperblock } = state;
  if (isComplete && (step.guardedUpdate ?? 0) >= 1) guardSuperblock = makeSuperblock(0, common);
  const { secondUpdateLegs, othersFail } = step;
  if (isComplete && secondUpdateLegs !== null) {
    const failedSlots = othersFail ? slots.filter((slot) => !secondUpdateLegs.includes(slot)) : [];
    const secondUpdate = buildSecondUpdate(makeSuperblock(0, common), slots, failedSlots);
    for (const i of filterActive(secondUpdateLegs))
      next[i] = makeSuperblock(i, { ...common, ...secondUpdate });
    const isDurable = othersFail || filterActive(secondUpdateLegs).length === slots.length;
    if (step.guardedUpdate === 2 && isDurable)
      guardSuperblock = makeSuperblock(0, { ...common, ...secondUpdate });
  }
  const parent = findIncarnation(state, authoritative) ?? null;
  const incarnation = {
    label,
    incarnationId: label,
    firstSequence: first.sequence,
    parent,
    mayAcknowledge: isComplete,
    slots,
  };
  const incarnations = [...state.incarnations, incarnation];
  // A leg failure starts a new node, because a later incarnation that descends from the first
  // update does not have the writes that were acknowledged after the failure.
  if (isComplete && step.othersFail) {
    const remaining = filterActive(step.secondUpdateLegs ?? []);
    incarnations.push(forkIncarnation(incarnation, 'a failure', first.sequence + 1, remaining));
  }
  return { legs: next, incarnations, guardSuperblock };
}

/**
 * Returns a child node that continues the incarnation of `parent` from update `firstSequence`, with
 * `slots` as its active legs. The child's `mayAcknowledge` is always true. `cause` is used only in
 * the label.
 */
function forkIncarnation(
  parent: Incarnation,
  cause: string,
  firstSequence: number,
  slots: readonly number[],
): Incarnation {
  return {
    label: `${parent.label}, after ${cause}`,
    incarnationId: parent.incarnationId,
    firstSequence,
    parent,
    mayAcknowledge: true,
    slots,
  };
}

/**
 * A change that an operator makes to a running mirror. "remove" drops the leg in `slot`, "replace"
 * also adds an in-sync leg in slot NEW_LEG, and "grow" doubles the size of the mirror.
 */
export type LegChange =
  { readonly kind: 'remove' | 'replace'; readonly slot: number } | { readonly kind: 'grow' };

/** The slot of the new disk that replaces a leg. */
const NEW_LEG = 3;

/**
 * Returns the state after the latest incarnation has committed `legChange`. The update also reaches
 * the rollback guard if `updatesGuard` is true.
 *
 * Returns null if the change cannot happen, because the incarnation crashed before all active legs
 * had the same update, or because no in-sync leg would remain.
 */
export function applyLegChange(
  state: ModelState,
  legChange: LegChange,
  updatesGuard: boolean,
): ModelState | null {
  const { legs, incarnations } = state;
  const incarnation = at(incarnations, incarnations.length - 1);
  const superblocks = incarnation.slots.map((slot) => at(legs, slot));
  const [last] = superblocks;
  if (last === undefined || last === null) return null;
  if (
    !superblocks.every(
      (onLeg) => onLeg?.run === incarnation.incarnationId && onLeg.sequence === last.sequence,
    )
  )
    return null;
  const next = [...legs];
  const removedSlot = legChange.kind === 'grow' ? -1 : legChange.slot;
  const keptSlots = incarnation.slots.filter((slot) => slot !== removedSlot);
  const inSyncLegs = last.legs.filter(
    ({ state: now, slot }) => now === 'in-sync' && slot !== removedSlot,
  );
  if (inSyncLegs.length === 0) return null;
  const lastUpdateId = { run: last.run, sequence: last.sequence };
  const generation = last.generation + 1;
  const remainingLegs = last.legs.filter(({ slot }) => slot !== removedSlot);
  const table = remainingLegs.map((each) =>
    keptSlots.includes(each.slot) ? { ...each, last: lastUpdateId } : each,
  );
  if (legChange.kind === 'replace') {
    table.push(
      makeLegEntry(NEW_LEG, 'in-sync', { changedGeneration: generation, last: lastUpdateId }),
    );
    keptSlots.push(NEW_LEG);
  }
  const common = {
    ...last,
    ...(legChange.kind === 'grow' && {
      dataSectors: 2 * last.dataSectors,
      deviceSectors: LARGE_DISK_SECTORS,
    }),
    sequence: last.sequence + 1,
    generation,
    legs: table,
  };
  // Removing an active leg wipes its superblock.
  if (incarnation.slots.includes(removedSlot)) next[removedSlot] = null;
  for (const slot of keptSlots)
    next[slot] = makeSuperblock(slot, { ...common, legUuid: makeUuid(slot), slot });
  const changed = forkIncarnation(incarnation, 'a change', common.sequence, keptSlots);
  return {
    legs: next,
    incarnations: [...incarnations, changed],
    guardSuperblock: updatesGuard ? makeSuperblock(0, common) : state.guardSuperblock,
  };
}

/**
 * Calls `check` with the state after every sequence of 1 to `depth` entries of `steps`, except for
 * sequences in which `applyStep` rejects a step as impossible.
 * @throws Error if `check` throws. The message includes the steps that led to the failure.
 */
export function exploreIncarnations(
  initial: ModelState,
  steps: readonly IncarnationStep[],
  depth: number,
  check: (state: ModelState) => void,
): void {
  const explore = (
    state: ModelState,
    remainingDepth: number,
    history: readonly IncarnationStep[],
  ): void => {
    for (const [i, step] of steps.entries()) {
      const next = applyStep(state, step, makeIncarnationId(1000 * remainingDepth + i));
      if (next === null) continue;
      const nextHistory = [...history, step];
      try {
        check(next);
      } catch (error) {
        throw new Error(`${String(error)} after ${JSON.stringify(nextHistory)}`, { cause: error });
      }
      if (remainingDepth > 1) explore(next, remainingDepth - 1, nextHistory);
    }
  };
  explore(initial, depth, []);
}

/** Returns true if `incarnation` is the node named `label` or descends from that node. */
export function hasAncestor(incarnation: Incarnation | undefined, label: string): boolean {
  for (let each = incarnation ?? null; each !== null; each = each.parent)
    if (each.label === label) return true;
  return false;
}

/** The numbers of starts that the rollback guard allowed and refused. */
export interface Counts {
  started: number;
  refused: number;
}

/**
 * Tries to start every nonempty subset of the legs on the home host, and adds the decisions of the
 * rollback guard to `counts`. Subsets that assembly itself refuses are skipped. The guard must
 * refuse if and only if the legs may be missing writes that the home host acknowledged.
 * @throws Error if the guard decides wrongly.
 */
export function checkRollbackGuard(state: ModelState, counts: Counts): void {
  const guarded = findIncarnation(state, state.guardSuperblock);
  for (const present of subsets([...state.legs.keys()])) {
    if (present.length === 0) continue;
    const assembly = assembleModel(state.legs, present);
    if (assembly.kind === 'refused') continue;
    const { authoritative } = assembly;
    const hasAllAckedWrites =
      guarded?.mayAcknowledge !== true ||
      hasAncestor(findIncarnation(state, authoritative), guarded.label);
    const isRefused = hasMissedUpdate(authoritative, state.guardSuperblock);
    if (isRefused === hasAllAckedWrites) {
      throw new Error(
        `the rollback guard wrongly ${hasAllAckedWrites ? 'refused' : 'accepted'} legs ${present.join()}`,
      );
    }
    if (isRefused) counts.refused += 1;
    else counts.started += 1;
  }
}
