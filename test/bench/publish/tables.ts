// Generates the tables of docs/performance.md. Each table replaces the text between the comments
// `<!-- generated: NAME -->` and `<!-- end -->`.
import { formatBytes } from '../../../core/base/units.ts';
import { readGuestResults, renderGuestBlocks } from '../guest/results.ts';
import { median } from '../stats.ts';
import { formatRatio, renderTable } from '../table.ts';
import {
  DD_LABEL,
  DEFAULT_CHUNKS,
  DMIOD,
  LARGE_CHUNKS,
  LARGE_REGIONS,
  PEERS,
  QUORUM,
} from './candidates.ts';
import { describeFigure, formatValue, type TitledFigure } from './figures.ts';
import { getValues, type Figure, type Results, type SectionId } from './results.ts';
import { MEMORY_CASES, OPTION_STEPS, TEN_MIRRORS, TWO_MIRRORS } from './sections.ts';
import * as workloads from './workloads.ts';
import type { Workload } from './workloads.ts';

/** Formats the median of the rounds, followed by half of their range as a percentage of it. */
function formatCell(results: Results, figure: Figure, candidate: string): string {
  const values = getValues(results, figure, candidate);
  const spread = (Math.max(...values) - Math.min(...values)) / 2 / median(values);
  return `${formatValue(median(values))} ±${Math.round(100 * spread)}%`;
}

/** Formats the median of the per-round ratios of `candidate` to `baseline`. */
function formatMedianRatio(
  results: Results,
  figure: Figure,
  candidate: string,
  baseline: string,
): string {
  const baselineValues = getValues(results, figure, baseline);
  const values = getValues(results, figure, candidate);
  return formatRatio(median(values.map((value, i) => value / (baselineValues[i] ?? NaN))));
}

/** Renders one row per figure and one column per candidate, and compares the first two candidates. */
function renderComparison(
  results: Results,
  figures: readonly TitledFigure[],
  candidates: readonly string[],
): string {
  const [first = '', second = ''] = candidates;
  const rows = figures.map((figure) => [
    figure.title,
    figure.unit,
    ...candidates.map((candidate) => formatCell(results, figure, candidate)),
    formatMedianRatio(results, figure, first, second),
  ]);
  return renderTable(['Workload', 'Unit', ...candidates, `${first} / ${second}`], rows, 2);
}

function describeFigures(section: SectionId, ...list: readonly Workload[]): TitledFigure[] {
  return list.map((workload) => describeFigure(section, workload));
}

function describeLatency(section: SectionId, workload: Workload): TitledFigure[] {
  return [describeFigure(section, workload), describeFigure(section, workload, 'p99Us')];
}

function renderEnvironment({ environment }: Results): string {
  const { cpu, cpuCount, memoryGib, isVirtual, kernel, fileSystem, versions, defaults } =
    environment;
  const list = (record: Readonly<Record<string, string>>, separator: string): string =>
    Object.entries(record)
      .map((entry) => entry.join(separator))
      .join(', ');
  const kind = isVirtual ? 'virtual machine' : 'physical machine';
  return [
    `- **Machine:** ${kind} with ${cpuCount} CPUs (${cpu}) and ${memoryGib} GiB of memory`,
    `- **Kernel and filesystem:** Linux ${kernel}, ${fileSystem}`,
    `- **Versions:** ${list(versions, ' ')}`,
    `- **dmiod's defaults for a small mirror:** ${list(defaults, ' ')}`,
  ].join('\n');
}

function renderRuns({ sections }: Results): string {
  const rows = Object.entries(sections).map(([id, section]) => [
    `\`${id}\``,
    section.date.slice(0, 10),
    `\`${section.commit}\``,
    `${section.rounds}`,
    `${section.seconds} s`,
    formatBytes(section.sizeBytes),
    section.loadAverage.toFixed(2),
    `${section.durationSeconds} s`,
  ]);
  const header = ['Section', 'Date', 'Commit', '`--rounds`', '`--seconds`', '`--size`'];
  return renderTable([...header, 'Load average before the run', 'Duration'], rows, 3);
}

function renderOptions(results: Results): string {
  const variants = OPTION_STEPS.flatMap(([workload, specs]) =>
    specs
      .filter((spec) => spec !== DMIOD)
      .map(({ label }) => ({ label, figure: describeFigure('options', workload) })),
  );
  variants.push({
    label: LARGE_REGIONS.label,
    figure: describeFigure('cold', workloads.COLD_WRITE),
  });
  const labels = [...new Set(variants.map(({ label }) => label))];
  variants.sort((a, b) => labels.indexOf(a.label) - labels.indexOf(b.label));
  const rows = variants.map(({ label, figure }) => [
    label.startsWith('--') ? `\`${label}\`` : label,
    figure.title,
    figure.unit,
    formatCell(results, figure, DMIOD.label),
    formatCell(results, figure, label),
    formatMedianRatio(results, figure, label, DMIOD.label),
  ]);
  return renderTable(
    ['Change', 'Workload', 'Unit', 'Default', 'Changed', 'Changed / default'],
    rows,
    3,
  );
}

function renderSnapshots(results: Results): string {
  const labels = [DEFAULT_CHUNKS.label, LARGE_CHUNKS.label];
  const figures = [
    ...describeFigures('snapshots', workloads.FIRST_RANDOM_WRITE, workloads.FIRST_SEQUENTIAL_WRITE),
    { ...describeFigure('snapshots', workloads.RANDOM_WRITE), title: 'Later random writes' },
  ];
  const rows = figures.map((figure) => [
    figure.title,
    figure.unit,
    formatCell(results, figure, DMIOD.label),
    ...labels.flatMap((label) => [
      formatCell(results, figure, label),
      formatMedianRatio(results, figure, label, DMIOD.label),
    ]),
  ]);
  const header = [
    'Workload',
    'Unit',
    'No snapshot',
    ...labels.flatMap((label) => [label, 'Ratio']),
  ];
  return renderTable(header, rows, 2);
}

function renderMemory(results: Results): string {
  const figure = describeFigure('memory', workloads.PEAK_MEMORY);
  const rows = MEMORY_CASES.map(({ label }) => [label, formatCell(results, figure, label)]);
  const [few, many] = [TWO_MIRRORS, TEN_MIRRORS];
  const getMib = ({ label }: typeof few): number => median(getValues(results, figure, label));
  const perMirrorMib = (getMib(many) - getMib(few)) / (many.mirrors - few.mirrors);
  rows.push([
    `Each further mirror of 1 GiB, from ${few.mirrors} to ${many.mirrors}`,
    formatValue(perMirrorMib),
  ]);
  return renderTable(['Devices of the daemon', 'Peak memory, MiB'], rows, 1);
}

/** Returns the text of every generated block, by name. */
function renderBlocks(results: Results): Map<string, string> {
  const { SEQUENTIAL_READ, SEQUENTIAL_WRITE, RANDOM_READ, RANDOM_WRITE, FLUSHED_WRITE } = workloads;
  const { COLD_WRITE, READ_LATENCY, WRITE_LATENCY, COMMIT, PEAK_MEMORY, RESYNC, SCRUB } = workloads;
  const peers = PEERS.map(({ label }) => label);
  const throughput = [
    ...describeFigures(
      'peers',
      SEQUENTIAL_READ,
      SEQUENTIAL_WRITE,
      RANDOM_READ,
      RANDOM_WRITE,
      FLUSHED_WRITE,
    ),
    describeFigure('cold', COLD_WRITE),
  ];
  const latency = [READ_LATENCY, WRITE_LATENCY, COMMIT].flatMap((workload) =>
    describeLatency('peers', workload),
  );
  const direct = [
    ...describeFigures('direct', SEQUENTIAL_WRITE, RANDOM_READ, RANDOM_WRITE),
    ...describeLatency('direct', COMMIT),
  ];
  return new Map([
    ['environment', renderEnvironment(results)],
    ['throughput', renderComparison(results, throughput, peers)],
    ['latency', renderComparison(results, latency, peers)],
    ['direct', renderComparison(results, direct, [DMIOD.label, QUORUM.label])],
    ['options', renderOptions(results)],
    ['snapshots', renderSnapshots(results)],
    [
      'resync',
      renderComparison(results, describeFigures('resync', RESYNC, SCRUB), [DMIOD.label, DD_LABEL]),
    ],
    ['memory', renderMemory(results)],
    ['memory-under-load', renderComparison(results, describeFigures('peers', PEAK_MEMORY), peers)],
    ['runs', renderRuns(results)],
    ...renderGuestBlocks(readGuestResults()),
  ]);
}

/**
 * Returns `page` with every generated block replaced by the current one.
 * @throws Error if a figure is missing from the results, or unless the page has each block exactly once.
 */
export function updateTables(page: string, results: Results): string {
  const blocks = renderBlocks(results);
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
