// Statistics over the rounds of a benchmark.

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
 * Returns `values / baseline` for each round. Take the median of these ratios, and not the ratio of
 * the medians, so that a round in which the whole machine was slow cancels out.
 */
export function divideRounds(values: readonly number[], baseline: readonly number[]): number[] {
  return values.map((value, round) => value / (baseline[round] ?? NaN));
}

/**
 * Returns the bounds of a 95% confidence interval for the median. They are the order statistics at
 * n/2 ± 1.96 * sqrt(n)/2, from the binomial distribution.
 *
 * Returns null for fewer than six values. Even their whole range misses the median too often: five
 * values all lie on one side of it with a probability of 2 / 2^5, or 6%.
 */
export function computeConfidenceInterval(values: readonly number[]): readonly number[] | null {
  if (values.length < 6) return null;
  const sorted = values.toSorted((a, b) => a - b);
  const rank = Math.floor(sorted.length / 2 - 0.98 * Math.sqrt(sorted.length));
  return [sorted[rank] ?? NaN, sorted.at(-1 - rank) ?? NaN];
}
