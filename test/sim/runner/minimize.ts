import type { SimFailure } from '../harness/failure.ts';
import type { SimOptions } from '../harness/options.ts';
import { recordSwarm, replayScript } from '../scenarios/swarm.ts';
import { ActionScript } from './script.ts';
import type { Trace } from '../harness/simulation.ts';

/** What is left of a failing seed. */
export interface MinimizedRun {
  /** Steps that have to be kept, in order. */
  readonly keptSteps: readonly string[];
  /** Steps there were. */
  readonly totalSteps: number;
  readonly failure: SimFailure;
}

/**
 * Shrinks a failing seed: leaves steps out (calls, faults, crashes, ...), as long as the same law is broken.
 * Null: the seed does not fail.
 */
export function minimize(options: SimOptions): MinimizedRun | null {
  const script = new ActionScript();
  let { failure } = recordSwarm(options, script);
  if (failure === null) return null;
  const { checker } = failure;
  let keptSteps = script.stepNames;
  // Pieces of half the list, then of a quarter, down to one step, until none can be spared.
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

/** Plays these steps of a seed only. */
export function replaySteps(
  options: SimOptions,
  keptSteps: readonly string[],
  trace: Trace,
): SimFailure | null {
  const script = new ActionScript();
  recordSwarm(options, script);
  return replayScript(options, script.filter(keptSteps), trace).failure;
}
