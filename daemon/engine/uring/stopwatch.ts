/*
 * Reads CLOCK_MONOTONIC without allocating. The hot path cannot use performance.now(), because V8
 * boxes its result in a heap number.
 */

import { clockGettime } from '../../host/data-path/syscall.ts';

const CLOCK_MONOTONIC = 1;
/** The stopwatch wraps after 1000 seconds, so that every value fits in a V8 small integer. */
const WRAP_US = 1e9;

/** The buffer for a struct timespec, which is two 64-bit words. */
const timespec = new Uint32Array(64);

/**
 * Returns the monotonic time in microseconds, modulo `WRAP_US`. Use `elapsedUs` to subtract two
 * values.
 */
export function stopwatchUs(): number {
  clockGettime(CLOCK_MONOTONIC, timespec);
  return (timespec[0]! % 1000) * 1_000_000 + ((timespec[2]! / 1000) | 0);
}

/**
 * Returns the microseconds between two `stopwatchUs` values, which must be less than 1000 seconds
 * apart.
 */
export function elapsedUs(from: number, to: number): number {
  return to >= from ? to - from : to - from + WRAP_US;
}

/** Stores the monotonic time in `time[0]`, in milliseconds and without wrapping. */
export function readMonotonicMs(time: Float64Array): void {
  clockGettime(CLOCK_MONOTONIC, timespec);
  time[0] = (timespec[0]! + timespec[1]! * 4294967296) * 1000 + timespec[2]! / 1_000_000;
}
