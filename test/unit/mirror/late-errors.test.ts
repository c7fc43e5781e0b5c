// Tests cases of invariant I20 that test/sim/scenarios/hard-disks.ts does not reach.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { ejectLegManually, reAddLeg } from '../../../core/mirror/legs/membership.ts';
import { at } from '../../sim/util/at.ts';
import {
  addBadSectors,
  interceptNext,
  REGION_SECTORS,
  startFaultyFixture,
} from './faulty-fixture.ts';

it('resyncs the region whose read error has exceeded the limit', () => {
  const { a, mirror, read, states } = startFaultyFixture();
  mirror.reconfigure({ ...mirror.settings, maxReadErrors: 0 });
  addBadSectors(a, REGION_SECTORS);
  read(REGION_SECTORS);
  expect(states()).toBe('failed in-sync');
  expect(at(mirror.legs, 0).outOfSync.test(1)).toBe(true);
});

it('marks the unanswered read of a remote leg as out of sync only at the re-add', () => {
  const { a, mirror, submit } = startFaultyFixture();
  const leg = at(mirror.legs, 0);
  const complete = interceptNext(a, REQ_OP.READ);
  submit(REQ_OP.READ, REGION_SECTORS);
  Object.assign(a, { remote: {} });
  ejectLegManually(mirror, leg);
  complete(ERRNO.TIMED_OUT);
  expect(leg.outOfSync.count).toBe(0);
  reAddLeg(mirror, leg, a, true, () => undefined);
  expect(leg.outOfSync.test(1)).toBe(true);
});

it('reports a bad sector that the resync after a crash has rewritten', () => {
  const { events, advanceSeconds } = startFaultyFixture({
    isClean: false,
    prepare: (device) => addBadSectors(device, ...(device.name === 'leg1' ? [5] : [])),
  });
  advanceSeconds(1);
  expect(events).toContainEqual(expect.objectContaining({ kind: 'leg-repaired', leg: 'leg1' }));
});

it('repairs two legs that report different sectors of one scrub request late', () => {
  const { a, b, mirror, advanceSeconds } = startFaultyFixture();
  addBadSectors(a, 5);
  addBadSectors(b, 50);
  a.stall();
  mirror.scrub.start('checksums', true);
  advanceSeconds(7);
  a.release();
  advanceSeconds(5);
  expect(mirror.scrub.status()).toMatchObject({
    state: 'done',
    mismatchedSectors: 0,
    rewrittenSectors: 2,
  });
});

it('only reports an unreadable sector in a dry run', () => {
  const { a, mirror, advanceSeconds } = startFaultyFixture();
  addBadSectors(a, 5);
  mirror.scrub.start('none', true);
  advanceSeconds(1);
  expect(mirror.scrub.status()).toMatchObject({ state: 'done', unreadableSectors: 1 });
  expect(mirror.scrub.status()).not.toHaveProperty('rewrittenSectors');
});

it.each(['before', 'after'])(
  'reports no bad sector if a read fails on a disconnected disk %s the leg has failed',
  (when) => {
    const { a, mirror, submit, events, states, advanceSeconds } = startFaultyFixture();
    const leg = at(mirror.legs, 0);
    const complete = interceptNext(a, REQ_OP.READ);
    submit(REQ_OP.READ, REGION_SECTORS);
    if (when === 'before') complete(ERRNO.ENODEV);
    ejectLegManually(mirror, leg);
    if (when === 'after') complete(ERRNO.ENODEV);
    advanceSeconds(1);
    reAddLeg(mirror, leg, a, true, () => undefined);
    advanceSeconds(5);
    expect(states()).toBe('in-sync in-sync');
    expect(events.map(({ kind }) => kind)).not.toContain('leg-repaired');
  },
);

it('reports no bad sector if a remote leg that is still in sync has not answered a read', () => {
  const { a, mirror, submit, events, advanceSeconds } = startFaultyFixture();
  const leg = at(mirror.legs, 0);
  const complete = interceptNext(a, REQ_OP.READ);
  submit(REQ_OP.READ, REGION_SECTORS);
  Object.assign(a, { remote: {} });
  complete(ERRNO.TIMED_OUT);
  Object.assign(a, { remote: undefined });
  advanceSeconds(5);
  expect(leg.health.errors.read).toBe(1);
  expect(leg.outOfSync.count).toBe(0);
  expect(events.map(({ kind }) => kind)).not.toContain('leg-repaired');
});
