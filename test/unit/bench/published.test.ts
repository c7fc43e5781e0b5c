// Checks that the committed chart and tables show the committed results. If a comparison fails, run
// `npm run bench -- --render`.
import { readFileSync } from 'node:fs';

import { HARD_DISK } from '../../bench/disk-models/disk-model.ts';
import { REBUILD_WINDOW } from '../../bench/disk-models/experiments.ts';
import { renderChart } from '../../bench/published/chart.ts';
import {
  renderDiskBlocks,
  renderKernelPathBlocks,
  updateTables,
} from '../../bench/published/page.ts';
import { PUBLISHED, readResults } from '../../bench/published/results.ts';

const results = readResults();
const page = readFileSync(PUBLISHED.page, 'utf8');

it('has the chart that npm run bench -- --render generates', () => {
  expect(readFileSync(PUBLISHED.chart, 'utf8')).toBe(renderChart(results));
});

it('has the tables that npm run bench -- --render generates', () => {
  expect(page).toBe(updateTables(page, results));
});

it('lacks no figure except the discards of a hard disk', () => {
  const incomplete = page.split('\n').filter((line) => line.includes(' - |'));
  expect(incomplete).toEqual([
    expect.stringMatching(/^\| Discard .*( +- \|){2}( +[\d,.*]+ \|){2}$/),
  ]);
});

it('shows the median of the rounds, and a rival in bold if it is clearly better', () => {
  const instructions = { dmiod: [90_000, 500_000, 100_000], md: [30_000], lvm: [95_000] };
  const rounds = Object.entries(instructions).flatMap(([stack, counts]) =>
    counts.map((count) => ({
      stack,
      workload: 'write',
      instructions: count,
      writeAmplification: 2,
    })),
  );
  expect(renderKernelPathBlocks({ ...results.kernelPath, rounds })['instructions']).toMatch(
    /\| Write 4 KiB +\| +100 \| +\*\*30\*\* \| +95 \|/,
  );
});

it('extrapolates a rebuild to the written data for dmiod, and to the whole disk for md', () => {
  // At 200 MB/s, 8 TB take 11.1 hours.
  const virtualMs = (REBUILD_WINDOW.endBytes - REBUILD_WINDOW.startBytes) / 200_000;
  const trial = { disk: HARD_DISK.label, workload: 'rebuild', virtualMs, seeks: 0, flushes: 0 };
  const trials = ['dmiod', 'md'].map((stack) => ({ ...trial, stack }));
  expect(renderDiskBlocks({ ...results.diskModels, trials })['maintenance']).toMatch(
    /\| Rebuild, 25% written +\| hours, extrapolated \| +2\.78 \| +11\.1 \|/,
  );
});

it('refuses a page that has lost a table', () => {
  const damaged = page.replace('<!-- generated: mirror -->', '');
  expect(() => updateTables(damaged, results)).toThrow('the page is missing the blocks: mirror');
});
