// Generates the tables that a run prints, and those of docs/reference/performance.md. In that page, each table
// replaces the text between the comments `<!-- generated: NAME -->` and `<!-- end -->`.
import { formatBytes } from '../../core/base/units.ts';
import { DD_LABEL, DEPLOYMENTS, DMIOD, MIRRORS, PEERS, WITH_SNAPSHOT } from './candidates.ts';
import { formatMedianRatio, formatRounds, renderTable, UNITS } from './format.ts';
import { readGuestResults, renderGuestBlocks } from './guest/results.ts';
import { getValues, SECTION_IDS } from './results.ts';
import type { Figure, Measurements, Results, SectionId } from './results.ts';
import { MEMORY_CASES, OPTION_STEPS } from './sections.ts';
import * as workloads from './workloads.ts';
import { getFigure, type Workload } from './workloads.ts';

/** Returns the figures of the workloads. A latency has two: the median and the 99th percentile. */
function listFigures(section: SectionId, list: readonly Workload[]): Figure[] {
  return list.flatMap((workload): Figure[] => {
    const figure = getFigure(section, workload);
    return figure.metric === 'p50Us' ? [figure, { ...figure, metric: 'p99Us' }] : [figure];
  });
}

const PEER_LABELS = PEERS.map(({ label }) => label);
const MIRROR_LABELS = MIRRORS.map(({ label }) => label);

/** A figure of a configuration of dmiod, which is compared with the default configuration. */
interface Variant {
  readonly label: string;
  readonly figure: Figure;
}

const OPTION_VARIANTS: readonly Variant[] = OPTION_STEPS.flatMap(([workload, specs]) =>
  specs
    .filter((spec) => spec !== DMIOD)
    .map(({ label }) => ({ label, figure: getFigure('options', workload) })),
);

/** Returns the cells for a variant: its own rounds, and their ratio to the default configuration. */
function formatVariant(results: Measurements, { label, figure }: Variant): string[] {
  const values = getValues(results, figure, label);
  return [formatRounds(values), formatMedianRatio(values, getValues(results, figure, DMIOD.label))];
}

/** Renders one row per figure and one column per candidate, and compares the first two candidates. */
function renderComparison(
  results: Measurements,
  figures: readonly Figure[],
  labels: readonly string[],
): string {
  const rows = figures.map((figure) => {
    const series = labels.map((label) => getValues(results, figure, label));
    const [first = [], second = []] = series;
    const cells = [...series.map(formatRounds), formatMedianRatio(first, second)];
    return [figure.workload.title, UNITS[figure.metric], ...cells];
  });
  return renderTable(['Workload', 'Unit', ...labels, labels.slice(0, 2).join(' / ')], rows, 2);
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

function renderOptions(results: Measurements, variants: readonly Variant[]): string {
  const labels = variants.map(({ label }) => label);
  const rows = variants
    .toSorted((a, b) => labels.indexOf(a.label) - labels.indexOf(b.label))
    .map(({ label, figure }) => [
      `\`${label}\``,
      figure.workload.title,
      UNITS[figure.metric],
      formatRounds(getValues(results, figure, DMIOD.label)),
      ...formatVariant(results, { label, figure }),
    ]);
  const header = ['Change', 'Workload', 'Unit', 'Default', 'Changed', 'Changed / default'];
  return renderTable(header, rows, 3);
}

/** Renders the ratio to the quorum driver for each headline workload, so that above 1 is always better. */
function renderSummary(results: Measurements): string {
  const rows = workloads.HEADLINE.map((workload) => [
    workload.title,
    ...DEPLOYMENTS.map(({ layout }) => {
      const [own = [], other = []] = MIRROR_LABELS.map((label) =>
        getValues(results, getFigure(layout, workload), label),
      );
      const ratio =
        workload.metric === 'p50Us' ? formatMedianRatio(other, own) : formatMedianRatio(own, other);
      return parseFloat(ratio) < 1 ? `**${ratio}**` : ratio;
    }),
  ]);
  return renderTable(['Workload', ...DEPLOYMENTS.map(({ title }) => title)], rows, 1);
}

function renderMemory(results: Measurements): string {
  const figure = getFigure('memory', workloads.PEAK_MEMORY);
  const rows = MEMORY_CASES.map(({ label }) => [
    label,
    formatRounds(getValues(results, figure, label)),
  ]);
  return renderTable(['Devices of the daemon', 'Peak memory, MiB'], rows, 1);
}

/** Returns the table of one section, without the workloads that `--workloads` has left out. */
export function renderSection(results: Measurements, id: SectionId): string {
  const isMeasured = ({ workload }: Figure): boolean =>
    results.sections[id] === undefined || workload.id in results.sections[id].workloads;
  const compare = (list: readonly Workload[], labels: readonly string[]): string =>
    renderComparison(results, listFigures(id, list).filter(isMeasured), labels);
  switch (id) {
    case 'disks':
    case 'filesystems':
    case 'pair':
      return compare(workloads.HEADLINE, MIRROR_LABELS);
    case 'peers':
      return compare([...workloads.THROUGHPUT, workloads.PEAK_MEMORY], PEER_LABELS);
    case 'cold':
      return compare([workloads.COLD_WRITE], MIRROR_LABELS);
    case 'options': {
      const variants = OPTION_VARIANTS.filter(({ figure }) => isMeasured(figure));
      return renderOptions(results, variants);
    }
    case 'snapshots':
      return compare(
        [
          workloads.FIRST_RANDOM_WRITE,
          workloads.FIRST_SEQUENTIAL_WRITE,
          { ...workloads.RANDOM_WRITE, title: 'Later random writes' },
        ],
        [WITH_SNAPSHOT.label, DMIOD.label],
      );
    case 'resync':
      return compare([workloads.RESYNC, workloads.SCRUB], [DMIOD.label, DD_LABEL]);
    case 'memory':
      return renderMemory(results);
  }
}

/** Returns the text of every generated block of the page, by name. */
function renderBlocks(results: Results): Map<string, string> {
  return new Map([
    ['environment', renderEnvironment(results)],
    ['summary', renderSummary(results)],
    ...SECTION_IDS.map((id) => [id, renderSection(results, id)] as const),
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
