/*
 * The value types of device options (options.ts). A type converts a value from the command line,
 * the control protocol or a device record to one canonical form. That form is
 * plain JSON, and parsing it again returns it unchanged.
 */
import { parseSize, SIZE_FORMAT } from '../base/units.ts';
import { parseLegSetting, type LegSetting } from './leg-settings.ts';

export interface OptionType<T> {
  /** The name of the value in help texts, or null for a flag, which takes no value. */
  readonly placeholder: string | null;
  /** Completes the error message "expected ...". */
  readonly format: string;
  /** Returns the canonical form of `input`, or undefined if `input` is invalid. */
  parse(input: unknown): T | undefined;
  /**
   * All values, if there are only a few. A superblock stores the position in this list, so never
   * reorder the list, and add new values at the end.
   */
  readonly choices?: readonly T[];
  /** Present if the value is a list of `VALUE` and `LEG=VALUE` entries. */
  readonly legSetting?: LegSetting<unknown>;
}

/** One of a few values. */
export function choiceType<const T>(
  placeholder: string | null,
  choices: readonly T[],
): OptionType<T> {
  const format = `${choices.slice(0, -1).join(', ')} or ${String(choices.at(-1))}`;
  return { placeholder, format, choices, parse: (input) => choices.find((item) => item === input) };
}

/** A boolean, which is `--NAME` or `--no-NAME` on the command line. */
export const FLAG_TYPE = choiceType<boolean>(null, [false, true]);

/** A string that `isValid` accepts. */
export function textType(
  placeholder: string,
  format: string,
  isValid: (text: string) => boolean,
): OptionType<string> {
  const parse = (input: unknown) =>
    typeof input === 'string' && isValid(input) ? input : undefined;
  return { placeholder, format, parse };
}

/** A whole number from `min` to `max`. */
export function integerType(placeholder: string, min: number, max: number): OptionType<number> {
  const parse = (input: unknown) => {
    const value = /^\d+$/.test(toText(input)) ? Number(input) : NaN;
    return value >= min && value <= max ? value : undefined;
  };
  return { placeholder, format: `a whole number from ${min} to ${max}`, parse };
}

/** A number of bytes, which may be written with a unit such as `50M`. */
export function sizeType(placeholder: string): OptionType<number> {
  return { placeholder, format: SIZE_FORMAT, parse: (input) => parseSize(toText(input)) };
}

/**
 * A list of `VALUE` and `LEG=VALUE` entries. A single entry counts as a list, and the entry
 * `default` is dropped, so that `dmio set` can empty the list.
 */
export function perLegType(
  placeholder: string,
  legSetting: LegSetting<unknown>,
): OptionType<readonly string[]> {
  const parse = (input: unknown) => {
    const entries = [input].flat().map(toText);
    const settings = entries.filter((entry) => entry !== 'default');
    const isValid = settings.every((entry) => parseLegSetting(legSetting, entry) !== undefined);
    return isValid ? settings : undefined;
  };
  return { placeholder, format: legSetting.format, parse, legSetting };
}

function toText(input: unknown): string {
  return typeof input === 'string' || typeof input === 'number' ? String(input) : '';
}

type ReadPolicy =
  | { readonly kind: 'least-pending' | 'round-robin' }
  | { readonly kind: 'prefer'; readonly leg: number };

export const READ_POLICY_FORMAT = 'least-pending, round-robin or prefer=N (leg number N)';

/**
 * Returns the policy, or undefined if the text is invalid. The caller must check that the leg in
 * `prefer=N` exists.
 */
export function parseReadPolicy(text: string): ReadPolicy | undefined {
  if (text === 'least-pending' || text === 'round-robin') return { kind: text };
  const match = /^prefer=(\d{1,2})$/.exec(text);
  return match === null ? undefined : { kind: 'prefer', leg: Number(match[1]) };
}
