import { clockGettime } from './syscall.ts';

const CLOCK_MONOTONIC = 1;
/** Microseconds until it begins again: 1000 s, so that every value is a small integer. */
const WRAP_US = 1e9;

/** struct timespec, two 64-bit words. */
const timespec = new Uint32Array(64);

/** A clock for short times that allocates nothing: performance.now() returns a boxed number. */
export function stopwatchUs(): number {
  clockGettime(CLOCK_MONOTONIC, timespec);
  return (timespec[0]! % 1000) * 1_000_000 + ((timespec[2]! / 1000) | 0);
}

/** Microseconds from one to the other; both within the last 1000 s. */
export function elapsedUs(from: number, to: number): number {
  return to >= from ? to - from : to - from + WRAP_US;
}

/** Milliseconds of the same clock, since the machine's start, into `time[0]`. */
export function readMonotonicMs(time: Float64Array): void {
  clockGettime(CLOCK_MONOTONIC, timespec);
  time[0] = (timespec[0]! + timespec[1]! * 4294967296) * 1000 + timespec[2]! / 1_000_000;
}
