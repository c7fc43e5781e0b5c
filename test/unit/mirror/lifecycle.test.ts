// A suspension and the end of a set that meet.
import { startFaultyFixture } from './faulty-fixture.ts';

it('a resume that comes after the end begins nothing: the legs may be closed', () => {
  const remote = { isTimeoutDeferred: true, abort: () => undefined };
  const prepare = (device: object): unknown => Object.assign(device, { remote });
  const { a, b, mirror, advanceSeconds } = startFaultyFixture({ prepare });
  const { lifecycle, legs } = mirror;
  lifecycle.quiesce(() => undefined);
  advanceSeconds(1);
  legs[1]?.outOfSync.setRange(3, 5);
  lifecycle.stop(() => undefined);
  advanceSeconds(1);
  [a.recorded, b.recorded] = [[], []];
  lifecycle.resume();
  advanceSeconds(60);
  expect([a.recorded, b.recorded]).toEqual([[], []]);
});

it('both wait for the copies under way, and copy no more', () => {
  const { a, b, mirror, advanceSeconds } = startFaultyFixture();
  const completions: string[] = [];
  a.stall();
  mirror.legs[1]?.outOfSync.setAll();
  mirror.resync.kick();
  mirror.lifecycle.quiesce(() => completions.push('suspended'));
  mirror.lifecycle.stop(() => completions.push('stopped'));
  advanceSeconds(1);
  expect(completions).toEqual([]);
  b.recorded = [];
  a.release();
  advanceSeconds(60);
  expect(completions).toEqual(['suspended', 'stopped']);
  expect(b.recorded.filter(({ sectors }) => sectors > 0).length).toBeLessThan(9);
  expect(mirror.legs[1]?.outOfSync.count).toBeGreaterThan(0);
});
