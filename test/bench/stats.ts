// Statistics for the benchmark. A round measures every server once on the same workload. A cell
// holds one server's samples, one per round, and counts as failed if any of its measurements
// failed.
//
// The samples of a round are taken within about a minute. Ratios are therefore computed per round
// before taking the median, so that a slowdown of the whole machine cancels out.
import type { Cell, Metric } from './types.ts';

/**
 * Returns the median, or NaN for no values. For an even count, this is the mean of the middle two.
 */
export function median(values: readonly number[]): number {
  const sorted = [...values].sort((a, b) => a - b);
  const middle = sorted.length >> 1;
  const upper = sorted[middle] ?? NaN;
  return sorted.length % 2 === 1 ? upper : ((sorted[middle - 1] ?? NaN) + upper) / 2;
}

/**
 * Returns the nearest-rank percentile (0 to 100) of values in ascending order, or NaN for no
 * values.
 */
export function percentile(sorted: ArrayLike<number>, percent: number): number {
  // Subtract an epsilon before rounding up, to absorb floating-point error: 99.9 / 100 * 1000 is
  // slightly above 999.
  const rank = Math.ceil((percent / 100) * sorted.length - 1e-6);
  return sorted[Math.max(rank, 1) - 1] ?? NaN;
}

/**
 * Takes the number of completed requests of each connection, and returns the highest divided by the
 * lowest, so 1 is perfectly fair. Returns null for a single connection or no requests.
 * @throws Error if one connection completed no request while others did.
 */
export function computeUnevenness(requests: readonly number[]): number | null {
  if (requests.length < 2 || requests.every((count) => count === 0)) return null;
  const min = Math.min(...requests);
  if (min === 0) throw new Error('a connection got no answer while others did');
  return Math.max(...requests) / min;
}

/**
 * Returns the median of a metric over all rounds, or null if the cell failed or did not measure the
 * metric.
 */
export function cellMedian(cell: Cell, metric: Metric): number | null {
  const values = cell.samples.map((sample) => sample[metric]).filter((value) => value !== null);
  return cell.failure !== null || values.length === 0 ? null : median(values);
}

/**
 * Returns the median of the per-round ratios `cell / other`, or null if either cell failed or no
 * round has both values.
 */
export function medianRatio(cell: Cell, other: Cell, metric: Metric): number | null {
  const ratios = ratiosByRound(cell, other, metric);
  return ratios.length === 0 ? null : median(ratios);
}

/** Returns `cell / other` for each round that has both values, or nothing if either cell failed. */
function ratiosByRound(cell: Cell, other: Cell, metric: Metric): readonly number[] {
  if (cell.failure !== null || other.failure !== null) return [];
  return cell.samples.flatMap((sample) => {
    const otherValue = other.samples.find(({ round }) => round === sample.round)?.[metric];
    const value = sample[metric];
    return value === null || otherValue === null || otherValue === undefined
      ? []
      : [value / otherValue];
  });
}

/**
 * Returns the bounds of a 95% confidence interval for the median ratio, or an empty array if there
 * are no ratios. The bounds are the order statistics at n/2 ± 1.96 * sqrt(n)/2, from the binomial
 * distribution.
 */
export function confidenceInterval(cell: Cell, other: Cell, metric: Metric): readonly number[] {
  const sorted = [...ratiosByRound(cell, other, metric)].sort((a, b) => a - b);
  const rank = Math.max(0, Math.floor(sorted.length / 2 - 0.98 * Math.sqrt(sorted.length)));
  return sorted.length === 0 ? [] : [rank, sorted.length - 1 - rank].map((i) => sorted[i] ?? NaN);
}

/**
 * Returns the median ratio of `cell` to the best of `others`, for a metric where higher is better.
 * Cells for which `medianRatio` is null are ignored, and the result is null if none remains.
 */
export function ratioToBest(cell: Cell, others: readonly Cell[], metric: Metric): number | null {
  const ratios = others
    .map((other) => medianRatio(cell, other, metric))
    .filter((ratio) => ratio !== null);
  return ratios.length === 0 ? null : Math.min(...ratios);
}
