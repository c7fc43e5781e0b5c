/**
 * Parses the `--cache` option, which selects whether the legs of a device (the underlying files or
 * block devices) are accessed through the page cache. An argument is `MODE` for all legs, or
 * `LEG=MODE` for one leg.
 */
import { parseLegSettings, type LegSetting } from './leg-settings.ts';

/**
 * `none` uses O_DIRECT, so a completed write has reached the disk or the disk's own cache.
 * `writeback` uses the page cache.
 */
export const CACHE_MODES = ['none', 'writeback'] as const;
export type CacheMode = (typeof CACHE_MODES)[number];

export const CACHE_SETTING: LegSetting<CacheMode> = {
  label: 'cache',
  format: 'none, writeback, LEG=none or LEG=writeback',
  parse: (value) => CACHE_MODES.find((mode) => mode === value),
};

/**
 * Returns the cache mode for each of `legs`, or an error message if `args` is invalid. A mode for a
 * specific leg overrides the mode for all legs. A leg to which no argument applies is omitted.
 */
export function parseCacheModes(
  args: readonly string[],
  legs: readonly string[],
): Readonly<Record<string, CacheMode>> | string {
  const modes = parseLegSettings(CACHE_SETTING, args, legs);
  if (typeof modes === 'string') return modes;
  const all = legs.map((leg) => [leg, modes.get(leg) ?? modes.get(undefined)] as const);
  return Object.fromEntries(
    all.filter((entry): entry is [string, CacheMode] => entry[1] !== undefined),
  );
}
