/*
 * Reduces a failing simulator run to the few steps that cause the failure (delta debugging). A step
 * is one decision of the random scenario, such as a request, a fault or a crash; see script.ts.
 */

import type { SimFailure } from '../harness/failure.ts';
import type { SimOptions } from '../harness/options.ts';
import { recordSwarm, replayScript } from '../scenarios/swarm.ts';
import { ActionScript } from './script.ts';
import type { Trace } from '../harness/simulation.ts';

/** The result of minimizing a failing seed. */
export interface MinimizedRun {
  /** The names of the steps that are needed for the failure, in order. */
  readonly keptSteps: readonly string[];
  /** The number of steps in the original run. */
  readonly totalSteps: number;
  readonly failure: SimFailure;
}

/**
 * Removes steps from a failing run for as long as the replay still fails the same check
 * (`SimFailure.checker`). Returns null if the run does not fail.
 */
export function minimize(options: SimOptions): MinimizedRun | null {
  const script = new ActionScript();
  let { failure } = recordSwarm(options, script);
  if (failure === null) return null;
  const { checker } = failure;
  let keptSteps = script.stepNames;
  // Try to remove chunks of half the steps, then of a quarter, and so on, until no single step can
  // be removed.
  let chunkSize = Math.ceil(keptSteps.length / 2);
  for (;;) {
    const sizeBefore = keptSteps.length;
    for (let start = sizeBefore - chunkSize; start > -chunkSize; start -= chunkSize) {
      const candidate = keptSteps.filter((_, i) => i < start || i >= start + chunkSize);
      const result = replayScript(options, script.filter(candidate)).failure;
      if (result?.checker !== checker) continue;
      keptSteps = candidate;
      failure = result;
    }
    if (chunkSize <= 1 && keptSteps.length === sizeBefore)
      return { keptSteps, totalSteps: script.stepNames.length, failure };
    chunkSize = Math.max(1, Math.floor(chunkSize / 2));
  }
}

/**
 * Runs the seed once to record its steps, and then replays only the named ones. Returns the
 * replay's failure, or null if the replay passes.
 */
export function replaySteps(
  options: SimOptions,
  keptSteps: readonly string[],
  trace: Trace,
): SimFailure | null {
  const script = new ActionScript();
  recordSwarm(options, script);
  return replayScript(options, script.filter(keptSteps), trace).failure;
}
