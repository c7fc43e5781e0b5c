/*
 * Support for mutation testing of the simulator and the fuzzer. A mutant is a deliberate bug that
 * is injected into the product by replacing a method at run time. If no seed fails with the mutant
 * in place, the tests have a blind spot. runner.ts runs the simulator's mutants. A suite is a group
 * of mutants with a common default scenario.
 */

import type { SimResult } from '../harness/scenario.ts';

type SeedRunner = (seed: number) => SimResult;

/** A bug that is injected from outside, so that the product contains no code for it. */
export interface Mutant {
  /** Describes the bug, and identifies the mutant within its suite. */
  readonly bug: string;
  /**
   * A seed that has detected the bug before. The runner tries this seed first, and searches for
   * another one if the seed no longer detects the bug.
   */
  readonly killingSeed: number;
  /** Injects the bug. The bug stays in place until `restorePatches` is called. */
  readonly inject: () => void;
  /**
   * Runs the scenario that should detect the bug. Null selects the default scenario of the suite.
   */
  readonly run: SeedRunner | null;
}

type MutantFactory = (bug: string, killingSeed: number, inject: () => void) => Mutant;

/** Returns a function that defines mutants which are tested with the scenario `run`. */
export function mutantFactory(run: SeedRunner | null): MutantFactory {
  return (bug, killingSeed, inject) => ({ bug, killingSeed, inject, run });
}

/** Defines a mutant that is tested with the default scenario of its suite. */
export const defineMutant = mutantFactory(null);

/**
 * The replacement for a method. `self` and `args` are the receiver and the arguments of the call.
 * `call()` invokes the original method with those arguments, and `call(a, b)` invokes it with
 * others.
 */
type MethodPatch<Self, Args> = (
  self: Self,
  call: (...overrideArgs: readonly unknown[]) => unknown,
  args: Args,
) => unknown;
type Method = (...args: readonly unknown[]) => unknown;
const undoStack: (() => void)[] = [];

/**
 * Replaces a method or getter, which may be private, until `restorePatches` is called. The compiler
 * cannot check `Self` and `Args` against the real method.
 *
 * @throws Error if `prototype` has no own property called `name`.
 */
export function patchMethod<Self, Args extends readonly unknown[] = readonly unknown[]>(
  prototype: object,
  name: string,
  patch: MethodPatch<Self, Args>,
): void {
  const descriptor = Object.getOwnPropertyDescriptor(prototype, name);
  if (descriptor === undefined)
    throw new Error(`cannot inject a bug: there is no method or getter called ${name}`);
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

/** Removes all injected bugs. */
export function restorePatches(): void {
  // Restore in reverse order, because a method may have been patched twice.
  for (const restore of undoStack.splice(0).reverse()) restore();
}

/**
 * Thrown by a mutant that cannot inject its bug in the current state of the run. Such a run does
 * not count as detecting the mutant.
 */
export class InjectionError extends Error {
  override readonly name = 'InjectionError';
}

/**
 * Returns true if the error that ended a run must not count as detecting the mutant. Besides an
 * `InjectionError`, this applies to every `TypeError`: mutants reach private members by name, so a
 * mutant that uses a renamed member would otherwise be "detected" without testing anything.
 */
export function isInconclusive(error: unknown): boolean {
  return error instanceof TypeError || error instanceof InjectionError;
}
