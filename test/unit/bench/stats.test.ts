import {
  confidenceInterval,
  median,
  percentile,
  medianRatio,
  computeUnevenness,
} from '../../bench/stats.ts';
import { EMPTY_METRICS } from '../../bench/trial.ts';
import type { Cell } from '../../bench/types.ts';

/** A cell with `requestsPerSecond` by round. */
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
  it('is the middle one, or the mean of the two middle ones, whatever the order', () => {
    expect(median([3, 1, 2])).toBe(2);
    expect(median([4, 1, 3, 2])).toBe(2.5);
    expect(median([7])).toBe(7);
    expect(median([])).toBeNaN();
  });
});

describe('percentile', () => {
  it('is the nearest rank', () => {
    const sorted = Float64Array.from({ length: 1000 }, (_, i) => i + 1);
    expect(percentile(sorted, 50)).toBe(500);
    expect(percentile(sorted, 99)).toBe(990);
    expect(percentile(sorted, 99.9)).toBe(999);
    expect(percentile([5], 99.9)).toBe(5);
    expect(percentile([], 50)).toBeNaN();
  });
});

describe('unevennessOf', () => {
  it('is the most as times the least, and nothing of one connection or of idle ones', () => {
    expect(computeUnevenness([10, 40, 20])).toBe(4);
    expect(computeUnevenness([7, 7])).toBe(1);
    expect(computeUnevenness([7])).toBeNull();
    expect(computeUnevenness([0, 0])).toBeNull();
  });

  it('takes a connection without an answer beside others for a failure', () => {
    expect(() => computeUnevenness([5, 0])).toThrow('got no answer');
  });
});

describe('ratioOf', () => {
  it('divides within a round, so a slow minute cancels out', () => {
    const ours = makeCell('ours', { 1: 20, 2: 2, 3: 40 });
    const other = makeCell('other', { 1: 10, 2: 1, 3: 10 });
    expect(medianRatio(ours, other, 'requestsPerSecond')).toBe(2);
  });

  it('uses only rounds both have', () => {
    const ours = makeCell('ours', { 1: 20, 3: 50 });
    const other = makeCell('other', { 2: 1, 3: 10 });
    expect(medianRatio(ours, other, 'requestsPerSecond')).toBe(5);
    expect(medianRatio(ours, makeCell('other', { 2: 1 }), 'requestsPerSecond')).toBeNull();
  });
});

describe('marginsOf', () => {
  const cell = (label: string, values: readonly number[]) =>
    makeCell(label, Object.fromEntries(values.map((value, i) => [i + 1, value])));
  const ones = (count: number) => cell('other', new Array<number>(count).fill(1));

  it('leaves out what is likely to be chance: of 20 rounds the first and last five', () => {
    const ours = Array.from({ length: 20 }, (_, i) => 20 - i);
    expect(confidenceInterval(cell('mine', ours), ones(20), 'requestsPerSecond')).toEqual([6, 15]);
  });

  it('leaves out nothing of a few', () => {
    expect(confidenceInterval(cell('mine', [3, 1, 2]), ones(3), 'requestsPerSecond')).toEqual([
      1, 3,
    ]);
  });
});
