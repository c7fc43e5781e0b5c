// Names and formats the figures that the chart and the tables have in common.
import type { Metric } from '../types.ts';
import type { Figure, SectionId } from './results.ts';
import * as workloads from './workloads.ts';
import type { Workload } from './workloads.ts';

/** A figure with the words that describe it. */
export interface TitledFigure extends Figure {
  readonly title: string;
  readonly unit: string;
  readonly isLowerBetter: boolean;
}

/** The title and the main metric of each workload. */
const DESCRIPTIONS = new Map<Workload, readonly [string, Metric]>([
  [workloads.SEQUENTIAL_READ, ['Sequential read', 'mibPerSecond']],
  [workloads.SEQUENTIAL_WRITE, ['Sequential write', 'mibPerSecond']],
  [workloads.RANDOM_READ, ['Random read', 'requestsPerSecond']],
  [workloads.RANDOM_WRITE, ['Random write', 'requestsPerSecond']],
  [workloads.FLUSHED_WRITE, ['Random write with flushes', 'requestsPerSecond']],
  [workloads.COLD_WRITE, ['Random write, cold 1 TiB device', 'requestsPerSecond']],
  [workloads.READ_LATENCY, ['Read latency', 'p50Us']],
  [workloads.WRITE_LATENCY, ['Write latency', 'p50Us']],
  [workloads.COMMIT, ['Write and flush latency', 'p50Us']],
  [workloads.FIRST_RANDOM_WRITE, ['First random write', 'requestsPerSecond']],
  [workloads.FIRST_SEQUENTIAL_WRITE, ['First sequential write', 'mibPerSecond']],
  [workloads.RESYNC, ['Full resync', 'mibPerSecond']],
  [workloads.SCRUB, ['Scrub', 'mibPerSecond']],
  [workloads.PEAK_MEMORY, ['Peak memory', 'memoryMib']],
]);

const UNITS: Readonly<Partial<Record<Metric, string>>> = {
  mibPerSecond: 'MiB/s',
  requestsPerSecond: 'IOPS',
  p50Us: 'µs, median',
  p99Us: 'µs, p99',
  memoryMib: 'MiB',
};

/** Describes a metric of a workload, by default the workload's main metric. */
export function describeFigure(
  section: SectionId,
  workload: Workload,
  otherMetric?: Metric,
): TitledFigure {
  const description = DESCRIPTIONS.get(workload);
  const metric = otherMetric ?? description?.[1];
  const unit = metric === undefined ? undefined : UNITS[metric];
  if (description === undefined || metric === undefined || unit === undefined)
    throw new Error(`the workload ${workload.id} has no title or unit in figures.ts`);
  const isLowerBetter = !metric.endsWith('PerSecond');
  return { section, workload: workload.id, metric, title: description[0], unit, isLowerBetter };
}

/** Formats a value with three significant digits, such as `123,000` or `12.3`. */
export function formatValue(value: number): string {
  return value.toLocaleString('en-US', { maximumSignificantDigits: 3 });
}
