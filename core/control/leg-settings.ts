/**
 * Parses repeatable options that configure the legs of a device (the underlying files, block
 * devices or NBD exports), such as `--cache` and `--leg-timeout`. Each argument is `VALUE` for all
 * legs, or `LEG=VALUE` for one leg.
 */

export interface LegSetting<T> {
  readonly format: string;
  /** Parses the VALUE part. Returns undefined if the value is invalid. */
  readonly parse: (value: string) => T | undefined;
}

interface LegSettingArg<T> {
  /**
   * The leg that the argument names, or undefined if the argument applies to all legs that have no
   * argument of their own.
   */
  readonly leg: string | undefined;
  readonly value: T;
}

/**
 * Parses one argument, and returns undefined if the argument is invalid. The argument is split at
 * the last `=`, because a leg's name can contain that character.
 */
export function parseLegSetting<T>(
  { parse }: LegSetting<T>,
  arg: string,
): LegSettingArg<T> | undefined {
  const at = arg.lastIndexOf('=');
  const value = parse(arg.slice(at + 1));
  if (value === undefined || at === 0) return undefined;
  return { leg: at < 0 ? undefined : arg.slice(0, at), value };
}

export function mapLegSettingName(arg: string, mapName: (leg: string) => string): string {
  const at = arg.lastIndexOf('=');
  return at <= 0 ? arg : mapName(arg.slice(0, at)) + arg.slice(at);
}

/** Returns the value of the argument for `leg`, or for all legs if `leg` is undefined. */
export function findLegSetting<T>(
  setting: LegSetting<T>,
  args: readonly string[],
  leg: string | undefined,
): T | undefined {
  return args.map((arg) => parseLegSetting(setting, arg)).find((arg) => arg?.leg === leg)?.value;
}

/**
 * Returns an error message if one of the well-formed `args` names a leg that is not in `legs`, or
 * repeats an earlier argument's leg.
 */
export function validateLegSettings(
  setting: LegSetting<unknown>,
  args: readonly string[],
  legs: readonly string[],
): string | undefined {
  const named = args.map((arg) => parseLegSetting(setting, arg)?.leg);
  for (const [i, leg] of named.entries()) {
    if (leg !== undefined && !legs.includes(leg)) return `the device has no leg ${leg}`;
    if (named.indexOf(leg) !== i) return `specified twice for ${leg ?? 'all legs'}`;
  }
  return undefined;
}
