/**
 * Parses repeatable options that configure the legs of a device (the underlying files, block
 * devices or NBD exports), such as `--cache` and `--leg-timeout`. Each argument is `VALUE` for all
 * legs, or `LEG=VALUE` for one leg.
 */

/** Describes one such option. */
export interface LegSetting<T> {
  /** The name of the setting, which starts each error message. */
  readonly label: string;
  /** The accepted syntax, as shown in error messages. */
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

/**
 * Returns the argument with its LEG part replaced by the result of `mapName`, for example to make a
 * path absolute. An argument without a LEG part is returned unchanged.
 */
export function mapLegSettingName(arg: string, mapName: (leg: string) => string): string {
  const at = arg.lastIndexOf('=');
  return at <= 0 ? arg : mapName(arg.slice(0, at)) + arg.slice(at);
}

/**
 * Parses all arguments into a map from leg name to value, in which the key `undefined` holds the
 * value for all other legs. Returns an error message instead if an argument is malformed, names a
 * leg that is not in `legs`, or repeats an earlier argument's leg.
 */
export function parseLegSettings<T>(
  setting: LegSetting<T>,
  args: readonly string[],
  legs: readonly string[],
): ReadonlyMap<string | undefined, T> | string {
  const { label, format } = setting;
  const values = new Map<string | undefined, T>();
  for (const arg of args) {
    const parsed = parseLegSetting(setting, arg);
    if (parsed === undefined) return `${label} ${JSON.stringify(arg)}: expected ${format}`;
    const { leg, value } = parsed;
    if (leg !== undefined && !legs.includes(leg)) {
      return `${label} ${arg}: the device has no leg ${leg}`;
    }
    if (values.has(leg)) {
      return `${label} ${arg}: specified twice for ${leg === undefined ? 'all legs' : 'the same leg'}`;
    }
    values.set(leg, value);
  }
  return values;
}
