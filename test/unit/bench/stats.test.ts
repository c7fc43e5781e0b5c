// Tests the statistics of the benchmark.
import { computeConfidenceInterval, median, percentile } from '../../bench/stats.ts';

describe('median', () => {
  it('returns the middle value, or the mean of the two middle values, for unsorted input', () => {
    expect(median([3, 1, 2])).toBe(2);
    expect(median([4, 1, 3, 2])).toBe(2.5);
    expect(median([7])).toBe(7);
    expect(median([])).toBeNaN();
  });
});

describe('percentile', () => {
  it('uses the nearest-rank method', () => {
    const sorted = Float64Array.from({ length: 1000 }, (_, i) => i + 1);
    expect(percentile(sorted, 50)).toBe(500);
    expect(percentile(sorted, 99)).toBe(990);
    expect(percentile(sorted, 99.9)).toBe(999);
    expect(percentile([5], 99.9)).toBe(5);
    expect(percentile([], 50)).toBeNaN();
  });
});

describe('computeConfidenceInterval', () => {
  it('excludes the five lowest and five highest of 20 values', () => {
    expect(computeConfidenceInterval(Array.from({ length: 20 }, (_, i) => 20 - i))).toEqual([
      6, 15,
    ]);
  });

  it('spans all of six values', () => {
    expect(computeConfidenceInterval([3, 1, 2, 6, 5, 4])).toEqual([1, 6]);
  });

  it('returns null for five values', () => {
    expect(computeConfidenceInterval([3, 1, 2, 5, 4])).toBeNull();
  });
});
