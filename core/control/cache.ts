/**
 * Parses the `--cache` option, which selects whether the legs of a device (the underlying files or
 * block devices) are accessed through the page cache. An argument is `MODE` for all legs, or
 * `LEG=MODE` for one leg.
 */
import { findLegSetting, type LegSetting } from './leg-settings.ts';

/**
 * `none` uses O_DIRECT, so a completed write has reached the disk or the disk's own cache.
 * `writeback` uses the page cache.
 */
const CACHE_MODES = ['none', 'writeback'] as const;
export type CacheMode = (typeof CACHE_MODES)[number];

export const CACHE_SETTING: LegSetting<CacheMode> = {
  format: 'none, writeback, LEG=none or LEG=writeback',
  parse: (value) => CACHE_MODES.find((mode) => mode === value),
};

/**
 * Returns the cache mode that `args` selects for a leg, or undefined for the default. A mode for
 * that leg overrides the mode for all legs.
 */
export function resolveCacheMode(args: readonly string[], leg: string): CacheMode | undefined {
  return findLegSetting(CACHE_SETTING, args, leg) ?? findLegSetting(CACHE_SETTING, args, undefined);
}
