// Formats the tables and numbers of the benchmark report.
import type { Metric } from './results.ts';
import { divideRounds, median } from './stats.ts';

export const UNITS: Readonly<Record<Metric, string>> = {
  mibPerSecond: 'MiB/s',
  requestsPerSecond: 'IOPS',
  p50Us: 'µs, median',
  p99Us: 'µs, p99',
  cpuUsPerRequest: 'µs of CPU per request',
  memoryMib: 'MiB',
};

/**
 * Renders an aligned Markdown table. The first `leftColumns` columns align left, and the others
 * right.
 */
export function renderTable(
  header: readonly string[],
  body: readonly (readonly string[])[],
  leftColumns: number,
): string {
  const widths = header.map((title, i) =>
    Math.max(title.length, 3, ...body.map((cells) => (cells[i] ?? '').length)),
  );
  const formatRow = (cells: readonly string[]): string => {
    const padded = widths.map((width, i) => {
      const cell = cells[i] ?? '';
      return i < leftColumns ? cell.padEnd(width) : cell.padStart(width);
    });
    return `| ${padded.join(' | ')} |`;
  };
  const rule = widths.map((width, i) => (i < leftColumns ? '-' : ':').padStart(width, '-'));
  return [formatRow(header), formatRow(rule), ...body.map(formatRow)].join('\n');
}

/** Formats a value with three significant digits, such as `123,000` or `12.3`. */
export function formatValue(value: number): string {
  return value.toLocaleString('en-US', { maximumSignificantDigits: 3 });
}

/** Formats the median of the rounds, followed by half of their range as a percentage of it. */
export function formatRounds(values: readonly number[]): string {
  const spread = (Math.max(...values) - Math.min(...values)) / 2 / median(values);
  return `${formatValue(median(values))} ±${Math.round(100 * spread)}%`;
}

/** Formats a ratio like `1.25x`. */
export function formatRatio(ratio: number): string {
  return `${ratio.toFixed(2)}x`;
}

/** Formats the median of the ratios within each round. */
export function formatMedianRatio(values: readonly number[], baseline: readonly number[]): string {
  return formatRatio(median(divideRounds(values, baseline)));
}

export function formatError(error: unknown): string {
  return error instanceof Error ? error.message : String(error);
}
