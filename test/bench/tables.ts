// Generates the table that a section prints.
import { DD_LABEL, DMIOD, MIRRORS, PEERS, WITH_SNAPSHOT } from './candidates.ts';
import { formatMedianRatio, formatRounds, renderTable, UNITS } from './format.ts';
import { getValues, type Figure, type SectionId, type WorkloadResults } from './results.ts';
import { MEMORY_CASES, OPTION_STEPS } from './sections.ts';
import * as workloads from './workloads.ts';
import { getFigure, type Workload } from './workloads.ts';

/** Returns the figures of the workloads. A latency has two: the median and the 99th percentile. */
function listFigures(list: readonly Workload[]): Figure[] {
  return list.flatMap((workload): Figure[] => {
    const figure = getFigure(workload);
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
    .map(({ label }) => ({ label, figure: getFigure(workload) })),
);

/** Returns the cells for a variant: its own rounds, and their ratio to the default configuration. */
function formatVariant(results: WorkloadResults, { label, figure }: Variant): string[] {
  const values = getValues(results, figure, label);
  return [formatRounds(values), formatMedianRatio(values, getValues(results, figure, DMIOD.label))];
}

/** Renders one row per figure and one column per candidate, and compares the first two candidates. */
function renderComparison(
  results: WorkloadResults,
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

function renderOptions(results: WorkloadResults, variants: readonly Variant[]): string {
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

function renderMemory(results: WorkloadResults): string {
  const figure = getFigure(workloads.PEAK_MEMORY);
  const rows = MEMORY_CASES.map(({ label }) => [
    label,
    formatRounds(getValues(results, figure, label)),
  ]);
  return renderTable(['Devices of the daemon', 'Peak memory, MiB'], rows, 1);
}

/** Returns the table of one section, without the workloads that `--workloads` has left out. */
export function renderSection(results: WorkloadResults, id: SectionId): string {
  const isMeasured = ({ workload }: Figure): boolean => workload.id in results;
  const compare = (list: readonly Workload[], labels: readonly string[]): string =>
    renderComparison(results, listFigures(list).filter(isMeasured), labels);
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
