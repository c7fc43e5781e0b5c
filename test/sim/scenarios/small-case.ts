// One small story with a crash at one of its events: how it is played, and what a crash there leaves.
import { at } from '../util/at.ts';
import type { Fault, FaultKind } from '../faults/disk-faults.ts';
import type { SimFailure } from '../harness/failure.ts';
import { smallSet, type SimLog, type SimOptions } from '../harness/options.ts';
import { asFailure } from '../harness/scenario.ts';
import type { OpShape } from '../harness/workload.ts';
import { World } from '../harness/simulation.ts';

/** Of `smallSet`. */
export const SECTORS = 8;

/** A fault, and the leg that has it. */
export interface Planted {
  readonly fault: Readonly<Fault>;
  readonly leg: number;
}

export interface SmallCase {
  readonly legs: number;
  readonly ops: readonly OpShape[];
  readonly faults: readonly Planted[];
  readonly power: boolean;
  /** Events before the crash. */
  readonly crashAt: number;
  readonly seed: number;
}
export type SmallStory = Omit<SmallCase, 'crashAt'>;

/** By leg: the bios that a fault of each kind would have struck. */
export type Asked = readonly Readonly<Record<FaultKind, number>>[];

/** How a case went: whom its disks were asked for decides which other cases are the same. */
export interface Told {
  readonly isOver: boolean;
  readonly asked: Asked;
}

/** A story as it stands after so many events, without a crash. */
export interface Mark {
  /** As long as this number is the same a crash leaves the same (World.touched). */
  readonly touched: number;
  readonly asked: Asked;
}

/**
 * Plays one case. `isOver`: all had ended before the crash, so a later crash is no other story. From the
 * crash on all draws depend on what the crash leaves, not on what was drawn before.
 */
export function runSmall(small: SmallCase, log: SimLog): { failure: SimFailure | null } & Told {
  let isOver = false;
  const world = new World(optionsOf(small, log), null);
  const asked = world.disks.map(({ faults }) => faults.asked);
  try {
    begin(world, small);
    for (let i = 0; i < small.crashAt && !isOver; i += 1) isOver = !stepUnlessIdle(world);
    world.reseed(world.touched);
    world.crash(small.power);
    world.restart(world.disks.map(() => true));
    world.readAll();
    world.readAll();
    world.stopCleanly();
  } catch (error) {
    return { failure: asFailure(error), isOver, asked };
  }
  return { failure: null, isOver, asked };
}

/** The marks of a story before each of its events, and when the last is over. Null: it fails before any crash. */
export function marksOf(story: SmallStory, log: SimLog): readonly Mark[] | null {
  const world = new World(optionsOf(story, log), null);
  const marks: Mark[] = [];
  try {
    begin(world, story);
    do {
      const asked = world.disks.map(({ faults }) => ({ ...faults.asked }));
      marks.push({ touched: world.touched, asked });
    } while (stepUnlessIdle(world));
  } catch {
    return null;
  }
  return marks;
}

function begin(world: World, { faults, ops }: SmallStory): void {
  for (const { fault, leg } of faults) at(world.disks, leg).faults.add({ ...fault });
  world.start();
  for (const op of ops) world.submit(op);
}

function stepUnlessIdle(world: World): boolean {
  if (world.clock.busy === 0) return false;
  world.advance();
  return true;
}

function optionsOf({ seed, legs, faults }: SmallStory, log: SimLog): SimOptions {
  const all = Array.from({ length: legs }, (_, leg) => leg);
  const good = all.find((leg) => faults.every((planted) => planted.leg !== leg));
  return {
    ...smallSet({ seed, legs }, log),
    // With a fault on each leg none is left that anybody could rely on.
    atlas: good === undefined ? 'broken' : 'anchor',
    anchor: good ?? 0,
    maxSectors: all.map((leg) => (leg === 0 ? 2 : 65536)),
    noDiscard: false,
    origin: 0,
    recorderLatencyUs: 50,
    recorderFailureRate: 0,
  };
}
