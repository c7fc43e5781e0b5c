// Tests a mirror whose in-sync legs all become unreachable (DISCONNECTED). Such legs still hold their
// data, so the mirror keeps them and continues with whichever leg returns first.
//
// The fixture (faulty-fixture.ts) is a mirror of 32 regions on the in-memory legs `a` and `b`, in
// which every byte starts as 7. `read` returns the first byte of a sector or a negated errno, and
// `write` and `flush` return the errno.
//
// A mirror "is broken" while it cannot serve I/O. An event is a notification for the operator. In a
// `leg-failed` event, `isKept` means that the leg was not ejected. The fourth argument of
// `reAddLeg` is true for a resync of only the out-of-sync regions, and false for a full resync.
import { ERRNO } from '../../../core/base/errno.ts';
import { failLeg, reAddLeg } from '../../../core/mirror/legs/membership.ts';
import type { Leg } from '../../../core/mirror/legs/leg.ts';
import type { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { at } from '../../sim/util/at.ts';
import { runUntilIdle } from '../../support/fakes/manual-loop.ts';
import type { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { REGION_SECTORS, startFaultyFixture } from './faulty-fixture.ts';

/** Makes every bio on `device` fail with DISCONNECTED. Returns a live count of those bios. */
function disconnect(device: MemoryDevice): { attempts: number } {
  const count = { attempts: 0 };
  device.fault = () => {
    count.attempts += 1;
    return ERRNO.DISCONNECTED;
  };
  return count;
}

function reconnect(device: MemoryDevice): void {
  device.fault = () => ERRNO.OK;
}

describe('a mirror whose legs are all unreachable', () => {
  it.each([0, 1])(
    'keeps both legs until leg %i returns, then reads from that leg and ejects the other',
    (returningLeg) => {
      const { a, b, read, write, states } = startFaultyFixture();
      expect(write(0, 8)).toBe(0);
      disconnect(a);
      disconnect(b);
      for (let i = 0; i < 5; i += 1) expect(read(i * REGION_SECTORS)).toBe(-ERRNO.DISCONNECTED);
      expect(states()).toBe('in-sync in-sync');
      reconnect(at([a, b], returningLeg));
      expect([read(0), read(0)]).toEqual([8, 8]);
      expect([read(REGION_SECTORS), read(REGION_SECTORS)]).toEqual([7, 7]);
      expect(states()).toBe(returningLeg === 0 ? 'in-sync failed' : 'failed in-sync');
    },
  );

  it('is no longer broken once a FLUSH reaches one leg', () => {
    const { a, b, mirror, write, flush } = startFaultyFixture();
    disconnect(a);
    disconnect(b);
    expect(write(0, 8)).toBe(ERRNO.DISCONNECTED);
    expect(mirror.isBroken).toBe(true);
    reconnect(a);
    // The result is ignored, because this FLUSH may report the data loss from the failed write.
    flush();
    expect(mirror.isBroken).toBe(false);
  });

  it('recovers from possibly lost writes as soon as the legs respond, so that FLUSH succeeds again', () => {
    const { a, b, read, write, flush, advanceSeconds } = startFaultyFixture();
    expect(write(0, 8)).toBe(0);
    disconnect(a);
    disconnect(b);
    expect(flush()).toBe(ERRNO.DISCONNECTED);
    expect(write(REGION_SECTORS, 9)).toBe(ERRNO.DISCONNECTED);
    expect(read(0)).toBe(-ERRNO.EIO);
    advanceSeconds(1);
    reconnect(a);
    reconnect(b);
    expect(read(0)).toBe(8);
    expect(flush()).toBe(0);
  });

  it('finishes a scrub without retrying each block or ejecting a leg', () => {
    const { a, b, mirror, advanceSeconds, states } = startFaultyFixture();
    const [counter] = [disconnect(a), disconnect(b)];
    mirror.scrub.start('checksums', true);
    advanceSeconds(10);
    expect(mirror.scrub.status()).toMatchObject({ state: 'done' });
    expect(counter.attempts).toBeLessThan(100);
    expect(states()).toBe('in-sync in-sync');
  });
});

/**
 * Fails leg 1 (device `b`) as an operator would, runs the loop until it is idle, and returns the
 * leg.
 */
function failSecondLeg(mirror: MirrorDevice): Leg {
  const leg = at(mirror.legs, 1);
  expect(failLeg(mirror, leg, () => undefined)).toBe(true);
  runUntilIdle(mirror.loop);
  return leg;
}

it('ends a resync at once if its only source is unreachable, and retries later', () => {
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

it('resyncs a re-added leg as soon as the unreachable source responds again', () => {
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

it('emits no further events for client retries while all legs are unreachable', () => {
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
