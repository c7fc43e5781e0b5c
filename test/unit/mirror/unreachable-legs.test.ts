// Legs whose servers are out of reach: they hold what they held, and one of them comes back first.
import { ERRNO } from '../../../core/base/errno.ts';
import { failLeg, reAddLeg } from '../../../core/mirror/legs/membership.ts';
import type { Leg } from '../../../core/mirror/legs/leg.ts';
import type { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { at } from '../../sim/util/at.ts';
import { runUntilIdle } from '../../support/fakes/manual-loop.ts';
import type { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { REGION_SECTORS, startFaultyFixture } from './faulty-fixture.ts';

/** Its server is gone; how often it was asked since. */
function disconnect(device: MemoryDevice): { attempts: number } {
  const count = { attempts: 0 };
  device.fault = () => {
    count.attempts += 1;
    return ERRNO.ENOTCONN;
  };
  return count;
}

function reconnect(device: MemoryDevice): void {
  device.fault = () => ERRNO.OK;
}

describe('a leg out of reach', () => {
  it.each([0, 1])(
    'stays while the others are, too, and serves when leg %i is back alone',
    (returningLeg) => {
      const { a, b, read, write, states } = startFaultyFixture();
      expect(write(0, 8)).toBe(0);
      disconnect(a);
      disconnect(b);
      for (let i = 0; i < 5; i += 1) expect(read(i * REGION_SECTORS)).toBe(-ERRNO.ENOTCONN);
      expect(states()).toBe('in-sync in-sync');
      reconnect(at([a, b], returningLeg));
      expect([read(0), read(0), read(REGION_SECTORS), read(REGION_SECTORS)]).toEqual([8, 8, 7, 7]);
      expect(states()).toBe(returningLeg === 0 ? 'in-sync failed' : 'failed in-sync');
    },
  );

  it('has not failed for good when all were: a FLUSH that one does ends it', () => {
    const { a, b, mirror, write, flush } = startFaultyFixture();
    disconnect(a);
    disconnect(b);
    expect(write(0, 8)).toBe(ERRNO.ENOTCONN);
    expect(mirror.isBroken).toBe(true);
    reconnect(a);
    // It says what the write may have cost.
    flush();
    expect(mirror.isBroken).toBe(false);
  });

  it('lets FLUSH fail no longer than it is: with its first answer the lost writes are made good', () => {
    const { a, b, read, write, flush, advanceSeconds } = startFaultyFixture();
    expect(write(0, 8)).toBe(0);
    disconnect(a);
    disconnect(b);
    expect([flush(), write(REGION_SECTORS, 9), read(0)]).toEqual([
      ERRNO.ENOTCONN,
      ERRNO.ENOTCONN,
      -ERRNO.EIO,
    ]);
    advanceSeconds(1);
    reconnect(a);
    reconnect(b);
    expect(read(0)).toBe(8);
    expect(flush()).toBe(0);
  });

  it('is not scrubbed to pieces when no other one answers', () => {
    const { a, b, mirror, advanceSeconds, states } = startFaultyFixture();
    const [counter] = [disconnect(a), disconnect(b)];
    mirror.scrub.start('none', true);
    advanceSeconds(10);
    expect(mirror.scrub.status()).toMatchObject({ state: 'done' });
    expect(counter.attempts).toBeLessThan(100);
    expect(states()).toBe('in-sync in-sync');
  });
});

function failSecondLeg(mirror: MirrorDevice): Leg {
  const leg = at(mirror.legs, 1);
  expect(failLeg(mirror, leg, () => undefined)).toBe(true);
  runUntilIdle(mirror.loop);
  return leg;
}

it('a resync whose only source is out of reach ends at once, until the next try', () => {
  const { a, b, mirror, advanceSeconds, events } = startFaultyFixture();
  const leg = failSecondLeg(mirror);
  const server = disconnect(a);
  events.length = 0;
  reAddLeg(mirror, leg, b, false, () => undefined);
  advanceSeconds(5);
  expect(server.attempts).toBeLessThan(10);
  expect(events.slice(1)).toMatchObject([
    { kind: 'resync-started' },
    { kind: 'leg-failed', leg: 'leg0', cause: { code: 'unreachable' }, isKept: true },
    { kind: 'resync-finished', skippedRegions: 32, unreachableLegs: ['leg0'] },
  ]);
  reconnect(a);
  b.bytes.fill(0);
  advanceSeconds(30);
  expect(mirror.legs.map(({ reportedState: state }) => state)).toEqual(['in-sync', 'in-sync']);
  expect(b.bytes.every((byte) => byte === 7)).toBe(true);
  expect(events.filter(({ kind }) => kind === 'leg-in-sync')).toMatchObject([
    { leg: 'leg1' },
    { leg: 'leg0' },
  ]);
});

it('a leg that is added again while the only source is away is filled with its first answer', () => {
  const { a, b, mirror, read, write } = startFaultyFixture();
  const leg = failSecondLeg(mirror);
  expect(write(0, 8)).toBe(0);
  disconnect(a);
  reAddLeg(mirror, leg, b, true, () => undefined);
  runUntilIdle(mirror.loop);
  reconnect(a);
  expect(read(0)).toBe(8);
  expect(mirror.legs.map(({ reportedState: state }) => state)).toEqual(['in-sync', 'in-sync']);
});

it('a client that goes on trying causes no events while nobody answers', () => {
  const { a, b, write, read, advanceSeconds, events } = startFaultyFixture();
  advanceSeconds(1);
  disconnect(a);
  disconnect(b);
  events.length = 0;
  for (let i = 0; i < 20; i += 1)
    expect([write(i * REGION_SECTORS, 8), read(i * REGION_SECTORS)]).not.toContain(0);
  advanceSeconds(120);
  const resyncEvents = () =>
    events.filter(({ kind }) => kind === 'resync-started' || kind === 'resync-finished');
  expect(resyncEvents()).toMatchObject([
    { kind: 'resync-started' },
    { kind: 'resync-finished', skippedRegions: 1, unreachableLegs: ['leg0', 'leg1'] },
  ]);
  expect(events).toHaveLength(4);
  reconnect(a);
  reconnect(b);
  advanceSeconds(60);
  expect(resyncEvents().slice(2)).toMatchObject([
    { kind: 'resync-started' },
    { kind: 'resync-finished', skippedRegions: 0 },
  ]);
});
