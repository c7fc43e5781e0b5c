// Measures how many bytes a piece of code allocates on the JavaScript heap. The tests in test/integration/perf
// use this to check that the I/O path does not allocate per request.
//
// A step is one call of the code, and a round is a series of steps between two readings of the heap
// size. An attempt consists of ROUNDS short rounds and ROUNDS long rounds.
import { setFlagsFromString } from 'node:v8';
import { runInNewContext } from 'node:vm';

setFlagsFromString('--expose-gc');
/** Runs the garbage collector. A `minor` collection covers only new objects and is much faster. */
export const collectGarbage = runInNewContext('gc') as (options?: { type: 'minor' }) => void;

const ROUNDS = 3;
const WARM_UP_STEPS = 2000;
const WARM_UP_MS = 200;
const SHORT_STEPS = 500;
const LONG_STEPS = 2000;
/** The allowance per round for allocations by the measurement itself and by the compiler. */
const FIXED_OVERHEAD_BYTES = 16384;

/**
 * The maximum number of attempts. Several may be needed, because V8 allocates numbers on the heap
 * until a background thread has optimized the code, which can take a long time on a busy machine.
 */
const MAX_ATTEMPTS = 50;
/** A result below this number of bytes per step means that the code does not allocate. */
export const NO_ALLOC_LIMIT_BYTES = 2;

/**
 * Returns the number of bytes that one call of `step` allocates, after a warm-up.
 *
 * The result is the larger of two estimates. The first is the difference in heap growth between a
 * long and a short round, per additional step, which cancels the fixed overhead. That estimate is
 * too low if V8's young generation (initially about 1 MiB) fills up during the long round, because
 * a collection then hides the garbage. The second estimate therefore uses only the short round,
 * minus FIXED_OVERHEAD_BYTES.
 *
 * Other noise can only increase the result, so the function returns the lowest of several attempts,
 * and stops at the first attempt below `targetBytes`.
 */
export function measureAllocPerStep(step: () => void, targetBytes = NO_ALLOC_LIMIT_BYTES): number {
  const deadlineMs = Date.now() + WARM_UP_MS;
  do {
    for (let i = 0; i < WARM_UP_STEPS; i += 1) step();
  } while (Date.now() < deadlineMs);
  let lowest = Infinity;
  for (let attempt = 0; attempt < MAX_ATTEMPTS && lowest >= targetBytes; attempt += 1) {
    const short = measureMedianAlloc(step, SHORT_STEPS);
    const long = measureMedianAlloc(step, LONG_STEPS);
    const perStep = Math.max(
      (long - short) / (LONG_STEPS - SHORT_STEPS),
      (short - FIXED_OVERHEAD_BYTES) / SHORT_STEPS,
    );
    lowest = Math.min(lowest, Math.max(perStep, 0));
  }
  return lowest;
}

/**
 * Returns the median heap growth, in bytes, over several rounds of `steps` calls. Runs a minor
 * garbage collection before each round.
 */
function measureMedianAlloc(step: () => void, steps: number): number {
  const bytes: number[] = [];
  for (let round = 0; round < ROUNDS; round += 1) {
    collectGarbage({ type: 'minor' });
    const before = process.memoryUsage().heapUsed;
    for (let i = 0; i < steps; i += 1) step();
    bytes.push(process.memoryUsage().heapUsed - before);
  }
  bytes.sort((a, b) => a - b);
  return bytes[ROUNDS >> 1] ?? NaN;
}
