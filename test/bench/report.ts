// Renders the benchmark report as Markdown: throughput, latency and resource use, costs, and
// failures.
//
// A row is one workload. A trial is one measurement of one server, a round is one trial of every
// server, and a cell holds all results of one server on one row. A cost row compares several
// servers or configurations with a baseline on one metric, such as memory use.
import type { CostRow } from './costs.ts';
import type { MachineInfo } from './machine.ts';
import { BASELINE_ID } from './servers.ts';
import { confidenceInterval, median, cellMedian, medianRatio, ratioToBest } from './stats.ts';
import { formatNumber, renderTable, formatRatio } from './table.ts';
import type { Cell, Metric, ComparisonResult, Row } from './types.ts';

/** Rows with at least this request size are reported in MiB/s, and the others in kIOPS. */
const BANDWIDTH_MIN_BLOCK_BYTES = 64 * 1024;

export interface MeasuredRow {
  readonly row: Row;
  readonly outcome: ComparisonResult;
}

export interface MeasuredCost {
  readonly cost: Pick<CostRow, 'name' | 'metric' | 'baseline'>;
  readonly outcome: ComparisonResult;
}

/** A server, which is one column of the throughput table. */
interface Column {
  readonly id: string;
  /** Whether the server is the dmiod build under test. */
  readonly isOurs: boolean;
  /** Marks the minimal C server, which is shown as an upper bound and excluded from ratios. */
  readonly isLimit?: boolean;
}

export interface Report {
  readonly machine: MachineInfo;
  readonly versions: Readonly<Record<string, string>>;
  /** The requested servers that could not start, each with the reason. */
  readonly absent: Readonly<Record<string, string>>;
  readonly columns: readonly Column[];
  readonly rounds: number;
  readonly seconds: number;
  readonly sizeBytes: number;
  /** False if the benchmark was interrupted. Failed trials do not affect this. */
  readonly isComplete: boolean;
  readonly rows: readonly MeasuredRow[];
  readonly costs: readonly MeasuredCost[];
}

/** Collects failed cells as numbered footnotes. `add` returns the text to show in the table. */
class Footnotes {
  readonly lines: string[] = [];

  add(rowName: string, cell: Cell): string {
    this.lines.push(`[${this.lines.length + 1}] ${rowName}, ${cell.label}: ${cell.failure ?? ''}`);
    return `failed [${this.lines.length}]`;
  }
}

/**
 * Returns the whole report. Empty sections are omitted, and an interrupted run gets a final note.
 */
export function renderReport(report: Report): string {
  const notes = new Footnotes();
  const parts = [renderHeader(report)];
  if (report.rows.length > 0) {
    parts.push('## Throughput: medians, and the ratio of dmiod to the best other server');
    parts.push(renderThroughput(report, notes), '## Latency, CPU and memory: medians');
    parts.push(renderDetails(report));
  }
  if (report.costs.length > 0) {
    parts.push('## Costs: multiples of the baseline, lower is better', renderCosts(report, notes));
  }
  if (notes.lines.length > 0) parts.push('## Failed cells', notes.lines.join('\n'));
  if (!report.isComplete)
    parts.push('The benchmark was interrupted, so these results are incomplete.');
  return parts.join('\n\n');
}

/**
 * Renders the run's settings, the load average, the machine, the servers' versions, and the servers
 * that could not start.
 */
function renderHeader({ machine, versions, absent, ...report }: Report): string {
  const samples = [...report.rows, ...report.costs]
    .flatMap(({ outcome }) => outcome.cells)
    .flatMap((cell) => cell.samples);
  const medianLoad = median(samples.map(({ loadAverage }) => loadAverage));
  const size = `legs of ${report.sizeBytes / 2 ** 20} MiB on ${machine.fileSystem}`;
  return [
    `${report.rounds} rounds of ${report.seconds} s, ${size}; load average ${formatNumber(machine.loadAverage[0] ?? null)} at the start, ${formatNumber(medianLoad)} during the trials (median)`,
    `${machine.cpu}, CPUs ${machine.cpus.join(',')}, ${machine.memoryMib} MiB, Linux ${machine.kernel}, Node ${machine.node}, commit ${machine.commit}`,
    ...Object.entries(versions).map(([id, version]) => `  ${id}: ${version}`),
    ...Object.entries(absent).map(([id, why]) => `  ${id}: NOT MEASURED, ${why}`),
  ].join('\n');
}

/**
 * Returns the row's throughput metric and display unit. `divisor` converts the metric to that unit.
 */
function pickMetric({ load }: Row): { metric: Metric; unit: string; divisor: number } {
  return load.blockBytes >= BANDWIDTH_MIN_BLOCK_BYTES
    ? { metric: 'mibPerSecond', unit: 'MiB/s', divisor: 1 }
    : { metric: 'requestsPerSecond', unit: 'kIOPS', divisor: 1000 };
}

/**
 * Renders each server's median, and the ratio of each dmiod column to the best other server. If the
 * other server is the baseline of an A/B comparison (another dmiod build or configuration), the
 * ratio is followed by its 95% confidence interval. Failed cells are added to `notes`.
 */
function renderThroughput({ rows, columns }: Report, notes: Footnotes): string {
  const dmiodColumns = columns.filter(({ isOurs }) => isOurs);
  const others = columns.filter(({ isOurs, isLimit = false }) => !isOurs && !isLimit);
  const isOther = (cell: Cell): boolean => others.some(({ id }) => id === cell.label);
  const head = [
    'row',
    'unit',
    ...columns.map(({ id }) => id),
    ...dmiodColumns.map(({ id }) => `${id} / best`),
  ];
  const body = rows.map(({ row, outcome: { cells } }) => {
    const { metric, unit, divisor } = pickMetric(row);
    const findCell = (id: string): Cell | undefined => cells.find(({ label }) => label === id);
    const value = ({ id }: Column): string => {
      const cell = findCell(id);
      if (cell === undefined) return '';
      if (cell.failure !== null) return notes.add(row.name, cell);
      const median = cellMedian(cell, metric);
      return formatNumber(median === null ? null : median / divisor);
    };
    const ratio = ({ id }: Column): string => {
      const cell = findCell(id);
      const otherCells = cells.filter(isOther);
      const best = formatRatio(cell === undefined ? null : ratioToBest(cell, otherCells, metric));
      const [baseline] = otherCells;
      if (cell === undefined || baseline?.label !== BASELINE_ID) return best;
      const interval = confidenceInterval(cell, baseline, metric).map((margin) =>
        margin.toFixed(2),
      );
      return interval.length === 0 ? best : `${best} (${interval.join(' to ')})`;
    };
    return [row.name, unit, ...columns.map(value), ...dmiodColumns.map(ratio)];
  });
  return renderTable(head, body, 2);
}

const DETAILS: readonly (readonly [string, Metric])[] = [
  ['p50 us', 'p50Us'],
  ['p99 us', 'p99Us'],
  ['p99.9 us', 'p999Us'],
  ['CPU us/request', 'cpuUsPerRequest'],
  ['CPU %', 'cpuPercent'],
  ['VmHWM MiB', 'memoryMib'],
];

/** Renders the medians of latency, CPU use and peak memory, with one line per row and server. */
function renderDetails({ rows }: Report): string {
  const body = rows.flatMap(({ row, outcome }) =>
    outcome.cells.map((cell) => [
      row.name,
      cell.label,
      ...DETAILS.map(([, metric]) =>
        cell.failure === null ? formatNumber(cellMedian(cell, metric)) : 'failed',
      ),
    ]),
  );
  return renderTable(['row', 'server', ...DETAILS.map(([title]) => title)], body, 2);
}

const UNITS: Readonly<Record<Metric, string>> = {
  requestsPerSecond: 'requests/s',
  mibPerSecond: 'MiB/s',
  p50Us: 'us',
  p99Us: 'us',
  p999Us: 'us',
  unevenness: 'max/min',
  cpuUsPerRequest: 'us/request',
  cpuPercent: '% CPU',
  memoryMib: 'MiB',
  startMs: 'ms',
};

const HIGHER_IS_BETTER: ReadonlySet<Metric> = new Set(['requestsPerSecond', 'mibPerSecond']);

/**
 * Returns the cell's cost as a multiple of the baseline's, as the median of the per-round ratios.
 * Throughput is inverted, so lower is always better. Returns null if there is no baseline, if
 * either cell failed, or if no round has both values.
 */
function costRatio(cell: Cell, baseline: Cell | undefined, metric: Metric): number | null {
  if (baseline === undefined) return null;
  return HIGHER_IS_BETTER.has(metric)
    ? medianRatio(baseline, cell, metric)
    : medianRatio(cell, baseline, metric);
}

/**
 * Renders one line per cost row and candidate, with the median and the cost relative to the
 * baseline. Failed cells are added to `notes`.
 */
function renderCosts({ costs }: Report, notes: Footnotes): string {
  const body = costs.flatMap(({ cost: { name, metric, baseline }, outcome: { cells } }) => {
    const base = cells.find(({ label }) => label === baseline);
    return cells.map((cell) => [
      name,
      cell.label,
      UNITS[metric],
      cell.failure === null ? formatNumber(cellMedian(cell, metric)) : notes.add(name, cell),
      formatRatio(costRatio(cell, base, metric)),
      base === undefined ? '' : baseline,
    ]);
  });
  return renderTable(['row', 'candidate', 'unit', 'median', 'cost', 'baseline'], body, 3);
}
