// Defines docs/reference/performance-guest.json, which `npm run bench -- --publish guest` writes, and
// generates its tables for docs/reference/performance.md. The file is separate from performance.json, because
// it comes from another kernel and is measured at other times.
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import * as z from 'zod';

import { ROOT } from '../../support/root.ts';
import { formatMedianRatio, formatRounds, renderTable } from '../format.ts';
import { median } from '../stats.ts';
import { listTrials, MIRRORING, SNAPSHOTS, type Comparison } from './script.ts';

const MIB = 2 ** 20;
const RESULTS_PATH = join(ROOT, 'docs/reference/performance-guest.json');

const trialSchema = z.strictObject({
  workload: z.string(),
  stack: z.string(),
  /** The requests and bytes of the client, and the time that they took. */
  requests: z.int().positive(),
  bytes: z.int().positive(),
  seconds: z.number().positive(),
  /** The totals of both disks. */
  diskBytesWritten: z.int().nonnegative(),
  diskFlushes: z.int().nonnegative(),
});
export type Trial = z.infer<typeof trialSchema>;

const resultsSchema = z.strictObject({
  date: z.iso.datetime(),
  commit: z.string(),
  versions: z.array(z.string()),
  /** The host's five-minute load average at the end of the run. */
  loadAverage: z.number(),
  /** In the order of the rounds. */
  trials: z.array(trialSchema),
});
export type GuestResults = z.infer<typeof resultsSchema>;

export function readGuestResults(): GuestResults {
  return resultsSchema.parse(JSON.parse(readFileSync(RESULTS_PATH, 'utf8')));
}

/** Validates the results, and writes them with one line per trial. */
export function writeGuestResults(results: GuestResults): void {
  const text = JSON.stringify(resultsSchema.parse(results), null, 2);
  const joinLines = (trial: string): string => trial.replace(/\s+/g, ' ');
  writeFileSync(RESULTS_PATH, `${text.replace(/\{\s+"workload"[^}]+\}/g, joinLines)}\n`);
}

/**
 * Returns the value of each round, for each stack.
 * @throws Error if a stack has no trial of the workload.
 */
function getSeries(
  { trials }: GuestResults,
  stacks: Comparison['stacks'],
  workload: string,
  getValue: (trial: Trial) => number,
): readonly (readonly number[])[] {
  return stacks.map(({ id }) => {
    const rounds = trials.filter((trial) => trial.workload === workload && trial.stack === id);
    if (rounds.length > 0) return rounds.map(getValue);
    throw new Error(
      `${RESULTS_PATH} has no trial of ${workload} on ${id}. Run: npm run bench -- --publish guest`,
    );
  });
}

function renderRates(results: GuestResults, { stacks, workloads }: Comparison): string {
  const rows = workloads.map(({ id, title, pattern }) => {
    const isSequential = pattern === 'write';
    const getRate = ({ bytes, requests, seconds }: Trial): number =>
      (isSequential ? bytes / MIB : requests) / seconds;
    const [own = [], ...others] = getSeries(results, stacks, id, getRate);
    const cells = [own, ...others].map(formatRounds);
    const ratios = others.map((values) => formatMedianRatio(own, values));
    return [title, isSequential ? 'MiB/s' : 'IOPS', ...cells, ...ratios];
  });
  const labels = stacks.map(({ label }) => label);
  return renderTable(
    ['Workload', 'Unit', ...labels, ...labels.slice(1).map((label) => `dmiod / ${label}`)],
    rows,
    2,
  );
}

function renderCounts(
  results: GuestResults,
  { stacks, workloads }: Comparison,
  getValue: (trial: Trial) => number,
): string {
  const rows = workloads
    .filter(({ pattern }) => pattern !== 'randread')
    .map(({ id, title }) => [
      title,
      ...getSeries(results, stacks, id, getValue).map((values) => median(values).toFixed(3)),
    ]);
  return renderTable(['Workload', ...stacks.map(({ label }) => label)], rows, 1);
}

/** Returns the name and the text of each generated block. */
export function renderGuestBlocks(results: GuestResults): readonly (readonly [string, string])[] {
  const { date, commit, versions, loadAverage, trials } = results;
  const rounds = trials.length / listTrials(1).length;
  const run = [
    `- **Run:** ${rounds} rounds on ${date.slice(0, 10)}, with commit \`${commit}\``,
    `- **Load average of the host:** ${loadAverage.toFixed(1)}, of which the guest causes about 1`,
    `- **Versions in the guest:** ${versions.join(', ')}`,
  ];
  return [
    [
      'guest-bytes',
      renderCounts(results, MIRRORING, (trial) => trial.diskBytesWritten / trial.bytes),
    ],
    [
      'guest-flushes',
      renderCounts(results, MIRRORING, (trial) => trial.diskFlushes / trial.requests),
    ],
    ['guest-rates', renderRates(results, MIRRORING)],
    ['guest-snapshots', renderRates(results, SNAPSHOTS)],
    ['guest-run', run.join('\n')],
  ];
}
