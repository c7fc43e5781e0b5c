/*
 * Parses and formats device-mapper tables in the text format of dmsetup(8). Parsing does not open
 * any device. build.ts turns the result into a live table.
 */

import { MAX_SECTORS } from '../base/units.ts';
import { parseSectors, splitWords } from './args.ts';
import type { Table } from './table.ts';
import { targetTypes } from './target-types.ts';
import { TableError } from './target.ts';
import type { TargetSpec, TargetType } from './target.ts';

/** A parsed and validated table line, whose devices are not open yet. */
export interface TableLine {
  /**
   * The line's position in the text, for error messages. The count starts at 1 and includes
   * comments and blank lines.
   */
  readonly lineNumber: number;
  readonly startSector: number;
  readonly sectors: number;
  /** The words that follow the target type. */
  readonly args: readonly string[];
  readonly spec: TargetSpec;
}

/** A parsed table, whose lines cover sectors 0 to `sectors` - 1 without gaps or overlaps. */
export interface TableSpec {
  readonly lines: readonly TableLine[];
  readonly sectors: number;
}

/**
 * Parses a table with one `START LEN TARGET ARGS...` line per target. Blank lines and lines that
 * start with `#` are skipped. `types` lists the allowed target types.
 *
 * @throws TableError if the table is empty or a line is invalid. The message names the line and the
 *   problem.
 */
export function parseTable(text: string, types: readonly TargetType[] = targetTypes): TableSpec {
  const lines: TableLine[] = [];
  let endSector = 0;
  text.split(/\r?\n/).forEach((lineText, index) => {
    if (/^\s*(#|$)/.test(lineText)) return;
    const line = parseLine(lineText, index + 1, endSector, types);
    lines.push(line);
    endSector = line.startSector + line.sectors;
  });
  if (lines.length === 0) {
    throw new TableError(
      'the table is empty: expected at least one line of the form START LEN TARGET ARGS...',
    );
  }
  return { lines, sectors: endSector };
}

/** Formats a live table as text that `parseTable` reads back as the same table. */
export function formatTable(table: Table): string {
  return table.entries
    .map(({ startSector, endSector, target }) => {
      const head = `${startSector} ${endSector - startSector} ${target.type.name}`;
      const args = target.table();
      return args === '' ? `${head}\n` : `${head} ${args}\n`;
    })
    .join('');
}

/**
 * Parses one `START LEN TARGET ARGS...` line, whose START must equal `expectedStart`. Adds the line
 * number to any TableError.
 */
function parseLine(
  text: string,
  lineNumber: number,
  expectedStart: number,
  types: readonly TargetType[],
): TableLine {
  try {
    const [startWord, lengthWord, name, ...args] = splitWords(text);
    if (startWord === undefined || lengthWord === undefined || name === undefined) {
      throw new TableError('expected START LEN TARGET ARGS...');
    }
    const startSector = parseSectors(startWord, 'the start');
    const sectors = parseSectors(lengthWord, 'the length');
    checkRange(startSector, sectors, expectedStart);
    const type = types.find((candidate) => candidate.name === name);
    if (type === undefined) {
      const known = types.map((candidate) => candidate.name).sort();
      throw new TableError(`unknown target ${JSON.stringify(name)} (known: ${known.join(', ')})`);
    }
    return { lineNumber, startSector, sectors, args, spec: type.parse(startSector, sectors, args) };
  } catch (error) {
    if (!(error instanceof TableError)) throw error;
    throw new TableError(`table line ${lineNumber}: ${error.message}`);
  }
}

/**
 * Checks that a target is nonempty, starts where the previous target ends, and stays within the
 * maximum device size.
 */
function checkRange(startSector: number, sectors: number, expectedStart: number): void {
  if (sectors === 0) throw new TableError('the length must be at least 1 sector');
  if (startSector > expectedStart) {
    const where =
      expectedStart === 0
        ? 'the first target must start at 0'
        : `the previous target ends at ${expectedStart}`;
    throw new TableError(`gap before sector ${startSector}: ${where}`);
  }
  if (startSector < expectedStart) {
    throw new TableError(
      `the target starts at ${startSector} and overlaps the previous target, which ends at ${expectedStart}`,
    );
  }
  if (startSector + sectors > MAX_SECTORS) {
    throw new TableError(
      `the target extends beyond the maximum device size of ${MAX_SECTORS} sectors (2^53 bytes)`,
    );
  }
}
