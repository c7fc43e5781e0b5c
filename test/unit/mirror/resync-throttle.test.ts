// Tests `ResyncThrottle`, which adapts the resync rate to the latency of client requests, and
// `ThroughputMeter`, which measures that rate. Time and client load are simulated.
import type { Clock } from '../../../core/base/ports.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { ResyncThrottle } from '../../../core/mirror/resync/throttle.ts';
import { ThroughputMeter } from '../../../core/mirror/resync/throughput.ts';
import { IoStats } from '../../../core/stats/io-stats.ts';

const MIB = 2 ** 20;
const REGION_BYTES = MIB / 2;

/**
 * Simulates a resync that copies as fast as the throttle allows, alongside client reads. The
 * constructor takes the minimum and maximum rate in bytes per second. The resync copies at most one
 * region per millisecond, so the unthrottled rate is `REGION_BYTES * 1000`.
 */
class ThrottleHarness {
  nowMs = 0;
  readonly clientStats = new IoStats();
  readonly throttle: ResyncThrottle;
  private readonly clock: Clock = {
    nowMs: () => this.nowMs,
    after: () => ({ cancel: () => undefined }),
  };

  constructor(limits?: { readonly min: number; readonly max: number }) {
    this.throttle = new ResyncThrottle(this.clock, this.clientStats, limits);
  }

  /**
   * Simulates `ms` milliseconds and returns the resync rate in bytes per second. In each
   * millisecond, the resync copies at most one region and clients complete `requestsPerMs` reads.
   * `getLatencyMs` returns the latency of those reads, given the number of regions copied in that
   * millisecond.
   */
  run(ms: number, requestsPerMs: number, getLatencyMs: (regions: number) => number): number {
    let regions = 0;
    let waitUntilMs = 0;
    for (const end = this.nowMs + ms; this.nowMs < end; this.nowMs += 1) {
      let copied = 0;
      if (this.nowMs >= waitUntilMs) {
        const waitMs = this.throttle.reserve(REGION_BYTES);
        if (waitMs > 0) waitUntilMs = this.nowMs + waitMs;
        else copied = 1;
      }
      regions += copied;
      for (let i = 0; i < requestsPerMs; i += 1)
        this.clientStats.record(REQ_OP.READ, 8, getLatencyMs(copied), 0);
    }
    return (regions * REGION_BYTES * 1000) / ms;
  }
}

describe('ResyncThrottle', () => {
  it('does not limit the rate while there is no client I/O', () => {
    expect(new ThrottleHarness().run(2000, 0, () => 0)).toBe(REGION_BYTES * 1000);
  });

  it('slows toward the minimum rate while client latency suffers, and recovers when clients leave', () => {
    const harness = new ThrottleHarness({ min: 4 * MIB, max: Infinity });
    harness.run(1000, 2, () => 0.2);
    // Copying a region makes the client requests of that millisecond ten times slower.
    const speed = harness.run(20_000, 2, (copied) => (copied > 0 ? 2 : 0.2));
    expect(speed).toBeGreaterThanOrEqual(3.9 * MIB);
    expect(speed).toBeLessThan(30 * MIB);
    harness.run(3000, 0, () => 0);
    expect(harness.run(2000, 0, () => 0)).toBe(REGION_BYTES * 1000);
  });

  it('allows more than 60 MiB/s while client latency is unaffected', () => {
    const harness = new ThrottleHarness();
    harness.run(10_000, 2, () => 0.2);
    expect(harness.run(5000, 2, () => 0.2)).toBeGreaterThan(60 * MIB);
  });

  it('respects the maximum rate, and applies new limits', () => {
    const capped = new ThrottleHarness({ min: MIB, max: 8 * MIB });
    const speed = capped.run(10_000, 0, () => 0);
    expect(speed).toBeGreaterThan(7 * MIB);
    expect(speed).toBeLessThan(8.5 * MIB);
    capped.throttle.setLimits({ min: MIB, max: Infinity });
    capped.run(1000, 0, () => 0);
    expect(capped.run(1000, 0, () => 0)).toBe(REGION_BYTES * 1000);
  });

  it('reduces the queue depth from 8 to 2 while clients are active', () => {
    const harness = new ThrottleHarness();
    expect(harness.throttle.queueDepth).toBe(8);
    harness.run(1000, 2, () => 0.2);
    expect(harness.throttle.queueDepth).toBe(2);
  });
});

describe('ThroughputMeter', () => {
  it('reports the recent rate instead of the average since the start', () => {
    const speed = new ThroughputMeter();
    speed.reset(0, 0);
    expect(speed.bytesPerSecond(0, 0)).toBeNull();
    let doneBytes = 0;
    for (let ms = 0; ms < 60_000; ms += 100) speed.record(ms, (doneBytes += 100));
    const slowRate = speed.bytesPerSecond(60_000, doneBytes);
    expect(slowRate).toBeGreaterThan(950);
    expect(slowRate).toBeLessThan(1050);
    for (let ms = 60_000; ms < 75_000; ms += 100) speed.record(ms, (doneBytes += 1000));
    const fastRate = speed.bytesPerSecond(75_000, doneBytes);
    expect(fastRate).toBeGreaterThan(9500);
    expect(fastRate).toBeLessThan(10_500);
  });
});
