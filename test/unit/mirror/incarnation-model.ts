// Every way a few legs can live a few lives: each life starts on some of the legs, may lose some of them,
// and ends with a superblock that came to some of those it was for. At home the daemon remembers the last superblock
// it has seen (the guard); elsewhere another one starts the legs, and the one at home hears nothing of it.
import {
  planAssembly,
  type NativeAssembly,
  type NativeLegPlan,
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

/** A life, or what it was from some change of its legs on, and the one it goes back to. */
export interface Incarnation {
  /** Its own name. */
  readonly label: string;
  /** The run of its superblocks, and the first of them. */
  readonly incarnationId: string;
  readonly firstSequence: number;
  readonly parent: Incarnation | null;
  /** It may have told a client of a write. */
  readonly mayAcknowledge: boolean;
  /** The legs it was for. */
  readonly slots: readonly number[];
}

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

export interface ModelState {
  /** What is on each leg; null: nothing any more. */
  readonly legs: readonly (Superblock | null)[];
  /** In their order. */
  readonly incarnations: readonly Incarnation[];
  /** The last superblock that the daemon at home has seen. */
  readonly guardSuperblock: Superblock;
}

/** `first`, `second`: which of the legs of the life got its superblocks; null: it died before. */
export interface IncarnationStep {
  readonly present: readonly number[];
  readonly firstUpdateLegs: readonly number[];
  readonly secondUpdateLegs: readonly number[] | null;
  /** The second superblock says that the legs which do not get it have failed. */
  readonly othersFail: boolean;
  /** Which superblock of this life the daemon at home has on record, 0: none yet; null: it was elsewhere. */
  readonly guardedUpdate: 0 | 1 | 2 | null;
}

function subsets(items: readonly number[]): number[][] {
  const [item, ...rest] = items;
  if (item === undefined) return [[]];
  return subsets(rest).flatMap((each) => [each, [item, ...each]]);
}

/** Lives elsewhere. */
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

/** The same on two hosts: elsewhere, and at home, where the daemon may die before it has recorded the last one. */
export function listTwoHostSteps(legs: readonly number[]): readonly IncarnationStep[] {
  return listSteps(legs).flatMap((step) => {
    const guards =
      step.secondUpdateLegs === null ? ([null, 0, 1] as const) : ([null, 0, 1, 2] as const);
    return guards.map((guardedUpdate) => ({ ...step, guardedUpdate }));
  });
}

/** All disks are long enough for a set that has grown. */
const LARGE_DISK_SECTORS = 4000;

export const assembleModel = (
  legs: ModelState['legs'],
  present: readonly number[],
): NativeAssembly =>
  planAssembly(
    present.map((i) => {
      const superblock = at(legs, i);
      const metadata =
        superblock === null
          ? ({ kind: 'none' } as const)
          : ({ kind: 'superblock', superblock, copy: 'a' } as const);
      return { name: `leg${i}`, metadata, sectors: LARGE_DISK_SECTORS };
    }),
  );

/** `members`: those in sync; the others are being filled. */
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

/** As start.ts and superblock/leg-store.ts have it: what the table of a new life says of a leg. */
function buildEntry(
  { entry: old, lastUpdate, state: now }: NativeLegPlan,
  generation: number,
): LegEntry {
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

/** null: the start is refused, so there is no such life. */
export function applyStep(
  state: ModelState,
  step: IncarnationStep,
  label: string,
): ModelState | null {
  const { legs } = state;
  const assembly = assembleModel(legs, step.present);
  if (assembly.kind === 'refused') return null;
  const { authoritative } = assembly;
  if (step.guardedUpdate !== null && hasMissedUpdate(authoritative, state.guardSuperblock))
    return null;
  const generation = authoritative.generation + 1;
  const active = assembly.legs.filter(({ state }) => state === 'in-sync' || state === 'resyncing');
  const slots = active.map(({ entry: { slot } }) => slot);
  // The last member never fails.
  const survivors = active.filter(
    ({ entry: { slot } }) => step.secondUpdateLegs?.includes(slot) === true,
  );
  if (step.othersFail && survivors.every(({ state }) => state !== 'in-sync')) return null;
  const filterActive = (recipients: readonly number[]): readonly number[] =>
    slots.filter((i) => recipients.includes(i));
  const { dataSectors, deviceSectors } = authoritative;
  const first = { run: label, sequence: assembly.highestSequence + 1 };
  const common: Partial<Superblock> = {
    ...first,
    dataSectors,
    deviceSectors,
    generation,
    clearedGeneration: 1,
    firstSequence: first.sequence,
    startGeneration: authoritative.generation,
    history: [
      { run: authoritative.run, sequence: authoritative.sequence },
      ...authoritative.history,
    ].slice(0, MAX_HISTORY),
    legs: assembly.legs.map((plan) => buildEntry(plan, generation)),
  };
  const next = [...legs];
  for (const i of filterActive(step.firstUpdateLegs)) next[i] = makeSuperblock(i, common);
  const isComplete = filterActive(step.firstUpdateLegs).length === slots.length;
  let { guardSuperblock } = state;
  if (isComplete && (step.guardedUpdate ?? 0) >= 1) guardSuperblock = makeSuperblock(0, common);
  if (isComplete && step.secondUpdateLegs !== null) {
    const { secondUpdateLegs, othersFail } = step;
    const table = (common.legs ?? []).map((each): LegEntry => {
      if (!slots.includes(each.slot)) return each;
      if (!othersFail || secondUpdateLegs.includes(each.slot)) return { ...each, last: first };
      const ejectionFields = { changedGeneration: generation + 1, clearedWhenLeft: 1 };
      return { ...each, ...ejectionFields, state: 'failed', last: first };
    });
    const secondUpdate = {
      ...common,
      sequence: first.sequence + 1,
      generation: generation + 1,
      legs: table,
    };
    for (const i of filterActive(step.secondUpdateLegs)) next[i] = makeSuperblock(i, secondUpdate);
    const isDurable = othersFail || filterActive(secondUpdateLegs).length === slots.length;
    if (step.guardedUpdate === 2 && isDurable) guardSuperblock = makeSuperblock(0, secondUpdate);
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
  // From which some legs have failed it goes on as another one: who went on from before does not have it.
  if (isComplete && step.othersFail) {
    incarnations.push(
      forkIncarnation(
        incarnation,
        'a failure',
        first.sequence + 1,
        filterActive(step.secondUpdateLegs ?? []),
      ),
    );
  }
  return { legs: next, incarnations, guardSuperblock };
}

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

/** What an operator does before a life ends. */
export type LegChange =
  { readonly kind: 'remove' | 'replace'; readonly slot: number } | { readonly kind: 'grow' };

/** The leg that takes the place of another is a new disk. */
const NEW_LEG = 3;

/**
 * The last life goes on with other legs, or longer ones. Null: it has ended before all that are in had its last
 * superblock. `isSeen`: the daemon at home has that on record.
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
  // What is removed while it is there is wiped.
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

/** All stories of up to `depth` of these steps; `judge` sees the end of each, and throws what is wrong with it. */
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

export function hasAncestor(incarnation: Incarnation | undefined, label: string): boolean {
  for (let each = incarnation ?? null; each !== null; each = each.parent)
    if (each.label === label) return true;
  return false;
}

export interface Counts {
  started: number;
  refused: number;
}

/** A start at home, of any of the legs. */
export function checkRollbackGuard(state: ModelState, counts: Counts): void {
  const guardSuperblock = findIncarnation(state, state.guardSuperblock);
  for (const present of subsets([...state.legs.keys()])) {
    if (present.length === 0) continue;
    const assembly = assembleModel(state.legs, present);
    if (assembly.kind === 'refused') continue;
    const { authoritative } = assembly;
    const hasAllAckedWrites =
      guardSuperblock?.mayAcknowledge !== true ||
      hasAncestor(findIncarnation(state, authoritative), guardSuperblock.label);
    const isRefused = hasMissedUpdate(authoritative, state.guardSuperblock);
    if (isRefused === hasAllAckedWrites) {
      throw new Error(
        `of legs ${present.join()}: ${hasAllAckedWrites ? 'refused' : 'started'} wrongly`,
      );
    }
    if (isRefused) counts.refused += 1;
    else counts.started += 1;
  }
}
