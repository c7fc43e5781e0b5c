// Legs that leave before a scrub, or in the midst of one.
import { addLeg, removeLeg } from '../../../core/mirror/legs/membership.ts';
import { at } from '../../sim/util/at.ts';
import { REGION_SECTORS, startFaultyFixture } from './faulty-fixture.ts';

it('an event names the legs that differ, also when one before them has left', () => {
  const { b, mirror, events, advanceSeconds } = startFaultyFixture({ legs: 3 });
  expect(removeLeg(mirror, at(mirror.legs, 0), () => undefined)).toBe(true);
  advanceSeconds(1);
  b.bytes.fill(9, 0, 512);
  expect(mirror.scrub.start('none', true)).toBeNull();
  advanceSeconds(1);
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
  const { a, b, mirror, advanceSeconds } = startFaultyFixture({ legs: 3 });
  // Of the last region, long after the leg has left.
  b.bytes.fill(9, -512);
  a.stall();
  expect(mirror.scrub.start('none', true)).toBeNull();
  advanceSeconds(1);
  expect(mirror.scrub.isRunning).toBe(true);
  expect(removeLeg(mirror, at(mirror.legs, 0), () => undefined)).toBe(true);
  advanceSeconds(1);
  a.release();
  advanceSeconds(1);
  expect(mirror.legs).toHaveLength(2);
  expect(mirror.scrub.status()).toMatchObject({
    state: 'done',
    doneBytes: mirror.sectors * 512,
    outOfSyncSectors: 0,
    mismatches: [{ sector: mirror.sectors - 1, groups: [[1], [2]] }],
  });
});

it('a leg with the number of the one to repair from is not believed in its place', () => {
  const { mirror, advanceSeconds, createLeg } = startFaultyFixture({ legs: 3 });
  mirror.throttle.setLimits({ min: REGION_SECTORS * 512, max: REGION_SECTORS * 512 });
  expect(mirror.scrub.start({ fromLeg: 0 }, true)).toBeNull();
  advanceSeconds(1);
  mirror.scrub.stop();
  expect(mirror.scrub.status()?.doneBytes).toBeGreaterThan(0);
  mirror.throttle.setLimits({ min: 1, max: Infinity });
  expect(removeLeg(mirror, at(mirror.legs, 0), () => undefined)).toBe(true);
  advanceSeconds(1);
  const options = { name: 'new', startSector: 0, writeMostly: false, replaces: null };
  const leg = addLeg(mirror, { ...options, device: createLeg('new') }, () => undefined);
  advanceSeconds(5);
  expect([leg.slot, leg.state]).toEqual([0, 'in-sync']);
  // Another repair, so it begins anew.
  expect(mirror.scrub.start({ fromLeg: 0 }, false)).toBeNull();
  expect(mirror.scrub.status()?.doneBytes).toBe(0);
});
