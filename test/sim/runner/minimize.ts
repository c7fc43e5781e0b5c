import type { SimFailure } from '../harness/failure.ts';
import type { SimOptions } from '../harness/options.ts';
import { recordSeed, replayScript } from '../scenarios/swarm.ts';
import { Script } from './script.ts';
import type { Trace } from '../harness/simulation.ts';

/** What is left of a failing seed. */
export interface Smallest {
  /** Steps that have to be kept, in order. */
  readonly keep: readonly string[];
  /** Steps there were. */
  readonly steps: number;
  readonly failure: SimFailure;
}

/**
 * Shrinks a failing seed: leaves steps out (calls, faults, crashes, ...), as long as the same law is broken.
 * Null: the seed does not fail.
 */
export function minimize(options: SimOptions): Smallest | null {
  const script = new Script();
  let { failure } = recordSeed(options, script);
  if (failure === null) return null;
  const { checker } = failure;
  let keep = script.names;
  // Pieces of half the list, then of a quarter, down to one step, until none can be spared.
  let piece = Math.ceil(keep.length / 2);
  for (;;) {
    const before = keep.length;
    for (let from = before - piece; from > -piece; from -= piece) {
      const rest = keep.filter((_, i) => i < from || i >= from + piece);
      const found = replayScript(options, script.only(rest)).failure;
      if (found?.checker !== checker) continue;
      keep = rest;
      failure = found;
    }
    if (piece <= 1 && keep.length === before) return { keep, steps: script.names.length, failure };
    piece = Math.max(1, Math.floor(piece / 2));
  }
}

/** Plays these steps of a seed only. */
export function replaySmallest(
  options: SimOptions,
  keep: readonly string[],
  trace: Trace,
): SimFailure | null {
  const script = new Script();
  recordSeed(options, script);
  return replayScript(options, script.only(keep), trace).failure;
}
