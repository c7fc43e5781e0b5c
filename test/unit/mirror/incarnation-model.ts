// Every way a few legs can live a few lives: each life starts on some of the legs, may lose some of them,
// and ends with a superblock that came to some of those it was for. At home the daemon remembers the last superblock
// it has seen (the guard); elsewhere another one starts the legs, and the one at home hears nothing of it.
import {
  assembleNative,
  type NativeAssembly,
  type NativeLegPlan,
} from '../../../core/mirror/assemble/select-superblock.ts';
import {
  hasMissed,
  MAX_HISTORY,
  type LegEntry,
  type Superblock,
} from '../../../core/mirror/format/superblock.ts';
import { at } from '../../sim/util/at.ts';
import { entry, mark, runOf, superblock, uuidOf } from './superblock-builders.ts';

const FIRST = runOf(1);

/** A life, or what it was from some change of its legs on, and the one it goes back to. */
export interface Life {
  /** Its own name. */
  readonly run: string;
  /** The run of its superblocks, and the first of them. */
  readonly of: string;
  readonly from: number;
  readonly parent: Life | null;
  /** It may have told a client of a write. */
  readonly mayAcknowledge: boolean;
  /** The legs it was for. */
  readonly slots: readonly number[];
}

export function lifeOf({ lives }: State, { run, sequence }: Superblock): Life | undefined {
  return lives.filter((life) => life.of === run && life.from <= sequence).at(-1);
}

export interface State {
  /** What is on each leg; null: nothing any more. */
  readonly legs: readonly (Superblock | null)[];
  /** In their order. */
  readonly lives: readonly Life[];
  /** The last superblock that the daemon at home has seen. */
  readonly seen: Superblock;
}

/** `first`, `second`: which of the legs of the life got its superblocks; null: it died before. */
export interface Step {
  readonly present: readonly number[];
  readonly first: readonly number[];
  readonly second: readonly number[] | null;
  /** The second superblock says that the legs which do not get it have failed. */
  readonly othersFail: boolean;
  /** Which superblock of this life the daemon at home has on record, 0: none yet; null: it was elsewhere. */
  readonly guard: 0 | 1 | 2 | null;
}

function subsets(items: readonly number[]): number[][] {
  const [item, ...rest] = items;
  if (item === undefined) return [[]];
  return subsets(rest).flatMap((each) => [each, [item, ...each]]);
}

/** Lives elsewhere. */
export function stepsOf(legs: readonly number[]): readonly Step[] {
  return subsets(legs).flatMap((present) => {
    if (present.length === 0) return [];
    const all = subsets(present);
    const whole = present;
    const partly = all.filter(({ length }) => length < present.length);
    const ofSome = partly.filter(({ length }) => length > 0);
    const guard = null;
    return [
      ...partly.map((first) => ({ present, first, second: null, othersFail: false, guard })),
      ...all.map((second) => ({ present, first: whole, second, othersFail: false, guard })),
      ...ofSome.map((second) => ({ present, first: whole, second, othersFail: true, guard })),
    ];
  });
}

/** The same on two hosts: elsewhere, and at home, where the daemon may die before it has recorded the last one. */
export function stepsOnTwoHosts(legs: readonly number[]): readonly Step[] {
  return stepsOf(legs).flatMap((step) => {
    const guards = step.second === null ? ([null, 0, 1] as const) : ([null, 0, 1, 2] as const);
    return guards.map((guard) => ({ ...step, guard }));
  });
}

/** All disks are long enough for a set that has grown. */
const LONG = 4000;

export const decide = (legs: State['legs'], present: readonly number[]): NativeAssembly =>
  assembleNative(
    present.map((i) => {
      const superblock = at(legs, i);
      const metadata =
        superblock === null
          ? ({ kind: 'none' } as const)
          : ({ kind: 'superblock', superblock, copy: 'a' } as const);
      return { name: `leg${i}`, metadata, sectors: LONG };
    }),
  );

/** `members`: those in sync; the others are being filled. */
export function firstState(slots: readonly number[], members = slots): State {
  const legs = slots.map((slot) =>
    superblock(slot, {
      sequence: 1,
      generation: 1,
      clearedGeneration: 1,
      runStart: 1,
      runGeneration: 0,
      clean: true,
      legs: slots.map((each) =>
        entry(each, members.includes(each) ? 'in-sync' : 'resyncing', { last: mark(1, 1) }),
      ),
    }),
  );
  const life = { run: FIRST, of: FIRST, from: 1, parent: null, mayAcknowledge: true, slots };
  return { legs, lives: [life], seen: at(legs, 0) };
}

/** As start.ts and superblock/leg-store.ts have it: what the table of a new life says of a leg. */
function entryOf({ entry: old, last, state: now }: NativeLegPlan, generation: number): LegEntry {
  const state = now === 'failed' ? 'missing' : now;
  const isOut = state === 'stale' || state === 'missing';
  const wasIn = old.state === 'in-sync' || old.state === 'resyncing';
  return {
    ...old,
    state,
    last,
    changedGeneration: state === old.state ? old.changedGeneration : generation,
    clearedWhenLeft: isOut && wasIn ? 1 : old.clearedWhenLeft,
  };
}

/** null: the start is refused, so there is no such life. */
export function live(state: State, step: Step, run: string): State | null {
  const { legs } = state;
  const assembly = decide(legs, step.present);
  if (assembly.kind === 'refused') return null;
  const { ruler } = assembly;
  if (step.guard !== null && hasMissed(ruler, state.seen)) return null;
  const generation = ruler.generation + 1;
  const active = assembly.legs.filter(({ state }) => state === 'in-sync' || state === 'resyncing');
  const slots = active.map(({ entry: { slot } }) => slot);
  // The last member never fails.
  const stays = active.filter(({ entry: { slot } }) => step.second?.includes(slot) === true);
  if (step.othersFail && stays.every(({ state }) => state !== 'in-sync')) return null;
  const came = (got: readonly number[]): readonly number[] => slots.filter((i) => got.includes(i));
  const { dataSectors, deviceSectors } = ruler;
  const first = { run, sequence: assembly.lastSequence + 1 };
  const common: Partial<Superblock> = {
    ...first,
    dataSectors,
    deviceSectors,
    generation,
    clearedGeneration: 1,
    runStart: first.sequence,
    runGeneration: ruler.generation,
    history: [{ run: ruler.run, sequence: ruler.sequence }, ...ruler.history].slice(0, MAX_HISTORY),
    legs: assembly.legs.map((plan) => entryOf(plan, generation)),
  };
  const next = [...legs];
  for (const i of came(step.first)) next[i] = superblock(i, common);
  const isComplete = came(step.first).length === slots.length;
  let { seen } = state;
  if (isComplete && (step.guard ?? 0) >= 1) seen = superblock(0, common);
  if (isComplete && step.second !== null) {
    const { second, othersFail } = step;
    const table = (common.legs ?? []).map((each): LegEntry => {
      if (!slots.includes(each.slot)) return each;
      if (!othersFail || second.includes(each.slot)) return { ...each, last: first };
      const left = { changedGeneration: generation + 1, clearedWhenLeft: 1 };
      return { ...each, ...left, state: 'failed', last: first };
    });
    const more = {
      ...common,
      sequence: first.sequence + 1,
      generation: generation + 1,
      legs: table,
    };
    for (const i of came(step.second)) next[i] = superblock(i, more);
    const isDurable = othersFail || came(second).length === slots.length;
    if (step.guard === 2 && isDurable) seen = superblock(0, more);
  }
  const parent = lifeOf(state, ruler) ?? null;
  const life = { run, of: run, from: first.sequence, parent, mayAcknowledge: isComplete, slots };
  const lives = [...state.lives, life];
  // From which some legs have failed it goes on as another one: who went on from before does not have it.
  if (isComplete && step.othersFail) {
    lives.push(partOf(life, 'a failure', first.sequence + 1, came(step.second ?? [])));
  }
  return { legs: next, lives, seen };
}

function partOf(parent: Life, after: string, from: number, slots: readonly number[]): Life {
  return {
    run: `${parent.run}, after ${after}`,
    of: parent.of,
    from,
    parent,
    mayAcknowledge: true,
    slots,
  };
}

/** What an operator does before a life ends. */
export type Change =
  { readonly kind: 'remove' | 'replace'; readonly slot: number } | { readonly kind: 'grow' };

/** The leg that takes the place of another is a new disk. */
const NEW_LEG = 3;

/**
 * The last life goes on with other legs, or longer ones. Null: it has ended before all that are in had its last
 * superblock. `isSeen`: the daemon at home has that on record.
 */
export function change(state: State, what: Change, isSeen: boolean): State | null {
  const { legs, lives } = state;
  const life = at(lives, lives.length - 1);
  const has = life.slots.map((slot) => at(legs, slot));
  const [last] = has;
  if (last === undefined || last === null) return null;
  if (!has.every((one) => one?.run === life.of && one.sequence === last.sequence)) return null;
  const next = [...legs];
  const gone = what.kind === 'grow' ? -1 : what.slot;
  const stay = life.slots.filter((slot) => slot !== gone);
  const members = last.legs.filter(({ state: now, slot }) => now === 'in-sync' && slot !== gone);
  if (members.length === 0) return null;
  const here = { run: last.run, sequence: last.sequence };
  const generation = last.generation + 1;
  const left = last.legs.filter(({ slot }) => slot !== gone);
  const table = left.map((each) => (stay.includes(each.slot) ? { ...each, last: here } : each));
  if (what.kind === 'replace') {
    table.push(entry(NEW_LEG, 'in-sync', { changedGeneration: generation, last: here }));
    stay.push(NEW_LEG);
  }
  const common = {
    ...last,
    ...(what.kind === 'grow' && { dataSectors: 2 * last.dataSectors, deviceSectors: LONG }),
    sequence: last.sequence + 1,
    generation,
    legs: table,
  };
  // What is removed while it is there is wiped.
  if (life.slots.includes(gone)) next[gone] = null;
  for (const slot of stay)
    next[slot] = superblock(slot, { ...common, legUuid: uuidOf(slot), slot });
  const changed = partOf(life, 'a change', common.sequence, stay);
  return {
    legs: next,
    lives: [...lives, changed],
    seen: isSeen ? superblock(0, common) : state.seen,
  };
}

/** All stories of up to `depth` of these steps; `judge` sees the end of each, and throws what is wrong with it. */
export function playLives(
  begin: State,
  steps: readonly Step[],
  depth: number,
  judge: (state: State) => void,
): void {
  const play = (state: State, left: number, story: readonly Step[]): void => {
    for (const [i, step] of steps.entries()) {
      const next = live(state, step, runOf(1000 * left + i));
      if (next === null) continue;
      const told = [...story, step];
      try {
        judge(next);
      } catch (error) {
        throw new Error(`${String(error)} after ${JSON.stringify(told)}`, { cause: error });
      }
      if (left > 1) play(next, left - 1, told);
    }
  };
  play(begin, depth, []);
}

export function goesBack(life: Life | undefined, run: string): boolean {
  for (let each = life ?? null; each !== null; each = each.parent)
    if (each.run === run) return true;
  return false;
}

export interface Counts {
  started: number;
  refused: number;
}

/** A start at home, of any of the legs. */
export function judgeAtHome(state: State, counts: Counts): void {
  const seen = lifeOf(state, state.seen);
  for (const present of subsets([...state.legs.keys()])) {
    if (present.length === 0) continue;
    const assembly = decide(state.legs, present);
    if (assembly.kind === 'refused') continue;
    const { ruler } = assembly;
    const hasAll = seen?.mayAcknowledge !== true || goesBack(lifeOf(state, ruler), seen.run);
    const isRefused = hasMissed(ruler, state.seen);
    if (isRefused === hasAll) {
      throw new Error(`of legs ${present.join()}: ${hasAll ? 'refused' : 'started'} wrongly`);
    }
    if (isRefused) counts.refused += 1;
    else counts.started += 1;
  }
}
