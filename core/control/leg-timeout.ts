/**
 * After how long a leg is given up on, in words: `30`, or `LEG=120` for one leg; 0 is never.
 * `timeout=` in the URI of an export says it for that leg.
 */
import { isLegUri, parseStackedDeviceName } from './leg-name.ts';
import { parseLegSetting, parseLegSettings, type LegSetting } from './leg-settings.ts';

const MAX_SECONDS = 86_400;
/**
 * Of a device of this daemon, where nothing is said: its own legs are given up on after 30 s, and that must
 * not cost the mirror above the whole of it.
 */
const STACKED_TIMEOUT_MS = 90_000;
/** Of an export, where nothing is said: as `timeout=` in nbd/uri.ts. */
const REMOTE_TIMEOUT_MS = 10_000;

/** In milliseconds. */
export const LEG_TIMEOUT_SETTING: LegSetting<number> = {
  label: 'leg timeout',
  format: 'SECONDS or LEG=SECONDS (0.1 to 86400, or 0 for no timeout)',
  parse: (digits) => {
    const seconds = /^\d{1,5}(?:\.\d{1,3})?$/.test(digits) ? Number(digits) : NaN;
    const isValid = seconds === 0 || (seconds >= 0.1 && seconds <= MAX_SECONDS);
    return isValid ? Math.round(seconds * 1000) : undefined;
  },
};

/** What is wrong with the words for a mirror of these legs; undefined: nothing. */
export function validateLegTimeouts(
  args: readonly string[],
  legs: readonly string[],
): string | undefined {
  const values = parseLegSettings(LEG_TIMEOUT_SETTING, args, legs);
  return typeof values === 'string' ? values : undefined;
}

/** Milliseconds of a leg, also of one that comes later; undefined: nothing is said. */
export function resolveLegTimeoutMs(args: readonly string[], leg: string): number | undefined {
  const parsed = args.map((arg) => parseLegSetting(LEG_TIMEOUT_SETTING, arg));
  const forLeg = parsed.find((arg) => arg?.leg === leg);
  const forAllLegs = parsed.find((arg) => arg !== undefined && arg.leg === undefined);
  return forLeg?.value ?? parseUriTimeoutMs(leg) ?? forAllLegs?.value ?? getDefaultTimeoutMs(leg);
}

/** The URI is known to be one: it has been opened. */
function parseUriTimeoutMs(leg: string): number | undefined {
  const seconds = isRemoteLeg(leg) ? /[?&]timeout=(\d+)/.exec(leg)?.[1] : undefined;
  return seconds === undefined ? undefined : Number(seconds) * 1000;
}

function getDefaultTimeoutMs(leg: string): number | undefined {
  if (isRemoteLeg(leg)) return REMOTE_TIMEOUT_MS;
  return parseStackedDeviceName(leg) === undefined ? undefined : STACKED_TIMEOUT_MS;
}

function isRemoteLeg(leg: string): boolean {
  return isLegUri(leg) && parseStackedDeviceName(leg) === undefined;
}
