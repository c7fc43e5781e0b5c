/**
 * Building blocks for the human-readable output of `dmio`: colored lines, aligned columns, progress
 * bars, sparklines and durations. These functions do no I/O; cli/terminal/color.ts applies the
 * colors.
 */
import { formatBytes } from '../../core/base/units.ts';
import type { DeviceState, LegState } from '../../core/control/status.ts';
import { keepCommandsWhole, SPACE_IN_COMMAND } from './commands.ts';

type Color = 'green' | 'yellow' | 'red';

/** A line of output. In the object form, the characters from `start` to `end` are colored on a terminal. */
export type Line =
  | string
  | { readonly text: string; readonly start: number; readonly end: number; readonly color: Color };

const STATE_COLORS: Readonly<Record<DeviceState | LegState | 'slow' | 'partial', Color>> = {
  'in-sync': 'green',
  degraded: 'yellow',
  resyncing: 'yellow',
  starting: 'yellow',
  suspended: 'yellow',
  missing: 'yellow',
  stale: 'yellow',
  slow: 'yellow',
  partial: 'yellow',
  failed: 'red',
};

/**
 * The displayed state of a device or of a leg. `slow` is an in-sync leg with unusually high
 * latency.
 */
export type ShownState = keyof typeof STATE_COLORS;

/**
 * Returns the word for the state of a leg. The daemon reports an active leg with out-of-sync regions as
 * `resyncing`, but a read-only mirror never resyncs, so there the leg is shown as `partial`.
 */
export function toShownState(state: LegState, isReadOnly: boolean): ShownState {
  return isReadOnly && state === 'resyncing' ? 'partial' : state;
}

/** Marks the name of `state`, which begins at index `start` of `text`, for coloring. */
export function markState(text: string, start: number, state: ShownState): Line {
  return { text, start, end: start + state.length, color: STATE_COLORS[state] };
}

export function plainText(line: Line): string {
  return typeof line === 'string' ? line : line.text;
}

export function withText(line: Line, text: string): Line {
  return typeof line === 'string' ? text : { ...line, text };
}

/**
 * Returns the character position at which `formatColumns` places the given column (numbered from
 * 0), not counting the indent.
 */
export function columnStart(rows: readonly (readonly string[])[], column: number): number {
  const widths = Array.from({ length: column }, (_, i) =>
    Math.max(...rows.map((row) => row[i]?.length ?? 0)),
  );
  return widths.reduce((sum, width) => sum + width + 2, 0);
}

/**
 * Aligns rows of cells into lines. Each column is as wide as its widest cell, columns are separated
 * by two spaces, and trailing spaces are removed.
 */
export function formatColumns(rows: readonly (readonly string[])[], indent = ''): string[] {
  const widths: number[] = [];
  for (const row of rows) {
    row.forEach((cell, i) => (widths[i] = Math.max(widths[i] ?? 0, cell.length)));
  }
  return rows.map((row) => {
    const cells = row.map((cell, i) => cell.padEnd(widths[i] ?? 0));
    return `${indent}${cells.join('  ')}`.trimEnd();
  });
}

/**
 * Returns the legs of a mirror sorted by index, so that the display does not depend on the order in
 * which legs were added.
 */
export function sortByIndex<T extends { readonly index: number }>(
  legs: readonly T[],
): readonly T[] {
  return legs.toSorted((a, b) => a.index - b.index);
}

const BAR_CELLS = 20;

/** The progress of a resync or scrub. The rate and the remaining time are null while unknown. */
interface Progress {
  readonly doneBytes: number;
  readonly totalBytes: number;
  readonly bytesPerSecond: number | null;
  readonly etaSeconds: number | null;
  readonly paused?: boolean;
}

/**
 * Returns the parts of a progress line: the bar, the percentage, the byte counts and, if known, the
 * rate and the remaining time.
 */
export function formatProgressParts(progress: Progress): string[] {
  const { doneBytes, totalBytes, bytesPerSecond, etaSeconds } = progress;
  const ratio = totalBytes === 0 ? 1 : Math.min(1, doneBytes / totalBytes);
  // Round down, so that 100.0 % appears only when the work is complete.
  const percent = (Math.floor(ratio * 1000) / 10).toFixed(1);
  const parts = [
    formatProgressBar(ratio),
    `${percent} %`,
    `${formatBytes(doneBytes)} of ${formatBytes(totalBytes)}`,
  ];
  if (bytesPerSecond !== null) parts.push(`${formatBytes(bytesPerSecond)}/s`);
  if (etaSeconds !== null) parts.push(`about ${formatDuration(etaSeconds)} left`);
  return parts;
}

/**
 * Returns the progress as one line, which ends with "paused" if the work is paused. The byte counts
 * are omitted if the line would be longer than `width`. The result can still exceed `width`.
 */
export function formatProgress(progress: Progress, width: number): string {
  const parts = formatProgressParts(progress);
  if (progress.paused === true) parts.push('paused');
  const text = parts.join('  ');
  return text.length <= width ? text : parts.filter((_, i) => i !== 2).join('  ');
}

/**
 * Returns a one-line graph of the last `width` values, right-aligned with the latest value last.
 * `ramp` lists the characters from lowest to highest. Only zero gets the first character, and
 * values of `highest` or more get the last.
 */
export function formatSparkline(
  values: readonly number[],
  { width, highest, ramp }: { width: number; highest: number; ramp: string },
): string {
  const top = ramp.length - 1;
  const levels = values.slice(-width).map((value) => {
    return value === 0 ? 0 : Math.min(top, 1 + Math.floor((value / highest) * (top - 1)));
  });
  return levels
    .map((level) => ramp.charAt(level))
    .join('')
    .padStart(width);
}

/** Returns a bar such as `[=====>..............]` for a ratio from 0 to 1. */
export function formatProgressBar(ratio: number): string {
  const done = Math.floor(ratio * BAR_CELLS);
  if (done >= BAR_CELLS) return `[${'='.repeat(BAR_CELLS)}]`;
  return `[${'='.repeat(done)}>${'.'.repeat(BAR_CELLS - done - 1)}]`;
}

/**
 * Formats seconds, rounded up, with at most two units: 5 as `5 s`, 90 as `1 min 30 s`, and 7300 as
 * `2 h 1 min`.
 */
export function formatDuration(seconds: number): string {
  const totalSeconds = Math.ceil(seconds);
  if (totalSeconds < 60) return `${totalSeconds} s`;
  const minutes = Math.floor(totalSeconds / 60);
  if (minutes < 60) return `${minutes} min ${totalSeconds % 60} s`;
  return `${Math.floor(minutes / 60)} h ${minutes % 60} min`;
}

/** Returns a time such as "2027-01-08 17:05 UTC". */
export function formatDate(timeMs: number): string {
  return `${new Date(timeMs).toISOString().slice(0, 16).replace('T', ' ')} UTC`;
}

/**
 * Returns a phrase such as "cover 99.9 % of the written data" for a fraction from 0 to 1. Rounds
 * down, so that only complete coverage appears as 100 %.
 */
export function formatCoverage(fraction: number): string {
  return `cover ${Math.floor(fraction * 1000) / 10} % of the written data`;
}

/** Wraps prose to `columns`, and indents every line. A command or a long word, such as a path, stays whole. */
export function wrapWords(
  text: string,
  columns: number,
  indent: string,
  separator = ' ',
): string[] {
  return keepCommandsWhole(text, (words) => {
    const lines: string[] = [];
    for (const word of words.split(separator)) {
      const joined = `${lines.at(-1)}${separator}${word}`;
      if (lines.length > 0 && joined.length <= columns) lines[lines.length - 1] = joined;
      else lines.push(indent + word);
    }
    return lines;
  });
}

export interface TerminalSize {
  readonly rows: number;
  readonly columns: number;
}

/**
 * Clips lines to the given size. A truncated line ends with `>`, as in less(1). If there are too
 * many lines, the last row gives the number of hidden lines.
 */
export function clipToSize(
  { rows, columns }: TerminalSize,
  lines: readonly Line[],
): readonly Line[] {
  const hidden = lines.length - rows + 1;
  const shown =
    hidden > 1 ? [...lines.slice(0, rows - 1), `  (${hidden} more lines do not fit)`] : lines;
  return shown.map((line) => {
    const text = plainText(line);
    return text.length > columns ? withText(line, `${text.slice(0, columns - 1)}>`) : line;
  });
}

/**
 * Wraps a line for a screen, which clips whatever exceeds `columns`, and indents the continuation lines.
 * A command or a word is broken only if it does not fit on a line. Only the first line keeps the color mark.
 */
export function wrapLine(columns: number, line: Line): readonly Line[] {
  const indent = ' '.repeat(Math.min(4 + plainText(line).search(/\S|$/), columns >> 1));
  const wrapped = keepCommandsWhole(plainText(line), (text) => {
    const lines: string[] = [];
    let rest = text;
    while (rest.length > columns) {
      const blanks = [' ', SPACE_IN_COMMAND].map((blank) => rest.lastIndexOf(blank, columns));
      const blank = blanks.find((at) => at > indent.length);
      lines.push(rest.slice(0, blank ?? columns).trimEnd());
      rest = indent + rest.slice(blank === undefined ? columns : blank + 1).trimStart();
    }
    return [...lines, rest];
  });
  return wrapped.map((text, i) => (i === 0 ? withText(line, text) : text));
}
