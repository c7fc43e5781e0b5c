/*
 * Measures the recent speed of a resync or scrub, for status output and for estimating the
 * remaining time.
 */

const MAX_SAMPLES = 16;
const SAMPLE_INTERVAL_MS = 500;

/**
 * Computes a moving average from a ring of samples of a growing byte counter. With steady progress,
 * the ring covers about 8 seconds.
 */
export class ThroughputMeter {
  private readonly sampleTimesMs = new Float64Array(MAX_SAMPLES);
  private readonly sampleBytes = new Float64Array(MAX_SAMPLES);
  /** The number of samples taken. The newest is at index (count - 1) % MAX_SAMPLES. */
  private count = 0;

  reset(nowMs: number, doneBytes: number): void {
    this.count = 0;
    this.push(nowMs, doneBytes);
  }

  record(nowMs: number, doneBytes: number): void {
    const newest = (this.count - 1) % MAX_SAMPLES;
    if (this.count === 0 || nowMs - this.sampleTimesMs[newest]! >= SAMPLE_INTERVAL_MS)
      this.push(nowMs, doneBytes);
  }

  /**
   * Returns the average speed from the oldest sample to the current counter value `doneBytes`, or
   * null if there are fewer than two samples.
   */
  bytesPerSecond(nowMs: number, doneBytes: number): number | null {
    if (this.count < 2) return null;
    const oldest = this.count <= MAX_SAMPLES ? 0 : this.count % MAX_SAMPLES;
    const seconds = (nowMs - this.sampleTimesMs[oldest]!) / 1000;
    return seconds > 0 ? Math.round((doneBytes - this.sampleBytes[oldest]!) / seconds) : null;
  }

  private push(nowMs: number, doneBytes: number): void {
    const index = this.count % MAX_SAMPLES;
    this.sampleTimesMs[index] = nowMs;
    this.sampleBytes[index] = doneBytes;
    this.count += 1;
  }
}
