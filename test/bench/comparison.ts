// Interleaves the turns of contestants, A B C C B A, and keeps every sample.
import { loadavg } from 'node:os';

import type { Cell, Candidate, ComparisonResult, Sample } from './types.ts';

/** One bad turn may be the machine's; a second one is the contestant's, and ends its part. */
const MAX_FAILURES = 2;

interface MutableCell {
  readonly label: string;
  readonly samples: Sample[];
  readonly failures: string[];
}

/** Ends early, with the samples so far, when the signal is aborted. */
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
        // What the interrupt broke is nobody's failure.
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
