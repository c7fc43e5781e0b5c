/** How fast something goes lately: samples of a counter over the last few seconds. */
const MAX_SAMPLES = 16;
const SAMPLE_INTERVAL_MS = 500;

export class ThroughputMeter {
  private readonly sampleTimesMs = new Float64Array(MAX_SAMPLES);
  private readonly sampleBytes = new Float64Array(MAX_SAMPLES);
  /** Samples taken; the newest is at (count - 1) % SAMPLES. */
  private count = 0;

  reset(nowMs: number, doneBytes: number): void {
    this.count = 0;
    this.push(nowMs, doneBytes);
  }

  /** The counter stands at `doneBytes`. */
  record(nowMs: number, doneBytes: number): void {
    const newest = (this.count - 1) % MAX_SAMPLES;
    if (this.count === 0 || nowMs - this.sampleTimesMs[newest]! >= SAMPLE_INTERVAL_MS)
      this.push(nowMs, doneBytes);
  }

  /** Since the oldest sample, some eight seconds ago at most; null: nothing has been done yet. */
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
