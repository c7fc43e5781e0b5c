// Legs that leave before a scrub, or in the midst of one.
import { addLeg, removeLeg } from '../../../core/mirror/legs/membership.ts';
import { at } from '../../sim/util/at.ts';
import { REGION, startBadWorld } from './faulty-fixture.ts';

it('an event names the legs that differ, also when one before them has left', () => {
  const { b, set, events, pass } = startBadWorld({ legs: 3 });
  expect(removeLeg(set, at(set.legs, 0), () => undefined)).toBe(true);
  pass(1);
  b.bytes.fill(9, 0, 512);
  expect(set.scrub.begin('none', true)).toBeNull();
  pass(1);
  expect(events).toContainEqual(
    expect.objectContaining({
      kind: 'scrub-mismatch',
      sector: 0,
      sectors: 1,
      groups: [['leg1'], ['leg2']],
      correctLeg: null,
      repaired: false,
    }),
  );
});

it('a leg leaves during a scrub, which compares the others to the end', () => {
  const { a, b, set, pass } = startBadWorld({ legs: 3 });
  // Of the last region, long after the leg has left.
  b.bytes.fill(9, -512);
  a.hold();
  expect(set.scrub.begin('none', true)).toBeNull();
  pass(1);
  expect(set.scrub.isRunning).toBe(true);
  expect(removeLeg(set, at(set.legs, 0), () => undefined)).toBe(true);
  pass(1);
  a.release();
  pass(1);
  expect(set.legs).toHaveLength(2);
  expect(set.scrub.status()).toMatchObject({
    state: 'done',
    doneBytes: set.sectors * 512,
    outOfSyncSectors: 0,
    mismatches: [{ sector: set.sectors - 1, groups: [[1], [2]] }],
  });
});

it('a leg with the number of the one to repair from is not believed in its place', () => {
  const { set, pass, makeLeg } = startBadWorld({ legs: 3 });
  set.throttle.setLimits({ min: REGION * 512, max: REGION * 512 });
  expect(set.scrub.begin({ fromLeg: 0 }, true)).toBeNull();
  pass(1);
  set.scrub.stop();
  expect(set.scrub.status()?.doneBytes).toBeGreaterThan(0);
  set.throttle.setLimits({ min: 1, max: Infinity });
  expect(removeLeg(set, at(set.legs, 0), () => undefined)).toBe(true);
  pass(1);
  const options = { name: 'new', startSector: 0, writeMostly: false, replaces: null };
  const leg = addLeg(set, { ...options, device: makeLeg('new') }, () => undefined);
  pass(5);
  expect([leg.slot, leg.state]).toEqual([0, 'in-sync']);
  // Another repair, so it begins anew.
  expect(set.scrub.begin({ fromLeg: 0 }, false)).toBeNull();
  expect(set.scrub.status()?.doneBytes).toBe(0);
});
