/** Table lines as text: what they name, and what is wrong with them. Touches nothing that they name. */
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

/** Every target there is, for `dmio targets` and for reading tables. */
export const ALL_TARGET_TYPES: readonly TargetType[] = [
  ...targetTypes,
  createMirrorTargetType(parseOnlyBuilder),
];

/**
 * Reads a table without touching anything it names.
 * @throws ControlError bad-table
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

/** The line of a mirror, which is the only one of its table. */
export interface MirrorLine {
  /** Its first words: where it begins, how long it is, `mirror`. */
  readonly head: string;
  readonly sectors: number;
  readonly regions: number;
  readonly args: MirrorArgs;
}

/** Null: it is another table. Of one that can be read: see `parseTableText`. */
export function parseMirrorLine(table: string): MirrorLine | null {
  const [start = '', length = '', type, ...words] = splitWords(splitTableLines(table)[0] ?? '');
  if (type !== 'mirror') return null;
  const sectors = Number(length);
  const args = parseMirrorArgs(sectors, words);
  const regions = Math.ceil(sectors / args.regionSectors);
  return { head: `${start} ${length} mirror`, sectors, regions, args };
}

export function formatMirrorLine({ head }: Pick<MirrorLine, 'head'>, args: MirrorArgs): string {
  return `${head} ${formatMirrorArgs(args)}`;
}

/** Of a line that has been parsed. */
function parseLineLogDevice(line: string): string | undefined {
  const [, , type, log, , device] = splitWords(line);
  return type === 'mirror' && log === 'disk' ? device : undefined;
}

/** The path of the `disk` log of a table whose lines have been parsed. */
export function findLogPath(text: string): string | undefined {
  return splitTableLines(text)
    .map(parseLineLogDevice)
    .find((path) => path !== undefined);
}

/** True for the lines of a mirror whose legs carry its metadata. */
export function isNativeTable(text: string): boolean {
  const lines = splitTableLines(text);
  const [, , type, log] = splitWords(lines[0] ?? '');
  return type === 'mirror' && log === 'native' && parseMetadataDir(lines) === null;
}

/** The lines that are targets: no blank ones, no comments. */
export function splitTableLines(text: string): readonly string[] {
  return text.split(/\r?\n/).filter((line) => !/^\s*(#|$)/.test(line));
}

/** The paths a table names, each as often as it does. */
export function listTablePaths(spec: TableSpec): readonly string[] {
  return spec.lines.flatMap((line) => line.spec.devices.map(({ path }) => path));
}

/** The same of its text; none of one that cannot be read, which has its own complaint. */
export function tryListTablePaths(text: string): readonly string[] {
  try {
    return listTablePaths(parseTableText(text));
  } catch {
    return [];
  }
}

/** The same without a mirror's `disk` log. */
export function listLegPaths(text: string): readonly string[] {
  const log = findLogPath(text);
  return listTablePaths(parseTableText(text)).filter((path) => path !== log);
}

/** Of a mirror that is new: one that was down to a leg is read all the same. Undefined: it has more. */
export function validateNotSingleLeg(text: string): string | undefined {
  if (!isMirrorTable(parseTableText(text)) || listLegPaths(text).length > 1) return undefined;
  return 'table line 1: a mirror needs 2 to 64 legs, got 1';
}

export function isMirrorTable(spec: TableSpec): boolean {
  return spec.lines[0]?.spec.type.name === 'mirror';
}

/** A device called `5`, which looks like an offset, or `8:16`, which may be another disk at each boot. */
export function findNumericLegName(text: string): string | undefined {
  return tryListTablePaths(text).find((path) => /^\d+(?::\d+)?$/.test(path));
}

/**
 * Makes relative device paths of table lines absolute: they were written in the user's folder, or are numbers (`8:16`).
 * @throws ControlError bad-table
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

/** START, LEN and TARGET come first; a number is never a path here. */
function resolveLinePaths(line: string, relative: ReadonlySet<string>, dir: string): string {
  const words = splitWords(line).map((word, i) =>
    i > 2 ? resolvePathToken(word, relative, dir) : word,
  );
  return words.map(escapeWord).join(' ');
}

function resolvePathToken(word: string, relative: ReadonlySet<string>, dir: string): string {
  if (word.startsWith(EXTERNAL_PREFIX))
    return EXTERNAL_PREFIX + resolve(dir, word.slice(EXTERNAL_PREFIX.length));
  return relative.has(word) ? (resolveDeviceNumber(word) ?? resolve(dir, word)) : word;
}

export function tableErrorToControlError(error: unknown): unknown {
  return error instanceof TableError ? new ControlError('bad-table', error.message) : error;
}
