// Formats the tables and numbers of the benchmark report.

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

/**
 * Formats a number with two decimals below 10, one below 100, and otherwise none. Returns `-` for
 * null (not measured), NaN and infinity.
 */
export function formatNumber(value: number | null): string {
  if (value === null || !Number.isFinite(value)) return '-';
  const magnitude = Math.abs(value);
  if (magnitude >= 100) return value.toFixed(0);
  if (magnitude >= 10) return value.toFixed(1);
  return value.toFixed(2);
}

/** Formats a ratio like `1.25x`. Returns `-` for null, NaN and infinity. */
export function formatRatio(ratio: number | null): string {
  return ratio === null || !Number.isFinite(ratio) ? '-' : `${ratio.toFixed(2)}x`;
}
