/** What becomes of a leg that is slow: `eject=FACTOR/SECONDS`. Without a word it stays, and is told of. */

/** A leg so many times slower than the fastest, for so long, is put out. */
interface SlowLegRule {
  readonly times: number;
  readonly ms: number;
}

const MIN_FACTOR = 4;
const MAX_FACTOR = 10_000;
const MAX_SECONDS = 86_400;

/** For error messages. */
export const SLOW_LEG_FORMAT = 'eject=FACTOR/SECONDS (FACTOR 4 to 10000, SECONDS 1 to 86400)';

/** Undefined when it is none. */
export function parseSlowLeg(text: string): SlowLegRule | undefined {
  const [, factor, digits] = /^eject=(\d{1,5})\/(\d{1,5})$/.exec(text) ?? [];
  const [times, seconds] = [Number(factor), Number(digits)];
  const isValid =
    times >= MIN_FACTOR && times <= MAX_FACTOR && seconds >= 1 && seconds <= MAX_SECONDS;
  return isValid ? { times, ms: seconds * 1000 } : undefined;
}
