// A leg that alone can read some region stays in the set, and nothing old is ever read of it (I10).
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import {
  addLeg,
  detachDevice,
  failLegByHand,
  readdLeg,
  removeLeg,
} from '../../../core/mirror/legs/membership.ts';
import { ERRNO } from '../../../core/base/errno.ts';
import { at } from '../../sim/util/at.ts';
import { runUntilIdle } from '../../support/fakes/manual-loop.ts';
import type { MemoryDevice } from '../../support/fakes/memory-device.ts';
import {
  makeBadWorld,
  refuseWrites,
  REGION,
  spoil,
  startBadWorld,
  trap,
  type BadWorld,
} from './faulty-fixture.ts';

describe('a leg that alone can read some region (I10)', () => {
  const BAD = 5 * REGION + 40;
  const OTHER = 2 * REGION;

  /** `a` cannot read a sector, and nothing is repaired yet. */
  function held(): BadWorld {
    const world = startBadWorld();
    world.set.resync.hold();
    spoil(world.a, BAD);
    expect([world.read(BAD), world.read(BAD)]).toEqual([7, 7]);
    expect(world.set.legs.map(({ outOfSync }) => outOfSync.count)).toEqual([1, 0]);
    return world;
  }

  it('stays when it fails a write, is read where it lacks nothing, and is a member again when it has all', () => {
    const { a, b, read, write, states, heal } = held();
    refuseWrites(b, 1, OTHER);
    expect(write(OTHER, 9)).toBe(0);
    expect(states()).toBe('in-sync resyncing');
    expect([read(BAD), read(BAD), read(OTHER), read(OTHER)]).toEqual([7, 7, 9, 9]);
    heal();
    expect(states()).toBe('in-sync in-sync');
    expect(Buffer.from(a.bytes).equals(b.bytes)).toBe(true);
  });

  it('is flushed for clients while it is being filled', () => {
    const { b, flush, write, states } = held();
    refuseWrites(b, 1, OTHER);
    expect(write(OTHER, 9)).toBe(0);
    b.seen = [];
    expect([states(), flush()]).toEqual(['in-sync resyncing', 0]);
    expect(b.seen.map(({ op }) => op)).toEqual([REQ_OP.FLUSH]);
  });

  it('is out when it goes on failing, and the others can read all', () => {
    const { b, read, write, states, heal } = held();
    refuseWrites(b, Infinity, OTHER);
    expect(write(OTHER, 9)).toBe(0);
    heal();
    expect(states()).toBe('in-sync failed');
    expect([read(BAD), read(OTHER)]).toEqual([7, 9]);
  });

  // As a remote leg, which has a time-out of its own, or has become shorter, or another export.
  it.each([
    ['stays when its device gives up a write', ERRNO.ETIMEDOUT, 'in-sync resyncing', 7],
    ['is out when it turns out to be shorter', ERRNO.ENXIO, 'in-sync failed', -ERRNO.EIO],
    ['is out when it turns out to be another one', ERRNO.ESTALE, 'in-sync failed', -ERRNO.EIO],
  ])('%s', (_, errno, expected, byte) => {
    const { b, set, read, write, states } = held();
    b.fault = ({ op }) => (op === REQ_OP.WRITE ? errno : ERRNO.OK);
    expect([write(OTHER, 9), states(), read(BAD), read(OTHER)]).toEqual([0, expected, byte, 9]);
    expect(at(set.legs, 1).outOfSync.count).toBe(errno === ERRNO.ETIMEDOUT ? 1 : set.regions);
  });

  it('stays for all its read errors, where the other one has shown that it cannot read there', () => {
    const { a, b, read, states } = held();
    spoil(b, BAD + 1);
    // Only `a` can read that one now, and is marked.
    expect([read(BAD + 1), read(BAD + 1)]).toEqual([7, 7]);
    const many = Array.from({ length: 25 }, (_, i) => i * REGION + 99);
    spoil(a, BAD, ...many);
    for (const sector of many) expect(read(sector)).toBe(7);
    expect(states()).toBe('in-sync in-sync');
  });
});

it('what it was written just before it failed a sync is not believed, nor what it was being copied', () => {
  const { a, b, set, submit, read, write, flush, heal } = makeBadWorld();
  const [bad, synced, late] = [5 * REGION, 3 * REGION, 8 * REGION];
  set.start();
  set.resync.hold();
  runUntilIdle(set.loop);
  spoil(a, bad);
  expect([read(bad), read(bad)]).toEqual([7, 7]);
  // Both are under way at `a`, when `b` fails to sync one and loses the other with its cache.
  refuseWrites(b, 1, synced);
  a.hold();
  const durable = submit(REQ_OP.WRITE, synced, new Uint8Array(512).fill(9), REQ_FLAG.FUA);
  const cached = submit(REQ_OP.WRITE, late, new Uint8Array(512).fill(9));
  a.release(1);
  runUntilIdle(set.loop);
  expect([durable.errno, cached.errno]).toEqual([0, -1]);
  b.bytes.fill(7, late * 512, (late + 1) * 512);
  a.release();
  runUntilIdle(set.loop);
  expect([cached.errno, flush()]).toEqual([0, 0]);
  heal();
  expect(set.legs.map(({ shownState: state }) => state)).toEqual(['in-sync', 'in-sync']);
  expect([read(late), read(late), read(synced), read(synced)]).toEqual([9, 9, 9, 9]);
  expect(write(late, 8)).toBe(0);
});

/** It can neither read nor write the sector. */
function kill(device: MemoryDevice, sector: number): void {
  device.fault = (bio) =>
    bio.op !== REQ_OP.FLUSH && bio.sector <= sector && sector < bio.sector + bio.sectors
      ? ERRNO.EIO
      : ERRNO.OK;
}

it('two ageing legs, each with a sector that the other can read, fill a third one; no FLUSH fails', () => {
  const { a, b, set, read, flush, pass, states, makeLeg } = startBadWorld();
  const [ofA, ofB] = [5 * REGION, 9 * REGION];
  kill(a, ofA);
  kill(b, ofB);
  // Who is found out first, with the other one whole as far as anybody knows, would be out.
  set.resync.hold();
  for (const sector of [ofA, ofA, ofB, ofB]) expect(read(sector)).toBe(7);
  set.resync.hurry();
  for (let i = 0; i < 5; i += 1) {
    expect(flush()).toBe(0);
    pass(30);
  }
  const device = makeLeg('new');
  device.bytes.fill(0);
  addLeg(
    set,
    { name: 'new', startSector: 0, device, writeMostly: false, replaces: null },
    () => undefined,
  );
  pass(90);
  expect(states()).toMatch(/in-sync$/);
  expect(Buffer.from(device.bytes).equals(Buffer.alloc(device.bytes.length, 7))).toBe(true);
  for (const sector of [ofA, ofA, ofB, ofB]) expect(read(sector)).toBe(7);
});

it('one that stays and can never flush is filled again every half minute, and no sooner', () => {
  const { a, b, set, read, write, flush, pass, states } = startBadWorld();
  const [bad, other] = [5 * REGION, 9 * REGION];
  kill(a, bad);
  set.resync.hold();
  expect([read(bad), read(bad), write(other, 9)]).toEqual([7, 7, 0]);
  b.fault = ({ op }) => (op === REQ_OP.FLUSH ? ERRNO.EIO : ERRNO.OK);
  expect([flush(), states()]).toEqual([0, 'in-sync resyncing']);
  b.seen = [];
  set.resync.hurry();
  pass(100);
  const copies = b.seen.filter(({ op, sector }) => op === REQ_OP.WRITE && sector === other);
  expect(copies).toHaveLength(4);
  expect([states(), read(bad), read(other)]).toEqual(['in-sync resyncing', 7, 9]);
  b.fault = () => ERRNO.OK;
  pass(60);
  // It holds all now, and the other one cannot be repaired.
  expect([states(), read(bad), read(other)]).toEqual(['failed in-sync', 7, 9]);
});

it('what the only leg could not read is repaired from one that comes back', () => {
  const { a, b, set, read, states } = startBadWorld();
  const bad = 5 * REGION;
  const leg = at(set.legs, 1);
  expect(failLegByHand(set, leg)).toBe(true);
  runUntilIdle(set.loop);
  spoil(a, bad);
  expect(read(bad)).toBe(-ERRNO.EIO);
  readdLeg(set, leg, b, true, () => undefined);
  runUntilIdle(set.loop);
  expect(states()).toBe('in-sync in-sync');
  expect(removeLeg(set, leg, () => undefined)).toBe(true);
  runUntilIdle(set.loop);
  expect(read(bad)).toBe(7);
});

/** Of three legs the last has regions that the others cannot read, and takes no more writes of a sector in doubt. */
it.each([
  ['after a write that failed on all legs', true],
  ['after an unclean stop', false],
])('one that stays and cannot be written keeps no region in doubt, %s', (_, isClean) => {
  const { a, b, set, start, read, write, states, makeLeg } = makeBadWorld({ isClean, legs: 3 });
  const doubtful = 9 * REGION;
  set.resync.hold();
  start();
  const c = at(set.legs, 2).device as ReturnType<typeof makeLeg>;
  for (const { outOfSync } of set.legs.slice(0, 2)) outOfSync.setRange(5, 5);
  refuseWrites(c, Infinity, doubtful);
  if (isClean) {
    refuseWrites(a, 1, doubtful);
    refuseWrites(b, 1, doubtful);
    expect(write(doubtful, 9)).toBe(ERRNO.EIO);
  } else c.bytes.fill(9, doubtful * 512, (doubtful + 1) * 512);
  expect([read(doubtful), read(doubtful), read(doubtful)]).toEqual([7, 7, 7]);
  expect([states(), read(5 * REGION)]).toEqual(['in-sync in-sync resyncing', 7]);
});

describe('a sector that no leg can read', () => {
  const bad = 5 * REGION + 40;

  function world(): BadWorld {
    const made = startBadWorld();
    spoil(made.a, bad);
    spoil(made.b, bad);
    expect([made.read(bad), made.read(bad), made.read(bad)]).toEqual(Array(3).fill(-ERRNO.EIO));
    made.pass(1);
    return made;
  }

  it('makes none the last copy: each may be failed by hand', () => {
    const { set, states } = world();
    expect(failLegByHand(set, at(set.legs, 1))).toBe(true);
    expect(states()).toBe('in-sync failed');
  });

  it('keeps none in the set that does not answer, also while the region is tried again', () => {
    const { b, submit, pass, states } = world();
    b.hold();
    const write = submit(REQ_OP.WRITE, 0, new Uint8Array(512));
    expect(write.errno).toBe(-1);
    pass(100);
    expect([write.errno, states()]).toEqual([0, 'in-sync failed']);
  });

  it('is copied as soon as it can be read after all, before that leg goes', () => {
    const { b, read, write, pass, states } = world();
    b.fault = () => ERRNO.OK;
    expect(read(bad)).toBe(7);
    pass(1);
    refuseWrites(b, 1, 9 * REGION);
    expect([write(9 * REGION, 9), states()]).toEqual([0, 'in-sync failed']);
    expect(read(bad)).toBe(7);
  });

  it('may be on a leg that comes back: that is the last copy then', () => {
    const { a, b, set, read } = startBadWorld({ legs: 3 });
    const c = at(set.legs, 2);
    const { device } = c;
    if (device === null) throw new Error('a leg without a device');
    expect(failLegByHand(set, c)).toBe(true);
    runUntilIdle(set.loop);
    spoil(a, bad);
    spoil(b, bad);
    expect([read(bad), read(bad), read(bad)]).toEqual(Array(3).fill(-ERRNO.EIO));
    set.resync.hold();
    readdLeg(set, c, device, true, () => undefined);
    runUntilIdle(set.loop);
    expect([c.state, read(bad)]).toEqual(['in-sync', 7]);
    expect(failLegByHand(set, c)).toBe(false);
  });

  it('is forgotten when it has been written: a leg may be the last one to read another of the region', () => {
    const { a, set, read, write, pass } = world();
    expect(write(bad, 8)).toBe(0);
    pass(31);
    set.resync.hold();
    spoil(a, bad + 100);
    expect([read(bad), read(bad + 100), read(bad + 100)]).toEqual([8, 7, 7]);
    const leg = at(set.legs, 1);
    expect(failLegByHand(set, leg)).toBe(false);
    set.resync.hurry();
    pass(1);
    expect(failLegByHand(set, leg)).toBe(true);
    expect(read(bad + 100)).toBe(7);
  });
});

it('of two flushes side by side one has lost what the other calls flushed: it is lost', () => {
  const { a, b, set, submit, write } = makeBadWorld();
  set.start();
  set.resync.hold();
  const leg = at(set.legs, 1);
  expect(failLegByHand(set, leg)).toBe(true);
  expect(write(0, 9)).toBe(0);
  detachDevice(leg);
  readdLeg(set, leg, b, true, () => undefined);
  runUntilIdle(set.loop);
  // The latest trap is the first that is asked.
  const [ofSet, ofClient, ofCopy] = [
    trap(a, REQ_OP.FLUSH),
    trap(a, REQ_OP.FLUSH),
    trap(b, REQ_OP.FLUSH),
  ];
  const flush = submit(REQ_OP.FLUSH, 0, new Uint8Array(0));
  set.flush(() => undefined);
  runUntilIdle(set.loop);
  // The one that lost it ends first, and waits for the other.
  ofCopy(ERRNO.EIO);
  ofClient(ERRNO.EIO);
  ofSet();
  expect([flush.errno, at(set.legs, 0).lost.count]).toEqual([ERRNO.EIO, 1]);
});
