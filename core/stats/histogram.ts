/*
 * A log-linear latency histogram, in the style of HdrHistogram. Each power of two is divided into
 * eight equal buckets, so a quantile is overestimated by at most 12.5%. For example, the range from
 * 64 to 127 microseconds has eight buckets that are each 8 microseconds wide.
 */

const SUB_BITS = 3;
/** The number of buckets per power of two. */
const STEPS = 1 << SUB_BITS;
const MAX_US = 0x7fffffff;
export const BUCKETS = (32 - SUB_BITS) * STEPS;

/** Counts latencies from 0 to 2^31 - 1 microseconds. Recording a value allocates nothing. */
export class Histogram {
  /**
   * The count for each bucket. These are doubles, because 32-bit counters would overflow after
   * about an hour at a million requests per second.
   */
  readonly counts = new Float64Array(BUCKETS);
  total = 0;
  sumUs = 0;
  maxUs = 0;

  /** Adds a latency given in milliseconds. Values outside the histogram's range are clamped. */
  record(ms: number): void {
    const exact = ms * 1000;
    const us = exact > MAX_US ? MAX_US : Math.floor(exact > 0 ? exact : 0);
    this.counts[getBucketIndex(us)]! += 1;
    this.total += 1;
    this.sumUs += us;
    if (us > this.maxUs) this.maxUs = us;
  }

  /**
   * Returns the latency in microseconds that the fraction `ratio` (0 to 1) of the samples did not
   * exceed. The result is the upper bound of a bucket, but at most the largest sample. Returns 0 if
   * the histogram is empty.
   */
  quantileUs(ratio: number): number {
    return Math.min(computeQuantile(this.counts, this.total, ratio), this.maxUs);
  }
}

/**
 * Returns the bucket for a latency in microseconds. Values below STEPS have one bucket each. For
 * larger values, the highest set bit selects a group of buckets, and the next SUB_BITS bits select
 * the bucket in that group.
 */
export function getBucketIndex(us: number): number {
  if (us < STEPS) return us;
  const exponent = 31 - Math.clz32(us);
  const shift = exponent - SUB_BITS;
  return (shift + 1) * STEPS + ((us >>> shift) & (STEPS - 1));
}

/** Returns the smallest latency, in microseconds, that falls into `bucket`. */
export function bucketStartUs(bucket: number): number {
  if (bucket < STEPS) return bucket;
  const shift = Math.floor(bucket / STEPS) - 1;
  return (STEPS + (bucket % STEPS)) * 2 ** shift;
}

/**
 * Returns the upper bound, in microseconds, of the bucket that contains the quantile `ratio` (0 to
 * 1). `total` is the sum of `counts`. Returns 0 if there are no samples.
 */
function computeQuantile(counts: Float64Array, total: number, ratio: number): number {
  if (total <= 0) return 0;
  let left = Math.max(1, Math.ceil(total * ratio));
  for (let bucket = 0; bucket < BUCKETS; bucket += 1) {
    left -= counts[bucket]!;
    if (left <= 0) return bucketStartUs(bucket + 1) - 1;
  }
  return MAX_US;
}
