/**
 * After how long a leg is given up on, in words: `30`, or `LEG=120` for one leg; 0 is never.
 * `timeout=` in the URI of an export says it for that leg.
 */
import { isLegUri, lowerNameOf } from './leg-name.ts';
import { parseLegWord, valuesOfLegs, type LegSetting } from './leg-settings.ts';

const MAX_SECONDS = 86_400;
/**
 * Of a device of this daemon, where nothing is said: its own legs are given up on after 30 s, and that must
 * not cost the mirror above the whole of it.
 */
const STACKED_MS = 90_000;
/** Of an export, where nothing is said: as `timeout=` in nbd/uri.ts. */
const EXPORT_MS = 10_000;

/** In milliseconds. */
export const LEG_TIMEOUT: LegSetting<number> = {
  what: 'leg timeout',
  format: 'SECONDS or LEG=SECONDS (0.1 to 86400, or 0 for no timeout)',
  parse: (digits) => {
    const seconds = /^\d{1,5}(?:\.\d{1,3})?$/.test(digits) ? Number(digits) : NaN;
    const isOne = seconds === 0 || (seconds >= 0.1 && seconds <= MAX_SECONDS);
    return isOne ? Math.round(seconds * 1000) : undefined;
  },
};

/** What is wrong with the words for a mirror of these legs; undefined: nothing. */
export function legTimeoutError(
  words: readonly string[],
  legs: readonly string[],
): string | undefined {
  const values = valuesOfLegs(LEG_TIMEOUT, words, legs);
  return typeof values === 'string' ? values : undefined;
}

/** Milliseconds of a leg, also of one that comes later; undefined: nothing is said. */
export function legTimeoutMs(words: readonly string[], leg: string): number | undefined {
  const parsed = words.map((word) => parseLegWord(LEG_TIMEOUT, word));
  const own = parsed.find((word) => word?.leg === leg);
  const ofAll = parsed.find((word) => word !== undefined && word.leg === undefined);
  return own?.value ?? saidInUri(leg) ?? ofAll?.value ?? usualOf(leg);
}

/** The URI is known to be one: it has been opened. */
function saidInUri(leg: string): number | undefined {
  const seconds = isExport(leg) ? /[?&]timeout=(\d+)/.exec(leg)?.[1] : undefined;
  return seconds === undefined ? undefined : Number(seconds) * 1000;
}

function usualOf(leg: string): number | undefined {
  if (isExport(leg)) return EXPORT_MS;
  return lowerNameOf(leg) === undefined ? undefined : STACKED_MS;
}

function isExport(leg: string): boolean {
  return isLegUri(leg) && lowerNameOf(leg) === undefined;
}
