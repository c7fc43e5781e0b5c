/** How a leg's data goes through the page cache, in words: `none`, or `LEG=none` for one leg. */
import { parseLegSettings, type LegSetting } from './leg-settings.ts';

/** `none` is O_DIRECT: an acknowledged write is with the disk. `writeback` is the page cache. */
export const CACHE_MODES = ['none', 'writeback'] as const;
export type CacheMode = (typeof CACHE_MODES)[number];

export const CACHE_SETTING: LegSetting<CacheMode> = {
  label: 'cache',
  format: 'none, writeback, LEG=none or LEG=writeback',
  parse: (value) => CACHE_MODES.find((mode) => mode === value),
};

/**
 * What the words say about each of `legs`; a leg of which nothing is said is left out. Or in words
 * what is wrong with them.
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
