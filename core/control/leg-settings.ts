/** What is said of legs, in words: `VALUE` for all of them, or `LEG=VALUE` for one. */

/** What can be said so. */
export interface LegSetting<T> {
  /** Begins every message. */
  readonly label: string;
  /** What each word may be. */
  readonly format: string;
  /** Undefined when it is no value. */
  readonly parse: (value: string) => T | undefined;
}

interface LegSettingArg<T> {
  /** Undefined: all legs that have no word of their own. */
  readonly leg: string | undefined;
  readonly value: T;
}

/** Undefined when it is none. A leg's name may hold `=`: the last one counts. */
export function parseLegSetting<T>(
  { parse }: LegSetting<T>,
  arg: string,
): LegSettingArg<T> | undefined {
  const at = arg.lastIndexOf('=');
  const value = parse(arg.slice(at + 1));
  if (value === undefined || at === 0) return undefined;
  return { leg: at < 0 ? undefined : arg.slice(0, at), value };
}

/** The word with another name of its leg: an absolute one. */
export function mapLegSettingName(arg: string, mapName: (leg: string) => string): string {
  const at = arg.lastIndexOf('=');
  return at <= 0 ? arg : mapName(arg.slice(0, at)) + arg.slice(at);
}

/** By leg, and by undefined for all others, what the words say. Or in words what is wrong with them. */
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
