// Tests `ResyncThrottle` on a simulated disk and clock, and `ThroughputMeter`.
import { REQ_OP } from '../../../core/block/op.ts';
import {
  CLIENT_SHARE,
  type RateLimits,
  ResyncThrottle,
} from '../../../core/mirror/background/throttle.ts';
import { ThroughputMeter } from '../../../core/mirror/background/throughput.ts';
import { IoStats, LOAD } from '../../../core/stats/io-stats.ts';

const MIB = 2 ** 20;
/** The disk needs 1 ms for a region, and 0.1 ms for a client request. */
const REGION_BYTES = MIB / 2;
const IDLE_RATE = REGION_BYTES * 1000;
const SATURATING = 10_000;
const RUN_MS = 20_000;

/**
 * Runs resyncs beside a client of another device that wants `demand` requests per second. While any
 * resync copies, the client gets only one request per millisecond. Returns the combined rate of the
 * resyncs as a fraction of the idle rate, and the fraction of the demand that was served.
 */
function share(
  demand: number,
  {
    mirrors = 1,
    clientShare = CLIENT_SHARE.RESYNC,
    limits,
  }: { mirrors?: number; clientShare?: number; limits?: RateLimits } = {},
): { resync: number; client: number } {
  let [nowMs, regions, served] = [0, 0, 0];
  const clock = { nowMs: () => nowMs, after: () => ({ cancel: () => undefined }) };
  const load = new Float64Array(2 * LOAD.ROW_LENGTH);
  const client = new IoStats(load.subarray(LOAD.ROW_LENGTH));
  const resyncs: { throttle: ResyncThrottle; dueMs: number }[] = [];
  for (; nowMs < RUN_MS; nowMs += 1) {
    if (nowMs % 130 === 0 && resyncs.length < mirrors)
      resyncs.push({ throttle: new ResyncThrottle(clock, load, limits), dueMs: 0 });
    for (const resync of resyncs)
      if (resync.dueMs <= nowMs)
        resync.dueMs = nowMs + resync.throttle.reserve(REGION_BYTES, clientShare);
    const isCopying = resyncs.some(({ dueMs }) => dueMs === nowMs);
    const requests = Math.min(isCopying ? 1 : 10, Math.floor((nowMs * demand) / 1000) - served);
    for (let i = 0; i < requests; i += 1) client.record(REQ_OP.READ, 8, isCopying ? 1 : 0.1, 0);
    served += requests;
    if (isCopying) regions += 1 - requests / 10;
  }
  return { resync: regions / RUN_MS, client: (served * 1000) / RUN_MS / demand };
}

describe('ResyncThrottle', () => {
  it('does not limit the rate while there is no client I/O', () => {
    expect(share(0).resync).toBe(1);
  });

  it('gives the resync what a light client leaves, although its latency rises tenfold', () => {
    const { resync, client } = share(200);
    expect(resync).toBeGreaterThan(0.9);
    expect(client).toBeGreaterThan(0.99);
  });

  it.each([1, 4])('leaves a saturating client half, and %i resyncs a quarter', (mirrors) => {
    const { resync, client } = share(SATURATING, { mirrors });
    expect(resync).toBeGreaterThan(0.25);
    expect(client).toBeGreaterThan(0.5);
  });

  it('takes less from the client for a scrub', () => {
    expect(share(SATURATING, { clientShare: CLIENT_SHARE.SCRUB }).client).toBeGreaterThan(0.85);
  });

  it('reaches the minimum rate at the expense of the client', () => {
    const limits = { min: 0.8 * IDLE_RATE, max: Infinity };
    expect(share(SATURATING, { limits }).resync).toBeGreaterThan(0.7);
  });

  it('respects the maximum rate', () => {
    const { resync } = share(0, { limits: { min: MIB, max: 8 * MIB } });
    expect((resync * IDLE_RATE) / MIB).toBeCloseTo(8, 0);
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
