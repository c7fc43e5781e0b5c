// Checks that the committed chart and tables show the committed results. If a comparison fails, run
// `npm run bench -- --render`.
import { readFileSync } from 'node:fs';

import { renderChart } from '../../bench/chart.ts';
import { PUBLISHED, readResults, SECTION_IDS } from '../../bench/results.ts';
import { renderSection, updateTables } from '../../bench/tables.ts';

const results = readResults(PUBLISHED.results);
const page = readFileSync(PUBLISHED.page, 'utf8');

it('has the chart that npm run bench -- --render generates', () => {
  expect(readFileSync(PUBLISHED.chart, 'utf8')).toBe(renderChart(results));
});

it('has the tables that npm run bench -- --render generates', () => {
  expect(page).toBe(updateTables(page, results));
});

it.each(SECTION_IDS)('prints the section %s without the results of the others', (id) => {
  const table = renderSection({ sections: { [id]: results.sections[id] } }, id);
  expect(table).toMatch(/\d ±\d+%/);
});

it('shows the median, the spread and the median of the ratios within each round', () => {
  const changed = structuredClone(results);
  const scrub = {
    dmiod: { mibPerSecond: [900, 1000, 1300] },
    dd: { mibPerSecond: [300, 2000, 650] },
  };
  Object.assign(changed.sections.resync?.workloads ?? {}, { scrub });
  expect(updateTables(page, changed)).toMatch(
    /\| Scrub +\| MiB\/s +\| +1,000 ±20% \| +650 ±131% \| +2\.00x \|/,
  );
});

it('refuses results with a missing section, and names the command that measures it', () => {
  const incomplete = structuredClone(results);
  delete incomplete.sections.pair;
  expect(() => renderChart(incomplete)).toThrow('npm run bench -- --publish pair');
  expect(() => updateTables(page, incomplete)).toThrow('npm run bench -- --publish pair');
});

it('refuses a page that has lost a table', () => {
  const damaged = page.replace('<!-- generated: summary -->', '');
  expect(() => updateTables(damaged, results)).toThrow('the page is missing the blocks: summary');
});
