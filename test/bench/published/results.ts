// Defines docs/reference/performance.json, which `npm run bench -- --publish` writes, and from which
// the chart and the tables of docs/reference/performance.md are generated.
import { execFileSync } from 'node:child_process';
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import * as z from 'zod';

import { ROOT } from '../../support/root.ts';

export const PUBLISHED = {
  results: join(ROOT, 'docs/reference/performance.json'),
  chart: join(ROOT, 'docs/reference/performance.svg'),
  page: join(ROOT, 'docs/reference/performance.md'),
} as const;

const RUN = { date: z.iso.date(), commit: z.string(), versions: z.array(z.string()) };
const NAMES = { stack: z.string(), workload: z.string() };

const resultsSchema = z.strictObject({
  kernelPath: z.strictObject({
    ...RUN,
    /** The daemon's peak resident memory (VmHWM). */
    daemonMemoryKib: z.int(),
    rounds: z.array(
      z.strictObject({
        ...NAMES,
        /** The instructions per request. */
        instructions: z.int().positive(),
        /** The bytes written to both legs per byte of the client. */
        writeAmplification: z.number(),
      }),
    ),
  }),
  diskModels: z.strictObject({
    ...RUN,
    trials: z.array(
      z.strictObject({
        disk: z.string(),
        ...NAMES,
        virtualMs: z.number().positive(),
        /** The sums over both disks. For a rebuild, they include the part that is not timed. */
        seeks: z.int(),
        flushes: z.int(),
      }),
    ),
  }),
});
export type Results = z.infer<typeof resultsSchema>;
export type KernelPathResults = Results['kernelPath'];
export type DiskResults = Results['diskModels'];
export type DiskTrial = DiskResults['trials'][number];

/** The part of a scenario that the user has asked for. A missing list selects everything. */
export interface Selection {
  readonly stacks?: readonly string[];
  readonly workloads?: readonly string[];
}

export function isSelected(list: readonly string[] | undefined, id: string): boolean {
  return list?.includes(id) ?? true;
}

/** @throws Error if the file does not contain valid results. */
export function readResults(): Results {
  return resultsSchema.parse(JSON.parse(readFileSync(PUBLISHED.results, 'utf8')));
}

/** Replaces the stored results of a scenario, and writes one line per measurement. */
export function publishResults(changed: Partial<Results>): void {
  const text = JSON.stringify(resultsSchema.parse({ ...readResults(), ...changed }), null, 2);
  const joinLines = (object: string): string => object.replace(/\s+/g, ' ');
  writeFileSync(PUBLISHED.results, `${text.replace(/\{[^{}]+\}/g, joinLines)}\n`);
}

/**
 * Returns today's date and the checkout's commit, or "unknown" without Git. Changes to the
 * documentation do not make the commit dirty, because `--publish` itself makes those.
 */
export function describeRun(): { readonly date: string; readonly commit: string } {
  const date = new Date().toISOString().slice(0, 10);
  const git = (...args: readonly string[]): string =>
    execFileSync('git', ['-C', ROOT, ...args], { encoding: 'utf8', stdio: 'pipe' }).trim();
  try {
    const changes = git('status', '--porcelain', '--untracked-files=no', '--', ':!docs', ':!*.md');
    return {
      date,
      commit: git('rev-parse', '--short=12', 'HEAD') + (changes === '' ? '' : '-dirty'),
    };
  } catch {
    return { date, commit: 'unknown' };
  }
}
