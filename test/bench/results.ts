// Defines docs/reference/performance.json, which `npm run bench -- --publish` writes and from which the chart
// and the tables of docs/reference/performance.md are generated.
//
// The file consists of sections, which can be measured separately. A section has several workloads,
// each workload has several candidates (servers or configurations), and each candidate has one
// value per round for each of its metrics.
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import * as z from 'zod';

import { ROOT } from '../support/root.ts';

/** The committed files. The chart and the page's tables are generated from the results. */
export const PUBLISHED = {
  results: join(ROOT, 'docs/reference/performance.json'),
  chart: join(ROOT, 'docs/reference/performance.svg'),
  page: join(ROOT, 'docs/reference/performance.md'),
} as const;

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
const workloadsSchema = z.record(
  z.string(),
  z.record(z.string(), z.record(z.string(), z.array(z.number().positive()).min(1))),
);
export type WorkloadResults = z.infer<typeof workloadsSchema>;

const resultsSchema = z.strictObject({
  /** What all sections have in common. Results from different environments are never merged. */
  environment: z.strictObject({
    cpu: z.string(),
    cpuCount: z.int(),
    memoryGib: z.int(),
    isVirtual: z.boolean(),
    kernel: z.string(),
    fileSystem: z.string(),
    versions: z.record(z.string(), z.string()),
    /** The settings that dmiod reported for a mirror that was created without options. */
    defaults: z.record(z.string(), z.string()),
  }),
  sections: z.partialRecord(
    z.enum(SECTION_IDS),
    z.strictObject({
      date: z.iso.datetime(),
      commit: z.string(),
      rounds: z.int(),
      seconds: z.number(),
      sizeBytes: z.int(),
      /** The one-minute load average before the run, which shows whether the machine was idle. */
      loadAverage: z.number(),
      durationSeconds: z.int(),
      workloads: workloadsSchema,
    }),
  ),
});
export type Results = z.infer<typeof resultsSchema>;
export type Measurements = Pick<Results, 'sections'>;

/** Identifies one series of values, except for the candidate. */
export interface Figure {
  readonly section: SectionId;
  readonly workload: { readonly id: string; readonly title: string };
  readonly metric: Metric;
}

/** @throws Error if the file is missing or does not contain valid results. */
export function readResults(path: string): Results {
  const parsed = resultsSchema.safeParse(JSON.parse(readFileSync(path, 'utf8')));
  if (!parsed.success) throw new Error(`${path} is invalid: ${z.prettifyError(parsed.error)}`);
  return parsed.data;
}

/** Validates and writes the results, with the sections in a fixed order and one line per series. */
export function writeResults(path: string, results: Results): void {
  const sections = Object.fromEntries(SECTION_IDS.map((id) => [id, results.sections[id]]));
  const text = JSON.stringify({ ...resultsSchema.parse(results), sections }, null, 2);
  writeFileSync(path, `${text.replace(/\[[\d\s.,]+\]/g, (array) => array.replace(/\s/g, ''))}\n`);
}

/**
 * Returns a candidate's value in each round.
 * @throws Error if the values are missing, so that a table never has a gap.
 */
export function getValues(
  results: Measurements,
  figure: Figure,
  candidate: string,
): readonly number[] {
  const { section, workload, metric } = figure;
  const values = results.sections[section]?.workloads[workload.id]?.[candidate]?.[metric];
  if (values !== undefined) return values;
  throw new Error(
    `the results have no ${metric} of "${candidate}" in the workload ${workload.id}. Run: npm run bench -- --publish ${section}`,
  );
}
