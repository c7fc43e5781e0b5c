// Bytes of garbage a piece of code leaves behind, measured on the heap between two collections.
import { setFlagsFromString } from 'node:v8';
import { runInNewContext } from 'node:vm';

setFlagsFromString('--expose-gc');
/** `minor`: the young generation only, which is where garbage is counted, and takes no time. */
export const collectGarbage = runInNewContext('gc') as (options?: { type: 'minor' }) => void;

const ROUNDS = 7;
const WARM_UP_STEPS = 2000;
const WARM_UP_MS = 200;
const SHORT_STEPS = 500;
const LONG_STEPS = 2000;
/** What a round may leave whatever its length: the measurement's own, code compiled meanwhile. */
const FIXED_OVERHEAD_BYTES = 16384;

/** Numbers are boxed until the path is optimised: that is a thread's work, and may take long beside others. */
const MAX_ATTEMPTS = 20;
/** No garbage, as far as this can measure. */
export const NO_ALLOC_LIMIT_BYTES = 2;

/**
 * Bytes per call of `step` after a warm-up: what the longer of two rounds leaves beyond the shorter.
 * The young generation begins at about 1 MiB, and when it fills up in the middle of a round the
 * garbage is gone before it is counted; so rounds are short, and a short one that leaves much is
 * believed whatever the long one says. Others (the compiler's threads) can only add, so the lowest
 * of some attempts counts, or the first that is below `enough`.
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
