// A suspension and the end of a set that meet.
import { startBadWorld } from './faulty-fixture.ts';

it('a resume that comes after the end begins nothing: the legs may be closed', () => {
  const distant = { isWaitedFor: true, giveUp: () => undefined };
  const prepare = (device: object): unknown => Object.assign(device, { distant });
  const { a, b, set, pass } = startBadWorld({ prepare });
  const { lifecycle, legs } = set;
  lifecycle.quiesce(() => undefined);
  pass(1);
  legs[1]?.outOfSync.setRange(3, 5);
  lifecycle.stop(() => undefined);
  pass(1);
  [a.seen, b.seen] = [[], []];
  lifecycle.resume();
  pass(60);
  expect([a.seen, b.seen]).toEqual([[], []]);
});

it('both wait for the copies under way, and copy no more', () => {
  const { a, b, set, pass } = startBadWorld();
  const told: string[] = [];
  a.hold();
  set.legs[1]?.outOfSync.setAll();
  set.resync.kick();
  set.lifecycle.quiesce(() => told.push('suspended'));
  set.lifecycle.stop(() => told.push('stopped'));
  pass(1);
  expect(told).toEqual([]);
  b.seen = [];
  a.release();
  pass(60);
  expect(told).toEqual(['suspended', 'stopped']);
  expect(b.seen.filter(({ sectors }) => sectors > 0).length).toBeLessThan(9);
  expect(set.legs[1]?.outOfSync.count).toBeGreaterThan(0);
});
