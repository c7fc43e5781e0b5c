/*
 * Tests StatsHistory, which keeps one hour of throughput and latency samples at 15-second
 * intervals.
 */

import type { IoCounts, OpCounts, StatsReport } from '../../../core/control/status.ts';
import { StatsHistory } from '../../../daemon/devices/monitoring/stats-history.ts';

const NOW_MS = Date.now();

/** Returns the cumulative counters of one operation type. `totalUs` is the sum of all latencies. */
const makeOpCounts = (requests: number, bytes: number, totalUs: number): OpCounts => {
  const none = { meanUs: null, p50Us: null, p99Us: null, p999Us: null, maxUs: null };
  return { requests, errors: 0, bytes, totalUs, ...none };
};
const zeroCounts = makeOpCounts(0, 0, 0);
const makeIoCounts = (read: OpCounts, write = zeroCounts): IoCounts => {
  return { read, write, flush: zeroCounts, discard: zeroCounts, zeroes: zeroCounts };
};

/** Returns the counters of the device `data` and its one leg, as sampled `seconds` after NOW_MS. */
function makeReport(seconds: number, deviceIo: IoCounts, legIo: IoCounts): StatsReport {
  const legs = [{ index: 0, leg: '/a.img', io: legIo }];
  return { timeMs: NOW_MS + seconds * 1000, devices: [{ name: 'data', io: deviceIo, legs }] };
}

it('records throughput and latency per interval for each device and leg, newest last', async () => {
  const first = makeReport(0, makeIoCounts(zeroCounts), makeIoCounts(zeroCounts));
  const history = new StatsHistory(() => Promise.resolve(first));
  history.add(first);
  history.add(
    makeReport(
      10,
      makeIoCounts(makeOpCounts(10, 1000, 500), makeOpCounts(10, 1000, 1500)),
      makeIoCounts(zeroCounts),
    ),
  );
  // The device was restarted, so its counters start from zero again.
  history.add(makeReport(20, makeIoCounts(zeroCounts), makeIoCounts(makeOpCounts(1, 40, 7))));
  const { everyMs, io: deviceIo, legs } = await history.getReport('data');
  expect(everyMs).toBe(15_000);
  expect(deviceIo.bytesPerSecond).toEqual([200, 0]);
  expect(deviceIo.latencyUs).toEqual([100, null]);
  expect(legs).toMatchObject([{ index: 0, leg: '/a.img' }]);
  expect(legs[0]?.io.bytesPerSecond.at(-1)).toBe(4);
});

it('reports no throughput, instead of zero, for the time before a leg was added', async () => {
  const zero = makeIoCounts(zeroCounts);
  const first = makeReport(0, zero, zero);
  const history = new StatsHistory(() => Promise.resolve(first));
  history.add({ ...first, devices: first.devices.map((device) => ({ ...device, legs: [] })) });
  history.add(makeReport(10, zero, zero));
  history.add(makeReport(20, zero, makeIoCounts(makeOpCounts(1, 40, 7))));
  expect((await history.getReport('data')).legs[0]?.io.bytesPerSecond).toEqual([null, 4]);
});

it('keeps one hour of samples', async () => {
  const zero = makeIoCounts(zeroCounts);
  const history = new StatsHistory(() => Promise.resolve(makeReport(0, zero, zero)));
  for (let i = 0; i < 300; i += 1) history.add(makeReport(i * 15, zero, zero));
  expect((await history.getReport('data')).io.bytesPerSecond).toHaveLength(240);
});

it('starts the history of a device on demand, and rejects an unknown device', async () => {
  const history = new StatsHistory((name) =>
    name === 'data'
      ? Promise.resolve(makeReport(0, makeIoCounts(zeroCounts), makeIoCounts(zeroCounts)))
      : Promise.reject(new Error(`no device ${name ?? ''}`)),
  );
  expect((await history.getReport('data')).io.bytesPerSecond).toEqual([]);
  await expect(history.getReport('x')).rejects.toThrow('no device x');
});
