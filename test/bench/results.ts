// Defines the results of a section. A section has several workloads, each workload has several
// candidates (servers or configurations), and each candidate has one value per round for each of its
// metrics.

export const SECTION_IDS = [
  'disks',
  'filesystems',
  'pair',
  'peers',
  'cold',
  'options',
  'snapshots',
  'resync',
  'memory',
] as const;
export type SectionId = (typeof SECTION_IDS)[number];

export type Metric =
  | 'mibPerSecond'
  | 'requestsPerSecond'
  | 'p50Us'
  | 'p99Us'
  /** The user and system CPU time of all the server's threads. */
  | 'cpuUsPerRequest'
  /** The server's peak resident memory (VmHWM). */
  | 'memoryMib';

/** The result of one trial. */
export type Metrics = Partial<Record<Metric, number>>;

/** The values of each round, by workload, candidate and metric. */
export type WorkloadResults = Record<string, Record<string, Record<string, number[]>>>;

/** Identifies one series of values, except for the candidate. */
export interface Figure {
  readonly workload: { readonly id: string; readonly title: string };
  readonly metric: Metric;
}

/**
 * Returns a candidate's value in each round.
 * @throws Error if the values are missing, so that a table never has a gap.
 */
export function getValues(
  results: WorkloadResults,
  figure: Figure,
  candidate: string,
): readonly number[] {
  const { workload, metric } = figure;
  const values = results[workload.id]?.[candidate]?.[metric];
  if (values !== undefined) return values;
  throw new Error(`the results have no ${metric} of "${candidate}" in the workload ${workload.id}`);
}
