/*
 * Helpers for driving a Loop, the queue through which core/ delivers I/O completions, from a test.
 */

import { Loop } from '../../../core/block/loop.ts';

/**
 * Creates a loop that runs only when the test calls `run`, so the order of events is deterministic.
 */
export function createManualLoop(): Loop {
  return new Loop({ wake: () => undefined, block: () => false });
}

/**
 * Runs the loop until its queue is empty.
 * @throws Error if the loop is still busy after `maxRuns` runs.
 */
export function runUntilIdle(loop: Loop, maxRuns = 1_000_000): void {
  for (let runs = 0; runs < maxRuns; runs += 1) {
    if (loop.run() === 0) return;
  }
  throw new Error(`the loop was still busy after ${String(maxRuns)} runs`);
}
