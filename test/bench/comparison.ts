// Measures the candidates of one benchmark row, and collects each candidate's samples in a cell.
// A round runs one trial per candidate. The order reverses every round (A B C, C B A) to cancel out
// drift.
import { loadavg } from 'node:os';

import type { Cell, Candidate, ComparisonResult, Sample } from './types.ts';

/**
 * A candidate is dropped after this many failed trials. A single failure may be the machine's
 * fault.
 */
const MAX_FAILURES = 2;

interface MutableCell {
  readonly label: string;
  readonly samples: Sample[];
  readonly failures: string[];
}

/**
 * Runs `rounds` rounds and records failed trials in the cells. If `signal` aborts, returns the
 * samples so far.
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
        // A trial that the interrupt broke does not count as a failure.
        if (signal.aborted) return { name, cells: cells.map(finalizeCell) };
        cell.failures.push(`round ${round}: ${formatError(error)}`);
      }
    }
  }
  return { name, cells: cells.map(finalizeCell) };
}

function finalizeCell({ label, samples, failures }: MutableCell): Cell {
  return { label, samples, failure: failures.length === 0 ? null : failures.join('; ') };
}

function formatError(error: unknown): string {
  const text = error instanceof Error ? error.message : String(error);
  return text.replace(/\s+/g, ' ').trim();
}
