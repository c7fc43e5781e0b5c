import type { SimResult } from '../harness/scenario.ts';

type SeedRunner = (seed: number) => SimResult;

/** A bug planted into core, from outside: core itself knows nothing of it. */
export interface Mutant {
  readonly bug: string;
  /** A seed that has found it: the hunt begins there, and goes on with all others where it finds the bug no more. */
  readonly killingSeed: number;
  /** Puts the bug in. */
  readonly inject: () => void;
  /** The story that is to find it; null: the common one. */
  readonly run: SeedRunner | null;
}

type MutantFactory = (bug: string, killingSeed: number, inject: () => void) => Mutant;

/** For bugs that a story of their own is to find. */
export function mutantFactory(run: SeedRunner | null): MutantFactory {
  return (bug, killingSeed, inject) => ({ bug, killingSeed, inject, run });
}

export const defineMutant = mutantFactory(null);

/** What is done instead; `call` is the original, with what it was given, or with other arguments. */
type MethodPatch<Self, Args> = (
  self: Self,
  call: (...overrideArgs: readonly unknown[]) => unknown,
  args: Args,
) => unknown;
type Method = (...args: readonly unknown[]) => unknown;
const undoStack: (() => void)[] = [];

/** Changes a method or a getter, until `uproot`. */
export function patchMethod<Self, Args extends readonly unknown[] = readonly unknown[]>(
  prototype: object,
  name: string,
  patch: MethodPatch<Self, Args>,
): void {
  const descriptor = Object.getOwnPropertyDescriptor(prototype, name);
  if (descriptor === undefined) throw new Error(`no ${name} to plant a bug in`);
  const key = descriptor.get === undefined ? 'value' : 'get';
  const original = Reflect.get(descriptor, key) as Method;
  const patched = function (this: Self, ...args: Args): unknown {
    const call = (...overrideArgs: readonly unknown[]): unknown =>
      Reflect.apply(original, this, overrideArgs.length > 0 ? overrideArgs : args);
    return patch(this, call, args);
  };
  Object.defineProperty(prototype, name, { ...descriptor, [key]: patched });
  undoStack.push(() => Object.defineProperty(prototype, name, descriptor));
}

/** Takes all planted bugs out. */
export function restorePatches(): void {
  // The last one first: a method may have been changed twice.
  for (const restore of undoStack.splice(0).reverse()) restore();
}

/**
 * Throws if a run with an injected bug ended in a TypeError. Mutants reach private members by name,
 * so a TypeError almost always means that a member was renamed. Counting that error as a detection
 * would hide that the bug is no longer being tested.
 */
export function assertMutantIntact(bug: string, error: unknown): void {
  if (!(error instanceof TypeError)) return;
  throw new Error(`the mutant "${bug}" caused a TypeError; check the members that it uses`, {
    cause: error,
  });
}
