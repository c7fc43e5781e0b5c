/** Pieces of lines for people. Pure. */
import { formatBytes } from '../../core/base/units.ts';
import type { DeviceState, LegState } from '../../core/control/status.ts';

export type Color = 'green' | 'yellow' | 'red';

/** A line of output. In the object form, the characters from `start` to `end` are colored on a terminal. */
export type Line =
  | string
  | { readonly text: string; readonly start: number; readonly end: number; readonly color: Color };

const STATE_COLORS: Readonly<Record<DeviceState | LegState | 'slow', Color>> = {
  'in-sync': 'green',
  degraded: 'yellow',
  resyncing: 'yellow',
  suspended: 'yellow',
  missing: 'yellow',
  stale: 'yellow',
  slow: 'yellow',
  failed: 'red',
};

export type ShownState = keyof typeof STATE_COLORS;

/** Marks the name of `state`, which begins at index `start` of `text`, for coloring. */
export function markState(text: string, start: number, state: ShownState): Line {
  return { text, start, end: start + state.length, color: STATE_COLORS[state] };
}

export function plainText(line: Line): string {
  return typeof line === 'string' ? line : line.text;
}

/** Replaces the text of a line and keeps its mark. */
export function withText(line: Line, text: string): Line {
  return typeof line === 'string' ? text : { ...line, text };
}

/** Returns the index at which `columns` places the column with this number, not counting the indent. */
export function columnStart(rows: readonly (readonly string[])[], column: number): number {
  const widths = Array.from({ length: column }, (_, i) =>
    Math.max(...rows.map((row) => row[i]?.length ?? 0)),
  );
  return widths.reduce((sum, width) => sum + width + 2, 0);
}

/** Columns as wide as their widest cell, two blanks between; the last is not padded. */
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

/** Legs as people are shown them, whenever they have come. */
export function sortByIndex<T extends { readonly index: number }>(
  legs: readonly T[],
): readonly T[] {
  return legs.toSorted((a, b) => a.index - b.index);
}

const BAR_CELLS = 20;

interface Progress {
  readonly doneBytes: number;
  readonly totalBytes: number;
  readonly bytesPerSecond: number | null;
  readonly etaSeconds: number | null;
  readonly paused?: boolean;
}

export function formatProgressParts(progress: Progress): string[] {
  const { doneBytes, totalBytes, bytesPerSecond, etaSeconds } = progress;
  const ratio = totalBytes === 0 ? 1 : Math.min(1, doneBytes / totalBytes);
  // Rounded down: 100.0 % is said when it is true.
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

/** In one line; where that is longer than `columns`, without the bytes. */
export function formatProgress(progress: Progress, width: number): string {
  const parts = formatProgressParts(progress);
  if (progress.paused === true) parts.push('paused');
  const text = parts.join('  ');
  return text.length <= width ? text : parts.filter((_, i) => i !== 2).join('  ');
}

/** The last `width` values, the latest at the right; `highest` is the highest letter of the ramp. */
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

export function formatProgressBar(ratio: number): string {
  const done = Math.floor(ratio * BAR_CELLS);
  if (done >= BAR_CELLS) return `[${'='.repeat(BAR_CELLS)}]`;
  return `[${'='.repeat(done)}>${'.'.repeat(BAR_CELLS - done - 1)}]`;
}

/** 5 -> `5 s`, 90 -> `1 min 30 s`, 7300 -> `2 h 1 min`. */
export function formatDuration(seconds: number): string {
  const totalSeconds = Math.ceil(seconds);
  if (totalSeconds < 60) return `${totalSeconds} s`;
  const minutes = Math.floor(totalSeconds / 60);
  if (minutes < 60) return `${minutes} min ${totalSeconds % 60} s`;
  return `${Math.floor(minutes / 60)} h ${minutes % 60} min`;
}

export function pluralize(count: number, noun: string): string {
  return `${count} ${noun}${count === 1 ? '' : 's'}`;
}
