// Legs whose servers are out of reach: they hold what they held, and one of them comes back first.
import { ERRNO } from '../../../core/base/errno.ts';
import { failLeg, readdLeg } from '../../../core/mirror/legs/membership.ts';
import type { Leg } from '../../../core/mirror/legs/leg.ts';
import type { MirrorSet } from '../../../core/mirror/mirror.ts';
import { at } from '../../sim/util/at.ts';
import { runUntilIdle } from '../../support/fakes/manual-loop.ts';
import type { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { REGION, startBadWorld } from './faulty-fixture.ts';

/** Its server is gone; how often it was asked since. */
function lose(device: MemoryDevice): { asked: number } {
  const count = { asked: 0 };
  device.fault = () => {
    count.asked += 1;
    return ERRNO.ENOTCONN;
  };
  return count;
}

function find(device: MemoryDevice): void {
  device.fault = () => ERRNO.OK;
}

describe('a leg out of reach', () => {
  it.each([0, 1])(
    'stays while the others are, too, and serves when leg %i is back alone',
    (back) => {
      const { a, b, read, write, states } = startBadWorld();
      expect(write(0, 8)).toBe(0);
      lose(a);
      lose(b);
      for (let i = 0; i < 5; i += 1) expect(read(i * REGION)).toBe(-ERRNO.ENOTCONN);
      expect(states()).toBe('in-sync in-sync');
      find(at([a, b], back));
      expect([read(0), read(0), read(REGION), read(REGION)]).toEqual([8, 8, 7, 7]);
      expect(states()).toBe(back === 0 ? 'in-sync failed' : 'failed in-sync');
    },
  );

  it('has not failed for good when all were: a FLUSH that one does ends it', () => {
    const { a, b, set, write, flush } = startBadWorld();
    lose(a);
    lose(b);
    expect(write(0, 8)).toBe(ERRNO.ENOTCONN);
    expect(set.isBroken).toBe(true);
    find(a);
    // It says what the write may have cost.
    flush();
    expect(set.isBroken).toBe(false);
  });

  it('lets FLUSH fail no longer than it is: with its first answer the lost writes are made good', () => {
    const { a, b, read, write, flush, pass } = startBadWorld();
    expect(write(0, 8)).toBe(0);
    lose(a);
    lose(b);
    expect([flush(), write(REGION, 9), read(0)]).toEqual([
      ERRNO.ENOTCONN,
      ERRNO.ENOTCONN,
      -ERRNO.EIO,
    ]);
    pass(1);
    find(a);
    find(b);
    expect(read(0)).toBe(8);
    expect(flush()).toBe(0);
  });

  it('is not scrubbed to pieces when no other one answers', () => {
    const { a, b, set, pass, states } = startBadWorld();
    const [asked] = [lose(a), lose(b)];
    set.scrub.begin('none', true);
    pass(10);
    expect(set.scrub.status()).toMatchObject({ state: 'done' });
    expect(asked.asked).toBeLessThan(100);
    expect(states()).toBe('in-sync in-sync');
  });
});

function failSecond(set: MirrorSet): Leg {
  const leg = at(set.legs, 1);
  expect(failLeg(set, leg, () => undefined)).toBe(true);
  runUntilIdle(set.loop);
  return leg;
}

it('a resync whose only source is out of reach ends at once, until the next try', () => {
  const { a, b, set, pass, events } = startBadWorld();
  const leg = failSecond(set);
  const server = lose(a);
  events.length = 0;
  readdLeg(set, leg, b, false, () => undefined);
  pass(5);
  expect(server.asked).toBeLessThan(10);
  expect(events.slice(1)).toMatchObject([
    { kind: 'resync-started' },
    { kind: 'leg-failed', leg: 'leg0', cause: { code: 'unreachable' }, isKept: true },
    { kind: 'resync-finished', skippedRegions: 32, unreachableLegs: ['leg0'] },
  ]);
  find(a);
  b.bytes.fill(0);
  pass(30);
  expect(set.legs.map(({ shownState: state }) => state)).toEqual(['in-sync', 'in-sync']);
  expect(b.bytes.every((byte) => byte === 7)).toBe(true);
  expect(events.filter(({ kind }) => kind === 'leg-in-sync')).toMatchObject([
    { leg: 'leg1' },
    { leg: 'leg0' },
  ]);
});

it('a leg that is added again while the only source is away is filled with its first answer', () => {
  const { a, b, set, read, write } = startBadWorld();
  const leg = failSecond(set);
  expect(write(0, 8)).toBe(0);
  lose(a);
  readdLeg(set, leg, b, true, () => undefined);
  runUntilIdle(set.loop);
  find(a);
  expect(read(0)).toBe(8);
  expect(set.legs.map(({ shownState: state }) => state)).toEqual(['in-sync', 'in-sync']);
});

it('a client that goes on trying causes no events while nobody answers', () => {
  const { a, b, write, read, pass, events } = startBadWorld();
  pass(1);
  lose(a);
  lose(b);
  events.length = 0;
  for (let i = 0; i < 20; i += 1) expect([write(i * REGION, 8), read(i * REGION)]).not.toContain(0);
  pass(120);
  const resyncs = () =>
    events.filter(({ kind }) => kind === 'resync-started' || kind === 'resync-finished');
  expect(resyncs()).toMatchObject([
    { kind: 'resync-started' },
    { kind: 'resync-finished', skippedRegions: 1, unreachableLegs: ['leg0', 'leg1'] },
  ]);
  expect(events).toHaveLength(4);
  find(a);
  find(b);
  pass(60);
  expect(resyncs().slice(2)).toMatchObject([
    { kind: 'resync-started' },
    { kind: 'resync-finished', skippedRegions: 0 },
  ]);
});
