// Compares several candidates (servers, or configurations of one server) on one benchmark workload.
//
// A trial measures one candidate once and produces a sample. A cell holds all samples and failures
// of one candidate. A round runs one trial per candidate. The order reverses every round (A B C, C
// B A) to cancel out drift in the machine's speed.
import { loadavg } from 'node:os';

import type { Cell, Candidate, ComparisonResult, Sample } from './types.ts';

/**
 * A candidate is skipped in later rounds after this many failed trials. It gets a second attempt
 * because a single failure may be the machine's fault.
 */
const MAX_FAILURES = 2;

interface MutableCell {
  readonly label: string;
  readonly samples: Sample[];
  readonly failures: string[];
}

/**
 * Runs `rounds` rounds and returns one cell per candidate. Each sample includes the system's load
 * average before its trial. A failed trial does not reject the promise; its error is recorded in
 * the cell. If `signal` aborts, returns the samples so far.
 */
export async function runComparison(
  name: string,
  candidates: readonly Candidate[],
  rounds: number,
  signal: AbortSignal,
): Promise<ComparisonResult> {
  const cells = candidates.map(({ label }): MutableCell => ({ label, samples: [], failures: [] }));
  for (let round = 1; round <= rounds; round += 1) {
    const entries = [...candidates.entries()];
    for (const [i, { runTrial }] of round % 2 === 1 ? entries : entries.reverse()) {
      const cell = cells[i];
      if (cell === undefined || cell.failures.length >= MAX_FAILURES) continue;
      if (signal.aborted) return { name, cells: cells.map(finalizeCell) };
      const loadAverage = loadavg()[0] ?? NaN;
      try {
        cell.samples.push({ round, loadAverage, ...(await runTrial(round)) });
      } catch (error) {
        // A trial that failed after `signal` aborted (the user interrupted the benchmark) does not
        // count as a failure.
        if (signal.aborted) return { name, cells: cells.map(finalizeCell) };
        cell.failures.push(`round ${round}: ${formatError(error)}`);
      }
    }
  }
  return { name, cells: cells.map(finalizeCell) };
}

/**
 * Returns the finished cell. Its `failure` holds the joined messages of all failed trials, or null
 * if no trial failed.
 */
function finalizeCell({ label, samples, failures }: MutableCell): Cell {
  return { label, samples, failure: failures.length === 0 ? null : failures.join('; ') };
}

/** Returns the error's message as a single line. */
function formatError(error: unknown): string {
  const text = error instanceof Error ? error.message : String(error);
  return text.replace(/\s+/g, ' ').trim();
}
