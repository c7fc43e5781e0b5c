// Runs the trials of one workload in interleaved rounds. The order of the candidates reverses every
// round (A B C, C B A), so that a drift in the machine's speed affects all of them alike.
import { formatError } from './format.ts';
import type { Metrics, WorkloadResults } from './results.ts';

/** Measures one or more candidates once, and returns their metrics by label. */
export type Trial = () => Promise<Readonly<Record<string, Metrics>>>;

/** Returns the trial that measures the candidate `label`, and names that candidate if it fails. */
export function defineTrial(label: string, measure: () => Promise<Metrics>): Trial {
  return async () => {
    try {
      return { [label]: await measure() };
    } catch (cause) {
      throw new Error(`${label}: ${formatError(cause)}`, { cause });
    }
  };
}

/**
 * Runs each trial once per round, and returns the results of the workload `id`, rounded to four
 * significant digits.
 * @throws Error if a trial fails, or if the user interrupts the run.
 */
export async function runRounds(
  { rounds, signal }: { readonly rounds: number; readonly signal: AbortSignal },
  id: string,
  trials: readonly Trial[],
): Promise<WorkloadResults> {
  const results: WorkloadResults = {};
  for (let round = 0; round < rounds; round += 1) {
    for (const trial of round % 2 === 0 ? trials : trials.toReversed()) {
      signal.throwIfAborted();
      for (const [label, metrics] of Object.entries(await trial()))
        for (const [metric, value] of Object.entries(metrics))
          getSeries(results, id, label, metric).push(Number(value.toPrecision(4)));
    }
  }
  return results;
}

/** Adds the rounds of `later` to `results`. */
export function appendRounds(results: WorkloadResults, later: WorkloadResults): void {
  for (const [id, candidates] of Object.entries(later))
    for (const [label, metrics] of Object.entries(candidates))
      for (const [metric, values] of Object.entries(metrics))
        getSeries(results, id, label, metric).push(...values);
}

/** Returns the values of a metric in each round. Adds an empty series to `results` if necessary. */
function getSeries(results: WorkloadResults, id: string, label: string, metric: string): number[] {
  const candidates = (results[id] ??= {});
  const metrics = (candidates[label] ??= {});
  return (metrics[metric] ??= []);
}
