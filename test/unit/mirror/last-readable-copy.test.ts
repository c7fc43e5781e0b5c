// Tests invariant I10: a leg that holds the last readable copy of a region stays in the mirror
// despite errors, unless it was truncated or replaced. Its outdated regions are never read.
//
// The fixture (faulty-fixture.ts) is a mirror on the in-memory legs `a` and `b`, in which every
// byte starts as 7. `read` returns the first byte of a sector or a negated errno. Reads alternate
// between the legs, so the tests read twice to reach both. A read error marks the region as out of
// sync on that leg until the resync repairs it, so the tests often pause the resync.
//
// `write` and `flush` return the errno, and -1 means that a request is still pending.
// `addBadSectors` makes sectors unreadable until they are overwritten, `failWrites` fails the given
// number of writes to one sector, and `interceptNext` holds back a bio and returns a function that
// completes it.
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import {
  addLeg,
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
import { pickFailureErrno } from '../../support/disk-errnos.ts';
import { editable } from '../../support/editable.ts';

describe('a leg that holds the last readable copy of a region (I10)', () => {
  const BAD_SECTOR = 5 * REGION_SECTORS + 40;
  const OTHER_SECTOR = 2 * REGION_SECTORS;

  /**
   * Returns a mirror in which `a` cannot read BAD_SECTOR, so that `b` holds the last copy. The
   * resync is paused.
   */
  function startWithBadSector(): FaultyFixture {
    const fixture = startFaultyFixture();
    fixture.mirror.resync.pauseManually();
    addBadSectors(fixture.a, BAD_SECTOR);
    expect([fixture.read(BAD_SECTOR), fixture.read(BAD_SECTOR)]).toEqual([7, 7]);
    expect(fixture.mirror.legs.map(({ outOfSync }) => outOfSync.count)).toEqual([1, 0]);
    return fixture;
  }

  it('is resynced instead of ejected after a write error, and still serves its current regions', () => {
    const { a, b, read, write, states, runResync } = startWithBadSector();
    failWrites(b, 1, OTHER_SECTOR);
    expect(write(OTHER_SECTOR, 9)).toBe(0);
    expect(states()).toBe('in-sync resyncing');
    expect([read(BAD_SECTOR), read(BAD_SECTOR)]).toEqual([7, 7]);
    expect([read(OTHER_SECTOR), read(OTHER_SECTOR)]).toEqual([9, 9]);
    runResync();
    expect(states()).toBe('in-sync in-sync');
    expect(Buffer.from(a.bytes).equals(b.bytes)).toBe(true);
  });

  it('receives client flushes while it is resyncing', () => {
    const { b, flush, write, states } = startWithBadSector();
    failWrites(b, 1, OTHER_SECTOR);
    expect(write(OTHER_SECTOR, 9)).toBe(0);
    b.recorded = [];
    expect(states()).toBe('in-sync resyncing');
    expect(flush()).toBe(0);
    expect(b.recorded.map(({ op }) => op)).toEqual([REQ_OP.FLUSH]);
  });

  it('is ejected for repeated write errors once the other leg has been repaired', () => {
    const { b, read, write, states, runResync } = startWithBadSector();
    failWrites(b, Infinity, OTHER_SECTOR);
    expect(write(OTHER_SECTOR, 9)).toBe(0);
    runResync();
    expect(states()).toBe('in-sync failed');
    expect(read(BAD_SECTOR)).toBe(7);
    expect(read(OTHER_SECTOR)).toBe(9);
  });

  // A remote leg returns these errors when its own timeout expires, when the export has shrunk, and
  // when a different export has taken its place.
  it.each([
    ['stays in the mirror if a write times out', ERRNO.TIMED_OUT, 'in-sync resyncing', 7],
    ['is ejected if it has been truncated', ERRNO.SECTORS_MISSING, 'in-sync failed', null],
    [
      'is ejected if it has been replaced by another device',
      ERRNO.REPLACED,
      'in-sync failed',
      null,
    ],
  ])('%s', (_, errno, expected, byte) => {
    const { b, mirror, read, write, states } = startWithBadSector();
    b.fault = ({ op }) => (op === REQ_OP.WRITE ? errno : ERRNO.OK);
    expect(write(OTHER_SECTOR, 9)).toBe(0);
    expect(states()).toEqual(expected);
    expect(read(BAD_SECTOR)).toEqual(byte ?? -ERRNO[pickFailureErrno()]);
    expect(read(OTHER_SECTOR)).toBe(9);
    expect(at(mirror.legs, 1).outOfSync.count).toBe(errno === ERRNO.TIMED_OUT ? 1 : mirror.regions);
  });

  it('stays despite many read errors, because the other leg has an unreadable region too', () => {
    const { a, b, read, states } = startWithBadSector();
    addBadSectors(b, BAD_SECTOR + 1);
    // Only `a` can read this sector, although the region is marked as out of sync on `a`.
    expect([read(BAD_SECTOR + 1), read(BAD_SECTOR + 1)]).toEqual([7, 7]);
    const badSectors = Array.from({ length: 25 }, (_, i) => i * REGION_SECTORS + 99);
    addBadSectors(a, BAD_SECTOR, ...badSectors);
    for (const sector of badSectors) expect(read(sector)).toBe(7);
    expect(states()).toBe('in-sync in-sync');
  });
});

it('resyncs writes that were in flight when the last-copy leg failed a FUA write', () => {
  const { a, b, mirror, submit, read, write, flush, runResync } = createFaultyFixture();
  const [bad, synced, late] = [5 * REGION_SECTORS, 3 * REGION_SECTORS, 8 * REGION_SECTORS];
  mirror.start();
  mirror.resync.pauseManually();
  runUntilIdle(mirror.loop);
  addBadSectors(a, bad);
  expect([read(bad), read(bad)]).toEqual([7, 7]);
  // Both writes are in flight on `a` when `b` fails the FUA write. The test then simulates that `b`
  // has also lost the second write from its cache.
  failWrites(b, 1, synced);
  a.stall();
  const fuaWrite = submit(REQ_OP.WRITE, synced, new Uint8Array(512).fill(9), REQ_FLAG.FUA);
  const cachedWrite = submit(REQ_OP.WRITE, late, new Uint8Array(512).fill(9));
  a.release(1);
  runUntilIdle(mirror.loop);
  expect(fuaWrite.errno).toBe(0);
  expect(cachedWrite.errno).toBe(-1);
  b.bytes.fill(7, late * 512, (late + 1) * 512);
  a.release();
  runUntilIdle(mirror.loop);
  expect(cachedWrite.errno).toBe(0);
  expect(flush()).toBe(0);
  runResync();
  expect(mirror.legs.map(({ reportedState: state }) => state)).toEqual(['in-sync', 'in-sync']);
  expect([read(late), read(late)]).toEqual([9, 9]);
  expect([read(synced), read(synced)]).toEqual([9, 9]);
  expect(write(late, 8)).toBe(0);
});

/**
 * Makes every bio that covers `sector` fail with EIO, even after a write. Flushes succeed. Replaces
 * any earlier fault of the device.
 */
function failSectorPermanently(device: MemoryDevice, sector: number): void {
  device.fault = (bio) =>
    bio.op !== REQ_OP.FLUSH && bio.sector <= sector && sector < bio.sector + bio.sectors
      ? ERRNO.EIO
      : ERRNO.OK;
}

it('rebuilds a new leg from two legs with different bad sectors, without failing a FLUSH', () => {
  const { a, b, mirror, read, flush, advanceSeconds, states, createLeg } = startFaultyFixture();
  const [badOnA, badOnB] = [5 * REGION_SECTORS, 9 * REGION_SECTORS];
  failSectorPermanently(a, badOnA);
  failSectorPermanently(b, badOnB);
  // Pause the repair until both bad sectors are known. Otherwise the first leg to fail its repair
  // would be ejected, because the other leg would still seem complete.
  mirror.resync.pauseManually();
  for (const sector of [badOnA, badOnA, badOnB, badOnB]) expect(read(sector)).toBe(7);
  mirror.resync.resumeManually();
  for (let i = 0; i < 5; i += 1) {
    expect(flush()).toBe(0);
    advanceSeconds(30);
  }
  const device = createLeg('new');
  device.bytes.fill(0);
  addLeg(mirror, { name: 'new', device, writeMostly: false, replaces: null }, () => undefined);
  advanceSeconds(90);
  expect(states()).toMatch(/in-sync$/);
  expect(Buffer.from(device.bytes).equals(Buffer.alloc(device.bytes.length, 7))).toBe(true);
  for (const sector of [badOnA, badOnA, badOnB, badOnB]) expect(read(sector)).toBe(7);
});

it('retries the resync of a last-copy leg that cannot flush only every 30 seconds', () => {
  const { a, b, mirror, read, write, flush, advanceSeconds, states } = startFaultyFixture();
  const [bad, other] = [5 * REGION_SECTORS, 9 * REGION_SECTORS];
  failSectorPermanently(a, bad);
  mirror.resync.pauseManually();
  expect([read(bad), read(bad)]).toEqual([7, 7]);
  expect(write(other, 9)).toBe(0);
  b.fault = ({ op }) => (op === REQ_OP.FLUSH ? ERRNO.EIO : ERRNO.OK);
  expect(flush()).toBe(0);
  expect(states()).toBe('in-sync resyncing');
  b.recorded = [];
  mirror.resync.resumeManually();
  advanceSeconds(100);
  const copies = b.recorded.filter(({ op, sector }) => op === REQ_OP.WRITE && sector === other);
  expect(copies).toHaveLength(4);
  expect(states()).toBe('in-sync resyncing');
  expect(read(bad)).toBe(7);
  expect(read(other)).toBe(9);
  b.fault = () => ERRNO.OK;
  advanceSeconds(60);
  // Leg `b` now has all the data, so `a`, which cannot be repaired, has been ejected.
  expect(states()).toBe('failed in-sync');
  expect(read(bad)).toBe(7);
  expect(read(other)).toBe(9);
});

it('repairs a bad sector of the only in-sync leg from a re-added leg', () => {
  const { a, b, mirror, read, states } = startFaultyFixture();
  const bad = 5 * REGION_SECTORS;
  const leg = at(mirror.legs, 1);
  expect(ejectLegManually(mirror, leg)).toBe(true);
  runUntilIdle(mirror.loop);
  addBadSectors(a, bad);
  expect(read(bad)).toBe(-ERRNO[pickFailureErrno()]);
  reAddLeg(mirror, leg, b, true, () => undefined);
  runUntilIdle(mirror.loop);
  expect(states()).toBe('in-sync in-sync');
  expect(removeLeg(mirror, leg, () => undefined)).toBe(true);
  runUntilIdle(mirror.loop);
  expect(read(bad)).toBe(7);
});

/**
 * The third leg holds the last copy of region 5, so it cannot be ejected. That leg also rejects all
 * writes to a sector in which the legs may differ. Reads of the sector must still succeed and
 * agree.
 */
it.each([
  ['after a write that failed on all legs', true],
  ['after an unclean stop', false],
])(
  'resolves an inconsistent region although the last-copy leg cannot be written, %s',
  (_, isClean) => {
    const { a, b, mirror, start, read, write, states, createLeg } = createFaultyFixture({
      isClean,
      legs: 3,
    });
    const inconsistentSector = 9 * REGION_SECTORS;
    mirror.resync.pauseManually();
    start();
    const c = at(mirror.legs, 2).device as ReturnType<typeof createLeg>;
    for (const { outOfSync } of mirror.legs.slice(0, 2)) editable(outOfSync).setRange(5, 5);
    failWrites(c, Infinity, inconsistentSector);
    if (isClean) {
      failWrites(a, 1, inconsistentSector);
      failWrites(b, 1, inconsistentSector);
      expect(write(inconsistentSector, 9)).toBe(ERRNO[pickFailureErrno()]);
    } else c.bytes.fill(9, inconsistentSector * 512, (inconsistentSector + 1) * 512);
    expect([read(inconsistentSector), read(inconsistentSector), read(inconsistentSector)]).toEqual([
      7, 7, 7,
    ]);
    expect(states()).toBe('in-sync in-sync resyncing');
    expect(read(5 * REGION_SECTORS)).toBe(7);
  },
);

describe('a sector that no leg can read', () => {
  const bad = 5 * REGION_SECTORS + 40;

  /** Returns a mirror that has discovered that neither leg can read the sector `bad`. */
  function createFixture(): FaultyFixture {
    const fixture = startFaultyFixture();
    addBadSectors(fixture.a, bad);
    addBadSectors(fixture.b, bad);
    expect([fixture.read(bad), fixture.read(bad), fixture.read(bad)]).toEqual(
      Array(3).fill(-ERRNO[pickFailureErrno()]),
    );
    fixture.advanceSeconds(1);
    return fixture;
  }

  it('does not prevent an operator from failing a leg', () => {
    const { mirror, states } = createFixture();
    expect(ejectLegManually(mirror, at(mirror.legs, 1))).toBe(true);
    expect(states()).toBe('in-sync failed');
  });

  it('does not prevent ejecting a hung leg, even while the region is being retried', () => {
    const { b, submit, advanceSeconds, states } = createFixture();
    b.stall();
    const write = submit(REQ_OP.WRITE, 0, new Uint8Array(512));
    expect(write.errno).toBe(-1);
    advanceSeconds(100);
    expect(write.errno).toBe(0);
    expect(states()).toBe('in-sync failed');
  });

  it('is copied as soon as one leg can read it again, so that it survives the failure of that leg', () => {
    const { b, read, write, advanceSeconds, states } = createFixture();
    b.fault = () => ERRNO.OK;
    expect(read(bad)).toBe(7);
    advanceSeconds(1);
    failWrites(b, 1, 9 * REGION_SECTORS);
    expect(write(9 * REGION_SECTORS, 9)).toBe(0);
    expect(states()).toBe('in-sync failed');
    expect(read(bad)).toBe(7);
  });

  it('makes a re-added leg that can read it the holder of the last copy', () => {
    const { a, b, mirror, read } = startFaultyFixture({ legs: 3 });
    const c = at(mirror.legs, 2);
    const { device } = c;
    if (device === null) throw new Error('the third leg has no device');
    expect(ejectLegManually(mirror, c)).toBe(true);
    runUntilIdle(mirror.loop);
    addBadSectors(a, bad);
    addBadSectors(b, bad);
    expect([read(bad), read(bad), read(bad)]).toEqual(Array(3).fill(-ERRNO[pickFailureErrno()]));
    mirror.resync.pauseManually();
    reAddLeg(mirror, c, device, true, () => undefined);
    runUntilIdle(mirror.loop);
    expect(c.state).toBe('in-sync');
    expect(read(bad)).toBe(7);
    expect(ejectLegManually(mirror, c)).toBe(false);
  });

  it('is forgotten once overwritten, so that its region has last-copy protection again', () => {
    const { a, mirror, read, write, advanceSeconds } = createFixture();
    expect(write(bad, 8)).toBe(0);
    advanceSeconds(31);
    mirror.resync.pauseManually();
    addBadSectors(a, bad + 100);
    expect(read(bad)).toBe(8);
    expect([read(bad + 100), read(bad + 100)]).toEqual([7, 7]);
    const leg = at(mirror.legs, 1);
    expect(ejectLegManually(mirror, leg)).toBe(false);
    mirror.resync.resumeManually();
    advanceSeconds(1);
    expect(ejectLegManually(mirror, leg)).toBe(true);
    expect(read(bad + 100)).toBe(7);
  });
});

it('treats a write as lost if one of two concurrent flushes fails, although the other succeeds', () => {
  const { a, b, mirror, submit, write } = createFaultyFixture();
  mirror.start();
  mirror.resync.pauseManually();
  const leg = at(mirror.legs, 1);
  expect(ejectLegManually(mirror, leg)).toBe(true);
  expect(write(0, 9)).toBe(0);
  leg.detachDevice();
  reAddLeg(mirror, leg, b, true, () => undefined);
  runUntilIdle(mirror.loop);
  // Of several `interceptNext` calls on a device, the last one catches the first bio. The client's
  // FLUSH reaches `a` first, so `endClientFlush` comes from the second call.
  const [endMirrorFlush, endClientFlush, endResyncFlush] = [
    interceptNext(a, REQ_OP.FLUSH),
    interceptNext(a, REQ_OP.FLUSH),
    interceptNext(b, REQ_OP.FLUSH),
  ];
  const flush = submit(REQ_OP.FLUSH, 0, new Uint8Array(0));
  mirror.flush(() => undefined);
  runUntilIdle(mirror.loop);
  // The client's FLUSH fails first, and its result waits for the mirror's own flush.
  endResyncFlush(ERRNO.EIO);
  endClientFlush(ERRNO.EIO);
  endMirrorFlush();
  expect(flush.errno).toBe(ERRNO.EIO);
  expect(at(mirror.legs, 0).lostWrites.count).toBe(1);
});
