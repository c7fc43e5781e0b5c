/**
 * Parses, validates and rewrites the text of device-mapper tables, without opening the devices that
 * they name.
 *
 * Each line has the form `START LENGTH TARGET ARGS...`. A mirror keeps a copy of its data on each
 * of its "legs". The arguments of a mirror begin with the type of its log (write-intent bitmap):
 * `core` (in memory), `disk` (a separate log device) or `native` (dmiod's own metadata, stored on
 * the legs or in the directory given as `external:DIR`).
 */
import { resolve } from 'node:path';
import { escapeWord, splitWords } from '../../core/dm/args.ts';
import { parseTable, type TableSpec } from '../../core/dm/parse.ts';
import {
  createMirrorTargetType,
  EXTERNAL_PREFIX,
  parseMetadataDir,
  type BuildMirror,
  parseMirrorArgs,
  formatMirrorArgs,
  type MirrorArgs,
} from '../../core/dm/target-mirror.ts';
import { targetTypes } from '../../core/dm/target-types.ts';
import { TableError, type TargetType } from '../../core/dm/target.ts';
import { ControlError } from '../../core/control/error.ts';
import { isLegUri } from '../../core/control/leg-name.ts';
import { resolveDeviceNumber } from '../legs/device-number.ts';

const parseOnlyBuilder: BuildMirror = () => {
  throw new Error('this target type can only parse table lines');
};

/**
 * All target types, for `dmio targets` and for parsing. The mirror type in this list cannot build a
 * device.
 */
export const ALL_TARGET_TYPES: readonly TargetType[] = [
  ...targetTypes,
  createMirrorTargetType(parseOnlyBuilder),
];

/**
 * Parses a table. If the table has a mirror, also checks that the mirror is the only target and
 * that any log device is a file or block device.
 * @throws ControlError with code `bad-table`
 */
export function parseTableText(
  text: string,
  types: readonly TargetType[] = ALL_TARGET_TYPES,
): TableSpec {
  try {
    const spec = parseTable(text, types);
    const mirrors = spec.lines.filter((line) => line.spec.type.name === 'mirror');
    const log = findLogPath(text);
    if (log !== undefined && isLegUri(log)) {
      throw new TableError(`log ${log} must be a file or block device`);
    }
    if (mirrors.length > 0 && spec.lines.length > 1) {
      throw new TableError('a mirror must be the only target of its table');
    }
    return spec;
  } catch (error) {
    throw tableErrorToControlError(error);
  }
}

/** A parsed mirror line, which is always the only line of its table. */
export interface MirrorLine {
  /** The start of the line: `START LENGTH mirror`. */
  readonly head: string;
  readonly sectors: number;
  readonly regions: number;
  readonly args: MirrorArgs;
}

/**
 * Returns the mirror line, or null if the table is not a mirror. The table must have passed
 * `parseTableText`.
 */
export function parseMirrorLine(table: string): MirrorLine | null {
  const [start = '', length = '', type, ...words] = splitWords(splitTableLines(table)[0] ?? '');
  if (type !== 'mirror') return null;
  const sectors = Number(length);
  const args = parseMirrorArgs(sectors, words);
  const regions = Math.ceil(sectors / args.regionSectors);
  return { head: `${start} ${length} mirror`, sectors, regions, args };
}

/** Returns the text of a mirror line with its arguments replaced by `args`. */
export function formatMirrorLine({ head }: Pick<MirrorLine, 'head'>, args: MirrorArgs): string {
  return `${head} ${formatMirrorArgs(args)}`;
}

/**
 * Returns the log device of a valid line, or undefined unless the line is a mirror with a `disk`
 * log.
 */
function parseLineLogDevice(line: string): string | undefined {
  const [, , type, log, , device] = splitWords(line);
  return type === 'mirror' && log === 'disk' ? device : undefined;
}

/** Returns the path of the `disk` log device in a valid table, or undefined if there is none. */
export function findLogPath(text: string): string | undefined {
  return splitTableLines(text)
    .map(parseLineLogDevice)
    .find((path) => path !== undefined);
}

/**
 * Returns true if the table describes a mirror that stores its metadata on the legs. Returns false
 * for a `native` log with `external:DIR`.
 */
export function isNativeTable(text: string): boolean {
  const lines = splitTableLines(text);
  const [, , type, log] = splitWords(lines[0] ?? '');
  return type === 'mirror' && log === 'native' && parseMetadataDir(lines) === null;
}

/** Splits a table into lines, omitting blank lines and comments. */
export function splitTableLines(text: string): readonly string[] {
  return text.split(/\r?\n/).filter((line) => !/^\s*(#|$)/.test(line));
}

/** Returns the device paths in a table, including duplicates. */
export function listTablePaths(spec: TableSpec): readonly string[] {
  return spec.lines.flatMap((line) => line.spec.devices.map(({ path }) => path));
}

/**
 * Returns the device paths in a table, or an empty list if the table is invalid. That error is
 * reported elsewhere.
 */
export function tryListTablePaths(text: string): readonly string[] {
  try {
    return listTablePaths(parseTableText(text));
  } catch {
    return [];
  }
}

/**
 * Returns the device paths in a table, except for a mirror's `disk` log.
 * @throws ControlError with code `bad-table`
 */
export function listLegPaths(text: string): readonly string[] {
  const log = findLogPath(text);
  return listTablePaths(parseTableText(text)).filter((path) => path !== log);
}

/**
 * Returns an error message if the table is a mirror with only one leg, and otherwise undefined.
 * This check is for new mirrors only, because the stored table of a mirror that was reduced to one
 * leg must remain valid.
 */
export function validateNotSingleLeg(text: string): string | undefined {
  if (!isMirrorTable(parseTableText(text)) || listLegPaths(text).length > 1) return undefined;
  return 'table line 1: a mirror needs 2 to 64 legs, got 1';
}

export function isMirrorTable(spec: TableSpec): boolean {
  return spec.lines[0]?.spec.type.name === 'mirror';
}

/**
 * Returns the first device name that is numeric, or undefined if there is none or the table is
 * invalid. Callers reject such names, because a name like `5` looks like an offset, and a device
 * number like `8:16` may refer to a different disk after each boot.
 */
export function findNumericLegName(text: string): string | undefined {
  return tryListTablePaths(text).find((path) => /^\d+(?::\d+)?$/.test(path));
}

/**
 * Returns the table with absolute paths. Relative paths, including that in `external:DIR`, are
 * resolved against `dir`, and device numbers such as `8:16` are replaced with paths in /dev. A
 * rewritten table loses its comments and blank lines.
 * @throws ControlError with code `bad-table` if the table is invalid, or a device is a plain number
 *   or an unknown device number
 */
export function withAbsolutePaths(text: string, dir: string): string {
  const relative = new Set(
    listTablePaths(parseTableText(text)).filter(
      (path) => !isLegUri(path) && resolve(path) !== path,
    ),
  );
  if (relative.size === 0 && !text.includes(EXTERNAL_PREFIX)) return text;
  const number = [...relative].find((path) => /^\d+$/.test(path));
  if (number !== undefined) {
    throw new ControlError(
      'bad-table',
      `ambiguous device ${number}: for a file with this name, use ./${number}`,
    );
  }
  return splitTableLines(text)
    .map((line) => resolveLinePaths(line, relative, dir))
    .join('\n');
}

/**
 * Resolves the paths in one line, skipping START, LENGTH and TARGET. The caller has rejected paths
 * that are plain numbers, so a numeric argument cannot be mistaken for a path.
 */
function resolveLinePaths(line: string, relative: ReadonlySet<string>, dir: string): string {
  const words = splitWords(line).map((word, i) =>
    i > 2 ? resolvePathToken(word, relative, dir) : word,
  );
  return words.map(escapeWord).join(' ');
}

/**
 * Resolves one argument if it is `external:DIR` or is in the set `relative`. Returns any other word
 * unchanged.
 */
function resolvePathToken(word: string, relative: ReadonlySet<string>, dir: string): string {
  if (word.startsWith(EXTERNAL_PREFIX))
    return EXTERNAL_PREFIX + resolve(dir, word.slice(EXTERNAL_PREFIX.length));
  return relative.has(word) ? (resolveDeviceNumber(word) ?? resolve(dir, word)) : word;
}

/**
 * Converts a TableError to a ControlError with code `bad-table`. Returns other errors unchanged.
 */
export function tableErrorToControlError(error: unknown): unknown {
  return error instanceof TableError ? new ControlError('bad-table', error.message) : error;
}
