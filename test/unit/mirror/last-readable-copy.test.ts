// A leg that alone can read some region stays in the set, and nothing old is ever read of it (I10).
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import {
  addLeg,
  detachDevice,
  ejectLegManually,
  reAddLeg,
  removeLeg,
} from '../../../core/mirror/legs/membership.ts';
import { ERRNO } from '../../../core/base/errno.ts';
import { at } from '../../sim/util/at.ts';
import { runUntilIdle } from '../../support/fakes/manual-loop.ts';
import type { MemoryDevice } from '../../support/fakes/memory-device.ts';
import {
  createFaultyFixture,
  failWrites,
  REGION_SECTORS,
  addBadSectors,
  startFaultyFixture,
  interceptNext,
  type FaultyFixture,
} from './faulty-fixture.ts';

describe('a leg that alone can read some region (I10)', () => {
  const BAD_SECTOR = 5 * REGION_SECTORS + 40;
  const OTHER_SECTOR = 2 * REGION_SECTORS;

  /** `a` cannot read a sector, and nothing is repaired yet. */
  function startWithBadSector(): FaultyFixture {
    const fixture = startFaultyFixture();
    fixture.mirror.resync.pauseManually();
    addBadSectors(fixture.a, BAD_SECTOR);
    expect([fixture.read(BAD_SECTOR), fixture.read(BAD_SECTOR)]).toEqual([7, 7]);
    expect(fixture.mirror.legs.map(({ outOfSync }) => outOfSync.count)).toEqual([1, 0]);
    return fixture;
  }

  it('stays when it fails a write, is read where it lacks nothing, and is a member again when it has all', () => {
    const { a, b, read, write, states, runResync } = startWithBadSector();
    failWrites(b, 1, OTHER_SECTOR);
    expect(write(OTHER_SECTOR, 9)).toBe(0);
    expect(states()).toBe('in-sync resyncing');
    expect([read(BAD_SECTOR), read(BAD_SECTOR), read(OTHER_SECTOR), read(OTHER_SECTOR)]).toEqual([
      7, 7, 9, 9,
    ]);
    runResync();
    expect(states()).toBe('in-sync in-sync');
    expect(Buffer.from(a.bytes).equals(b.bytes)).toBe(true);
  });

  it('is flushed for clients while it is being filled', () => {
    const { b, flush, write, states } = startWithBadSector();
    failWrites(b, 1, OTHER_SECTOR);
    expect(write(OTHER_SECTOR, 9)).toBe(0);
    b.recorded = [];
    expect([states(), flush()]).toEqual(['in-sync resyncing', 0]);
    expect(b.recorded.map(({ op }) => op)).toEqual([REQ_OP.FLUSH]);
  });

  it('is out when it goes on failing, and the others can read all', () => {
    const { b, read, write, states, runResync } = startWithBadSector();
    failWrites(b, Infinity, OTHER_SECTOR);
    expect(write(OTHER_SECTOR, 9)).toBe(0);
    runResync();
    expect(states()).toBe('in-sync failed');
    expect([read(BAD_SECTOR), read(OTHER_SECTOR)]).toEqual([7, 9]);
  });

  // As a remote leg, which has a time-out of its own, or has become shorter, or another export.
  it.each([
    ['stays when its device gives up a write', ERRNO.ETIMEDOUT, 'in-sync resyncing', 7],
    ['is out when it turns out to be shorter', ERRNO.ENXIO, 'in-sync failed', -ERRNO.EIO],
    ['is out when it turns out to be another one', ERRNO.ESTALE, 'in-sync failed', -ERRNO.EIO],
  ])('%s', (_, errno, expected, byte) => {
    const { b, mirror, read, write, states } = startWithBadSector();
    b.fault = ({ op }) => (op === REQ_OP.WRITE ? errno : ERRNO.OK);
    expect([write(OTHER_SECTOR, 9), states(), read(BAD_SECTOR), read(OTHER_SECTOR)]).toEqual([
      0,
      expected,
      byte,
      9,
    ]);
    expect(at(mirror.legs, 1).outOfSync.count).toBe(errno === ERRNO.ETIMEDOUT ? 1 : mirror.regions);
  });

  it('stays for all its read errors, where the other one has shown that it cannot read there', () => {
    const { a, b, read, states } = startWithBadSector();
    addBadSectors(b, BAD_SECTOR + 1);
    // Only `a` can read that one now, and is marked.
    expect([read(BAD_SECTOR + 1), read(BAD_SECTOR + 1)]).toEqual([7, 7]);
    const badSectors = Array.from({ length: 25 }, (_, i) => i * REGION_SECTORS + 99);
    addBadSectors(a, BAD_SECTOR, ...badSectors);
    for (const sector of badSectors) expect(read(sector)).toBe(7);
    expect(states()).toBe('in-sync in-sync');
  });
});

it('what it was written just before it failed a sync is not believed, nor what it was being copied', () => {
  const { a, b, mirror, submit, read, write, flush, runResync } = createFaultyFixture();
  const [bad, synced, late] = [5 * REGION_SECTORS, 3 * REGION_SECTORS, 8 * REGION_SECTORS];
  mirror.start();
  mirror.resync.pauseManually();
  runUntilIdle(mirror.loop);
  addBadSectors(a, bad);
  expect([read(bad), read(bad)]).toEqual([7, 7]);
  // Both are under way at `a`, when `b` fails to sync one and loses the other with its cache.
  failWrites(b, 1, synced);
  a.stall();
  const fuaWrite = submit(REQ_OP.WRITE, synced, new Uint8Array(512).fill(9), REQ_FLAG.FUA);
  const cachedWrite = submit(REQ_OP.WRITE, late, new Uint8Array(512).fill(9));
  a.release(1);
  runUntilIdle(mirror.loop);
  expect([fuaWrite.errno, cachedWrite.errno]).toEqual([0, -1]);
  b.bytes.fill(7, late * 512, (late + 1) * 512);
  a.release();
  runUntilIdle(mirror.loop);
  expect([cachedWrite.errno, flush()]).toEqual([0, 0]);
  runResync();
  expect(mirror.legs.map(({ reportedState: state }) => state)).toEqual(['in-sync', 'in-sync']);
  expect([read(late), read(late), read(synced), read(synced)]).toEqual([9, 9, 9, 9]);
  expect(write(late, 8)).toBe(0);
});

/** It can neither read nor write the sector. */
function failSectorPermanently(device: MemoryDevice, sector: number): void {
  device.fault = (bio) =>
    bio.op !== REQ_OP.FLUSH && bio.sector <= sector && sector < bio.sector + bio.sectors
      ? ERRNO.EIO
      : ERRNO.OK;
}

it('two ageing legs, each with a sector that the other can read, fill a third one; no FLUSH fails', () => {
  const { a, b, mirror, read, flush, advanceSeconds, states, createLeg } = startFaultyFixture();
  const [badOnA, badOnB] = [5 * REGION_SECTORS, 9 * REGION_SECTORS];
  failSectorPermanently(a, badOnA);
  failSectorPermanently(b, badOnB);
  // Who is found out first, with the other one whole as far as anybody knows, would be out.
  mirror.resync.pauseManually();
  for (const sector of [badOnA, badOnA, badOnB, badOnB]) expect(read(sector)).toBe(7);
  mirror.resync.resumeManually();
  for (let i = 0; i < 5; i += 1) {
    expect(flush()).toBe(0);
    advanceSeconds(30);
  }
  const device = createLeg('new');
  device.bytes.fill(0);
  addLeg(
    mirror,
    { name: 'new', startSector: 0, device, writeMostly: false, replaces: null },
    () => undefined,
  );
  advanceSeconds(90);
  expect(states()).toMatch(/in-sync$/);
  expect(Buffer.from(device.bytes).equals(Buffer.alloc(device.bytes.length, 7))).toBe(true);
  for (const sector of [badOnA, badOnA, badOnB, badOnB]) expect(read(sector)).toBe(7);
});

it('one that stays and can never flush is filled again every half minute, and no sooner', () => {
  const { a, b, mirror, read, write, flush, advanceSeconds, states } = startFaultyFixture();
  const [bad, other] = [5 * REGION_SECTORS, 9 * REGION_SECTORS];
  failSectorPermanently(a, bad);
  mirror.resync.pauseManually();
  expect([read(bad), read(bad), write(other, 9)]).toEqual([7, 7, 0]);
  b.fault = ({ op }) => (op === REQ_OP.FLUSH ? ERRNO.EIO : ERRNO.OK);
  expect([flush(), states()]).toEqual([0, 'in-sync resyncing']);
  b.recorded = [];
  mirror.resync.resumeManually();
  advanceSeconds(100);
  const copies = b.recorded.filter(({ op, sector }) => op === REQ_OP.WRITE && sector === other);
  expect(copies).toHaveLength(4);
  expect([states(), read(bad), read(other)]).toEqual(['in-sync resyncing', 7, 9]);
  b.fault = () => ERRNO.OK;
  advanceSeconds(60);
  // It holds all now, and the other one cannot be repaired.
  expect([states(), read(bad), read(other)]).toEqual(['failed in-sync', 7, 9]);
});

it('what the only leg could not read is repaired from one that comes back', () => {
  const { a, b, mirror, read, states } = startFaultyFixture();
  const bad = 5 * REGION_SECTORS;
  const leg = at(mirror.legs, 1);
  expect(ejectLegManually(mirror, leg)).toBe(true);
  runUntilIdle(mirror.loop);
  addBadSectors(a, bad);
  expect(read(bad)).toBe(-ERRNO.EIO);
  reAddLeg(mirror, leg, b, true, () => undefined);
  runUntilIdle(mirror.loop);
  expect(states()).toBe('in-sync in-sync');
  expect(removeLeg(mirror, leg, () => undefined)).toBe(true);
  runUntilIdle(mirror.loop);
  expect(read(bad)).toBe(7);
});

/** Of three legs the last has regions that the others cannot read, and takes no more writes of a sector in doubt. */
it.each([
  ['after a write that failed on all legs', true],
  ['after an unclean stop', false],
])('one that stays and cannot be written keeps no region in doubt, %s', (_, isClean) => {
  const { a, b, mirror, start, read, write, states, createLeg } = createFaultyFixture({
    isClean,
    legs: 3,
  });
  const inconsistentSector = 9 * REGION_SECTORS;
  mirror.resync.pauseManually();
  start();
  const c = at(mirror.legs, 2).device as ReturnType<typeof createLeg>;
  for (const { outOfSync } of mirror.legs.slice(0, 2)) outOfSync.setRange(5, 5);
  failWrites(c, Infinity, inconsistentSector);
  if (isClean) {
    failWrites(a, 1, inconsistentSector);
    failWrites(b, 1, inconsistentSector);
    expect(write(inconsistentSector, 9)).toBe(ERRNO.EIO);
  } else c.bytes.fill(9, inconsistentSector * 512, (inconsistentSector + 1) * 512);
  expect([read(inconsistentSector), read(inconsistentSector), read(inconsistentSector)]).toEqual([
    7, 7, 7,
  ]);
  expect([states(), read(5 * REGION_SECTORS)]).toEqual(['in-sync in-sync resyncing', 7]);
});

describe('a sector that no leg can read', () => {
  const bad = 5 * REGION_SECTORS + 40;

  function createFixture(): FaultyFixture {
    const fixture = startFaultyFixture();
    addBadSectors(fixture.a, bad);
    addBadSectors(fixture.b, bad);
    expect([fixture.read(bad), fixture.read(bad), fixture.read(bad)]).toEqual(
      Array(3).fill(-ERRNO.EIO),
    );
    fixture.advanceSeconds(1);
    return fixture;
  }

  it('makes none the last copy: each may be failed by hand', () => {
    const { mirror, states } = createFixture();
    expect(ejectLegManually(mirror, at(mirror.legs, 1))).toBe(true);
    expect(states()).toBe('in-sync failed');
  });

  it('keeps none in the set that does not answer, also while the region is tried again', () => {
    const { b, submit, advanceSeconds, states } = createFixture();
    b.stall();
    const write = submit(REQ_OP.WRITE, 0, new Uint8Array(512));
    expect(write.errno).toBe(-1);
    advanceSeconds(100);
    expect([write.errno, states()]).toEqual([0, 'in-sync failed']);
  });

  it('is copied as soon as it can be read after all, before that leg goes', () => {
    const { b, read, write, advanceSeconds, states } = createFixture();
    b.fault = () => ERRNO.OK;
    expect(read(bad)).toBe(7);
    advanceSeconds(1);
    failWrites(b, 1, 9 * REGION_SECTORS);
    expect([write(9 * REGION_SECTORS, 9), states()]).toEqual([0, 'in-sync failed']);
    expect(read(bad)).toBe(7);
  });

  it('may be on a leg that comes back: that is the last copy then', () => {
    const { a, b, mirror, read } = startFaultyFixture({ legs: 3 });
    const c = at(mirror.legs, 2);
    const { device } = c;
    if (device === null) throw new Error('a leg without a device');
    expect(ejectLegManually(mirror, c)).toBe(true);
    runUntilIdle(mirror.loop);
    addBadSectors(a, bad);
    addBadSectors(b, bad);
    expect([read(bad), read(bad), read(bad)]).toEqual(Array(3).fill(-ERRNO.EIO));
    mirror.resync.pauseManually();
    reAddLeg(mirror, c, device, true, () => undefined);
    runUntilIdle(mirror.loop);
    expect([c.state, read(bad)]).toEqual(['in-sync', 7]);
    expect(ejectLegManually(mirror, c)).toBe(false);
  });

  it('is forgotten when it has been written: a leg may be the last one to read another of the region', () => {
    const { a, mirror, read, write, advanceSeconds } = createFixture();
    expect(write(bad, 8)).toBe(0);
    advanceSeconds(31);
    mirror.resync.pauseManually();
    addBadSectors(a, bad + 100);
    expect([read(bad), read(bad + 100), read(bad + 100)]).toEqual([8, 7, 7]);
    const leg = at(mirror.legs, 1);
    expect(ejectLegManually(mirror, leg)).toBe(false);
    mirror.resync.resumeManually();
    advanceSeconds(1);
    expect(ejectLegManually(mirror, leg)).toBe(true);
    expect(read(bad + 100)).toBe(7);
  });
});

it('of two flushes side by side one has lost what the other calls flushed: it is lost', () => {
  const { a, b, mirror, submit, write } = createFaultyFixture();
  mirror.start();
  mirror.resync.pauseManually();
  const leg = at(mirror.legs, 1);
  expect(ejectLegManually(mirror, leg)).toBe(true);
  expect(write(0, 9)).toBe(0);
  detachDevice(leg);
  reAddLeg(mirror, leg, b, true, () => undefined);
  runUntilIdle(mirror.loop);
  // The latest trap is the first that is asked.
  const [endMirrorFlush, endClientFlush, endResyncFlush] = [
    interceptNext(a, REQ_OP.FLUSH),
    interceptNext(a, REQ_OP.FLUSH),
    interceptNext(b, REQ_OP.FLUSH),
  ];
  const flush = submit(REQ_OP.FLUSH, 0, new Uint8Array(0));
  mirror.flush(() => undefined);
  runUntilIdle(mirror.loop);
  // The one that lost it ends first, and waits for the other.
  endResyncFlush(ERRNO.EIO);
  endClientFlush(ERRNO.EIO);
  endMirrorFlush();
  expect([flush.errno, at(mirror.legs, 0).lostWrites.count]).toEqual([ERRNO.EIO, 1]);
});
