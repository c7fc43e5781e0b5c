/** What is said of legs, in words: `VALUE` for all of them, or `LEG=VALUE` for one. */

/** What can be said so. */
export interface LegSetting<T> {
  /** Begins every message. */
  readonly what: string;
  /** What each word may be. */
  readonly format: string;
  /** Undefined when it is no value. */
  readonly parse: (value: string) => T | undefined;
}

interface LegWord<T> {
  /** Undefined: all legs that have no word of their own. */
  readonly leg: string | undefined;
  readonly value: T;
}

/** Undefined when it is none. A leg's name may hold `=`: the last one counts. */
export function parseLegWord<T>({ parse }: LegSetting<T>, word: string): LegWord<T> | undefined {
  const at = word.lastIndexOf('=');
  const value = parse(word.slice(at + 1));
  if (value === undefined || at === 0) return undefined;
  return { leg: at < 0 ? undefined : word.slice(0, at), value };
}

/** The word with another name of its leg: an absolute one. */
export function mapLegWord(word: string, nameOf: (leg: string) => string): string {
  const at = word.lastIndexOf('=');
  return at <= 0 ? word : nameOf(word.slice(0, at)) + word.slice(at);
}

/** By leg, and by undefined for all others, what the words say. Or in words what is wrong with them. */
export function valuesOfLegs<T>(
  setting: LegSetting<T>,
  words: readonly string[],
  legs: readonly string[],
): ReadonlyMap<string | undefined, T> | string {
  const { what, format } = setting;
  const values = new Map<string | undefined, T>();
  for (const word of words) {
    const parsed = parseLegWord(setting, word);
    if (parsed === undefined) return `${what} ${JSON.stringify(word)}: expected ${format}`;
    const { leg, value } = parsed;
    if (leg !== undefined && !legs.includes(leg)) {
      return `${what} ${word}: the device has no leg ${leg}`;
    }
    if (values.has(leg)) {
      return `${what} ${word}: specified twice for ${leg === undefined ? 'all legs' : 'the same leg'}`;
    }
    values.set(leg, value);
  }
  return values;
}
