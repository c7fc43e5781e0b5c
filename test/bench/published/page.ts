// Generates the tables of docs/reference/performance.md. Each block replaces the text between the
// comments `<!-- generated: NAME -->` and `<!-- end -->`.
import { readFileSync, writeFileSync } from 'node:fs';

import { getItem } from '../../../core/base/assert.ts';
import { HARD_DISK, SATA_SSD } from '../disk-models/disk-model.ts';
import { formatValue, renderTable } from '../format.ts';
import { renderChart } from './chart.ts';
import { PUBLISHED, readResults } from './results.ts';
import type { DiskResults, KernelPathResults, Results } from './results.ts';
import { listDiskRows, listKernelPathRows, STACK_LABELS, type Row } from './rows.ts';

type Blocks = Readonly<Record<string, string>>;

/** A rival that is better than dmiod by this factor or more is shown in bold. */
const CLEAR_LEAD = 1.1;

function formatCells({ values, isHigherBetter }: Row): readonly string[] {
  const own = getItem(values, 0).value;
  return values.map(({ value }) => {
    if (Number.isNaN(value)) return '-';
    const lead = isHigherBetter ? value / own : own / value;
    return lead >= CLEAR_LEAD ? `**${formatValue(value)}**` : formatValue(value);
  });
}

function listLabels(rows: readonly Row[], prefix = ''): readonly string[] {
  return getItem(rows, 0).values.map(({ stack }) => `${prefix}${STACK_LABELS[stack]}`);
}

/** Returns the tables of `disk-models`, by the name of their block. */
export function renderDiskBlocks(results: DiskResults): Blocks {
  const hdd = listDiskRows(results, HARD_DISK);
  const ssd = listDiskRows(results, SATA_SSD);
  const render = (table: keyof typeof hdd): string =>
    renderTable(
      ['Model', 'Unit', ...listLabels(hdd[table], 'HDD: '), ...listLabels(ssd[table], 'SSD: ')],
      hdd[table].map((row, i) => [
        row.title,
        row.unit,
        ...formatCells(row),
        ...formatCells(getItem(ssd[table], i)),
      ]),
      2,
    );
  return {
    mirror: render('mirror'),
    maintenance: render('maintenance'),
    snapshots: render('snapshots'),
  };
}

/** Returns the tables of `kernel-path`, by the name of their block. */
export function renderKernelPathBlocks(results: KernelPathResults): Blocks {
  const render = (title: string, rows: readonly Row[]): string =>
    renderTable(
      [title, ...listLabels(rows)],
      rows.map((row) => [row.title, ...formatCells(row)]),
      1,
    );
  const writes = listKernelPathRows(results, 'writeAmplification').filter(
    ({ id }) => !id.startsWith('read'),
  );
  return {
    instructions: render('1,000 instructions', listKernelPathRows(results, 'instructions')),
    amplification: render('Bytes per client byte', writes),
    memory: `In this run, the daemon's resident memory peaked at ${formatValue(results.daemonMemoryKib / 1024)} MiB.`,
  };
}

function renderRuns({ diskModels, kernelPath }: Results): string {
  return Object.entries({ 'disk-models': diskModels, 'kernel-path': kernelPath })
    .map(
      ([name, { date, commit, versions }]) =>
        `- \`${name}\` ran on ${date} at commit \`${commit}\`, with ${versions.join(', ')}.`,
    )
    .join('\n');
}

/**
 * Returns `page` with every generated block replaced by the current one.
 * @throws Error unless the page has each block exactly once.
 */
export function updateTables(page: string, results: Results): string {
  const blocks = new Map(
    Object.entries({
      ...renderDiskBlocks(results.diskModels),
      ...renderKernelPathBlocks(results.kernelPath),
      runs: renderRuns(results),
    }),
  );
  const updated = page.replace(/<!-- generated: (\S+) -->[^]*?<!-- end -->/g, (_, name: string) => {
    const text = blocks.get(name);
    if (text === undefined) throw new Error(`the page has an unknown or repeated block "${name}"`);
    blocks.delete(name);
    return `<!-- generated: ${name} -->\n\n${text}\n\n<!-- end -->`;
  });
  if (blocks.size > 0)
    throw new Error(`the page is missing the blocks: ${[...blocks.keys()].join(', ')}`);
  return updated;
}

/** Updates the page and the chart from the stored results. */
export function renderPublished(): void {
  const results = readResults();
  writeFileSync(PUBLISHED.page, updateTables(readFileSync(PUBLISHED.page, 'utf8'), results));
  writeFileSync(PUBLISHED.chart, renderChart(results));
  console.log(`updated ${PUBLISHED.page} and ${PUBLISHED.chart}`);
}
