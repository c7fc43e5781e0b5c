/*
 * Tests the latency histogram and the I/O counters of core/stats. Latencies are recorded in
 * milliseconds and reported in whole microseconds. The histogram has eight buckets per power of
 * two, and covers 0 to 2^31 - 1 microseconds.
 *
 * `IoStats.record` takes the operation, the number of 512-byte sectors, the latency and the errno
 * (0 for success, 5 for EIO).
 */

import { Prng } from '../../support/util/prng.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import {
  BUCKETS,
  getBucketIndex,
  bucketStartUs,
  Histogram,
} from '../../../core/stats/histogram.ts';
import { IoStats } from '../../../core/stats/io-stats.ts';
import { toIoReport } from '../../../core/stats/report.ts';

describe('a histogram', () => {
  it('maps each latency below 5000 us to the bucket that contains it, and has a bucket for the maximum', () => {
    for (let us = 0; us < 5000; us += 1) {
      const bucket = getBucketIndex(us);
      expect(bucketStartUs(bucket)).toBeLessThanOrEqual(us);
      expect(bucketStartUs(bucket + 1)).toBeGreaterThan(us);
    }
    expect(getBucketIndex(2 ** 31 - 1)).toBeLessThan(BUCKETS);
  });

  it('estimates quantiles at most 1 us too low, and at most one eighth plus 1 us too high', () => {
    const prng = new Prng(1);
    const histogram = new Histogram();
    const samples: number[] = [];
    for (let i = 0; i < 20_000; i += 1) {
      const us = prng.ratio(1, 50) ? prng.below(900_000) : prng.below(3000);
      samples.push(us);
      histogram.record(us / 1000);
    }
    samples.sort((a, b) => a - b);
    for (const ratio of [0.5, 0.9, 0.99, 0.999, 1]) {
      const exact = samples[Math.ceil(samples.length * ratio) - 1] ?? 0;
      const estimate = histogram.quantileUs(ratio);
      // The conversion to milliseconds and back can round a sample down by 1 us.
      expect(estimate).toBeGreaterThanOrEqual(exact - 1);
      expect(estimate).toBeLessThanOrEqual(exact * 1.125 + 1);
    }
  });

  it('reports a median of 0 when empty, counts a negative and a huge latency, and clamps the huge one', () => {
    const histogram = new Histogram();
    expect(histogram.quantileUs(0.5)).toBe(0);
    histogram.record(-1);
    histogram.record(1e12);
    expect(histogram.total).toBe(2);
    expect(histogram.maxUs).toBe(2 ** 31 - 1);
  });
});

describe('I/O counters', () => {
  it('report requests, errors, successful bytes and latency per operation, with null latency if unused', () => {
    const stats = new IoStats();
    stats.record(REQ_OP.READ, 8, 1, 0);
    stats.record(REQ_OP.WRITE_ZEROES, 16, 2, 0);
    stats.record(REQ_OP.WRITE, 8, 3, 5);
    const report = toIoReport(stats);
    expect(report.read).toMatchObject({ requests: 1, errors: 0, bytes: 4096, meanUs: 1000 });
    expect(report.zeroes).toMatchObject({ requests: 1, bytes: 8192, maxUs: 2000 });
    expect(report.write).toMatchObject({ requests: 1, errors: 1, bytes: 0 });
    expect(report.flush).toMatchObject({ requests: 0, meanUs: null, p50Us: null, maxUs: null });
  });
});
