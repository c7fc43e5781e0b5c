import type { SimResult } from '../harness/scenario.ts';

type Play = (seed: number) => SimResult;

/** A bug planted into core, from outside: core itself knows nothing of it. */
export interface Mutant {
  readonly bug: string;
  /** A seed that has found it: the hunt begins there, and goes on with all others where it finds the bug no more. */
  readonly foundBy: number;
  /** Puts the bug in. */
  readonly plant: () => void;
  /** The story that is to find it; null: the common one. */
  readonly play: Play | null;
}

type MakeMutant = (bug: string, foundBy: number, plant: () => void) => Mutant;

/** For bugs that a story of their own is to find. */
export function plantedFor(play: Play | null): MakeMutant {
  return (bug, foundBy, plant) => ({ bug, foundBy, plant, play });
}

export const planted = plantedFor(null);

/** What is done instead; `call` is the original, with what it was given, or with other arguments. */
type Changed<Self, Args> = (
  self: Self,
  call: (...others: readonly unknown[]) => unknown,
  args: Args,
) => unknown;
type Method = (...args: readonly unknown[]) => unknown;
const undo: (() => void)[] = [];

/** Changes a method or a getter, until `uproot`. */
export function change<Self, Args extends readonly unknown[] = readonly unknown[]>(
  prototype: object,
  name: string,
  changed: Changed<Self, Args>,
): void {
  const found = Object.getOwnPropertyDescriptor(prototype, name);
  if (found === undefined) throw new Error(`no ${name} to plant a bug in`);
  const key = found.get === undefined ? 'value' : 'get';
  const original = Reflect.get(found, key) as Method;
  const next = function (this: Self, ...args: Args): unknown {
    const call = (...others: readonly unknown[]): unknown =>
      Reflect.apply(original, this, others.length > 0 ? others : args);
    return changed(this, call, args);
  };
  Object.defineProperty(prototype, name, { ...found, [key]: next });
  undo.push(() => Object.defineProperty(prototype, name, found));
}

/** Takes all planted bugs out. */
export function uproot(): void {
  // The last one first: a method may have been changed twice.
  for (const back of undo.splice(0).reverse()) back();
}
