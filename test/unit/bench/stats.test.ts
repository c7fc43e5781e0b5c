/*
 * Tests the statistics of the benchmark suite. A benchmark runs in several rounds, each of which
 * measures every contender (a program under comparison). A cell holds the results of one contender
 * on one workload, with one sample per round.
 */

import {
  confidenceInterval,
  median,
  percentile,
  medianRatio,
  computeUnevenness,
} from '../../bench/stats.ts';
import { EMPTY_METRICS } from '../../bench/trial.ts';
import type { Cell } from '../../bench/types.ts';

/** Returns a cell whose samples have the given `requestsPerSecond`, keyed by round number. */
function makeCell(
  label: string,
  byRound: Readonly<Record<number, number>>,
  failure: string | null = null,
): Cell {
  const samples = Object.entries(byRound).map(([round, requestsPerSecond]) => ({
    ...EMPTY_METRICS,
    round: Number(round),
    loadAverage: 1,
    requestsPerSecond,
  }));
  return { label, samples, failure };
}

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

describe('computeUnevenness', () => {
  it('returns the ratio of maximum to minimum, or null for a single connection or idle ones', () => {
    expect(computeUnevenness([10, 40, 20])).toBe(4);
    expect(computeUnevenness([7, 7])).toBe(1);
    expect(computeUnevenness([7])).toBeNull();
    expect(computeUnevenness([0, 0])).toBeNull();
  });

  it('throws if one connection received no replies while others did', () => {
    expect(() => computeUnevenness([5, 0])).toThrow('got no answer');
  });
});

describe('medianRatio', () => {
  it('computes ratios per round, so that a slow round cancels out', () => {
    const ours = makeCell('ours', { 1: 20, 2: 2, 3: 40 });
    const other = makeCell('other', { 1: 10, 2: 1, 3: 10 });
    expect(medianRatio(ours, other, 'requestsPerSecond')).toBe(2);
  });

  it('uses only the rounds that both cells have', () => {
    const ours = makeCell('ours', { 1: 20, 3: 50 });
    const other = makeCell('other', { 2: 1, 3: 10 });
    expect(medianRatio(ours, other, 'requestsPerSecond')).toBe(5);
    expect(medianRatio(ours, makeCell('other', { 2: 1 }), 'requestsPerSecond')).toBeNull();
  });
});

describe('confidenceInterval', () => {
  /** Returns a cell with one sample per value, in rounds numbered from 1. */
  const cell = (label: string, values: readonly number[]) =>
    makeCell(label, Object.fromEntries(values.map((value, i) => [i + 1, value])));
  /** Returns a cell of `count` rounds with the value 1, so that dividing by it changes nothing. */
  const ones = (count: number) => cell('other', new Array<number>(count).fill(1));

  it('excludes the five lowest and five highest ratios of 20 rounds', () => {
    const ours = Array.from({ length: 20 }, (_, i) => 20 - i);
    expect(confidenceInterval(cell('mine', ours), ones(20), 'requestsPerSecond')).toEqual([6, 15]);
  });

  it('spans all ratios if there are only a few rounds', () => {
    expect(confidenceInterval(cell('mine', [3, 1, 2]), ones(3), 'requestsPerSecond')).toEqual([
      1, 3,
    ]);
  });
});
