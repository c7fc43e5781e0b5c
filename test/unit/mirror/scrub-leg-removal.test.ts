// Tests scrubs of a mirror from which a leg is removed before or during the scrub. A slot is the
// permanent number of a leg. After a removal, the slot no longer equals the leg's position in the
// list, and a new leg can reuse the free slot.
//
// The fixture has three in-memory legs, of which `a` is leg0 and `b` is leg1. The arguments of
// `scrub.start` are the repair mode and whether to start from the beginning instead of resuming. A
// mismatch lists the legs in `groups` of identical data.
import { addLeg, removeLeg } from '../../../core/mirror/legs/membership.ts';
import { at } from '../../sim/util/at.ts';
import { REGION_SECTORS, startFaultyFixture } from './faulty-fixture.ts';

it('names the right legs in a mismatch event after an earlier leg was removed', () => {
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

it('finishes comparing the remaining legs if a leg is removed during the scrub', () => {
  const { a, b, mirror, advanceSeconds } = startFaultyFixture({ legs: 3 });
  // Corrupt the last sector, which the scrub reaches long after the removal.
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

it('does not resume a repair from a new leg that reuses the slot of the original source', () => {
  const { mirror, advanceSeconds, createLeg } = startFaultyFixture({ legs: 3 });
  mirror.throttle.limits = { min: REGION_SECTORS * 512, max: REGION_SECTORS * 512 };
  expect(mirror.scrub.start({ fromLeg: 0 }, true)).toBeNull();
  advanceSeconds(1);
  mirror.scrub.stop();
  expect(mirror.scrub.status()?.doneBytes).toBeGreaterThan(0);
  mirror.throttle.limits = { min: 1, max: Infinity };
  expect(removeLeg(mirror, at(mirror.legs, 0), () => undefined)).toBe(true);
  advanceSeconds(1);
  const options = { name: 'new', writeMostly: false, replaces: null };
  const leg = addLeg(mirror, { ...options, device: createLeg('new') }, () => undefined);
  advanceSeconds(5);
  expect(leg.slot).toBe(0);
  expect(leg.state).toBe('in-sync');
  // Slot 0 is now a different leg, so this is a different repair and starts from the beginning.
  expect(mirror.scrub.start({ fromLeg: 0 }, false)).toBeNull();
  expect(mirror.scrub.status()?.doneBytes).toBe(0);
});
