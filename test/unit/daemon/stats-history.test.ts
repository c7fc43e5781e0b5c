import type { IoCounts, OpCounts, StatsReport } from '../../../core/control/status.ts';
import { History } from '../../../daemon/monitoring/stats-history.ts';

const NOW_MS = Date.now();

const counts = (requests: number, bytes: number, totalUs: number): OpCounts => {
  const none = { meanUs: null, p50Us: null, p99Us: null, p999Us: null, maxUs: null };
  return { requests, errors: 0, bytes, totalUs, ...none };
};
const nothing = counts(0, 0, 0);
const io = (read: OpCounts, write = nothing): IoCounts => {
  return { read, write, flush: nothing, discard: nothing, zeroes: nothing };
};

function report(seconds: number, ofDevice: IoCounts, ofLeg: IoCounts): StatsReport {
  const legs = [{ index: 0, leg: '/a.img', io: ofLeg }];
  return { timeMs: NOW_MS + seconds * 1000, devices: [{ name: 'data', io: ofDevice, legs }] };
}

it('has for each device and leg what was done in each quarter of a minute, the latest last', async () => {
  const first = report(0, io(nothing), io(nothing));
  const history = new History(() => Promise.resolve(first));
  history.add(first);
  history.add(report(10, io(counts(10, 1000, 500), counts(10, 1000, 1500)), io(nothing)));
  // It was started anew, and counts from nothing.
  history.add(report(20, io(nothing), io(counts(1, 40, 7))));
  const { everyMs, io: ofDevice, legs } = await history.of('data');
  expect([everyMs, ofDevice.bytesPerSecond.length]).toEqual([15_000, 240]);
  expect(ofDevice.bytesPerSecond.slice(-2)).toEqual([200, 0]);
  expect(ofDevice.latencyUs.slice(-3)).toEqual([null, 100, null]);
  expect(legs).toMatchObject([{ index: 0, leg: '/a.img' }]);
  expect(legs[0]?.io.bytesPerSecond.at(-1)).toBe(4);
});

it('begins where it is asked, and with who is there', async () => {
  const history = new History((name) =>
    name === 'data'
      ? Promise.resolve(report(0, io(nothing), io(nothing)))
      : Promise.reject(new Error(`no device ${name ?? ''}`)),
  );
  expect((await history.of('data')).io.bytesPerSecond.at(-1)).toBe(0);
  await expect(history.of('x')).rejects.toThrow('no device x');
});
