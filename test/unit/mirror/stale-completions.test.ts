// Checks that a mirror does not trust a successful completion from a leg that failed a flush while
// the request was in flight. A failed flush means that the leg may have lost all unflushed writes
// (invariant D8), so the completion may carry old data.
//
// The fixture (faulty-fixture.ts) is a mirror on the in-memory legs `a` and `b`, in which every
// byte starts as 7. `read` returns the first byte of a sector or a negated errno, and reads
// alternate between the legs. `interceptNext` holds back a bio and returns a function that
// completes it.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { at } from '../../sim/util/at.ts';
import { runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { pickFailureErrno } from '../../support/disk-errnos.ts';
import {
  REGION_SECTORS,
  addBadSectors,
  startFaultyFixture,
  interceptNext,
} from './faulty-fixture.ts';

const [ONLY_ON_B, BAD_ON_A] = [5 * REGION_SECTORS + 40, 2 * REGION_SECTORS + 40];
/** Two sectors in the same region as BAD_ON_A. */
const [WRITTEN, BUSY] = [2 * REGION_SECTORS + 8, 2 * REGION_SECTORS + 100];
const EMPTY = new Uint8Array(0);

/**
 * Returns a mirror with a paused resync, in which leg `a` cannot read ONLY_ON_B and BAD_ON_A. The
 * mirror has so far found only the first of these errors. Leg `b` therefore holds the last copy of
 * a region, and is not ejected when it fails a flush. Sector WRITTEN holds an unflushed write of
 * the byte 9.
 */
function createFixture() {
  const fixture = startFaultyFixture();
  const { a, b, mirror, read, write, flush } = fixture;
  mirror.resync.pauseManually();
  addBadSectors(a, ONLY_ON_B, BAD_ON_A);
  expect([read(ONLY_ON_B), read(ONLY_ON_B)]).toEqual([7, 7]);
  expect(flush()).toBe(0);
  expect(write(WRITTEN, 9)).toBe(0);
  /** Reverts the unflushed write on `b`, as a restart of its server would. */
  const loseCache = (): void => void b.bytes.fill(7, WRITTEN * 512, (WRITTEN + 1) * 512);
  return { ...fixture, loseCache };
}

it('does not overwrite a good leg with old data from a resync source that has lost its cache', () => {
  const { a, b, mirror, submit, read, write, loseCache, runResync, states } = createFixture();
  const [endFlush, failFlush] = [interceptNext(a, REQ_OP.FLUSH), interceptNext(b, REQ_OP.FLUSH)];
  const eights = new Uint8Array(512).fill(8);
  // Keep a write in flight in each region that has a bad sector on `a`, so that the repairs of
  // these regions have to wait.
  const endOther = interceptNext(a, REQ_OP.WRITE);
  const other = submit(REQ_OP.WRITE, ONLY_ON_B + 1, eights);
  const endWrite = interceptNext(a, REQ_OP.WRITE);
  const busy = submit(REQ_OP.WRITE, BUSY, eights);
  expect([read(BAD_ON_A), read(BAD_ON_A)]).toEqual([7, 7]);
  mirror.resync.resumeManually();
  const flush = submit(REQ_OP.FLUSH, 0, EMPTY);
  loseCache();
  failFlush(ERRNO.EIO);
  // The region of WRITTEN can now be repaired. The data read from `b` must not be used until the
  // flush error has been handled.
  endWrite();
  endFlush();
  expect(states()).toBe('in-sync resyncing');
  endOther();
  runResync();
  expect(other.errno).toBe(0);
  expect(busy.errno).toBe(0);
  expect(flush.errno).toBe(0);
  expect([read(WRITTEN), read(WRITTEN)]).toEqual([9, 9]);
  // Leg `b` may also have lost the sectors that only it could read. As on a single disk, they fail
  // until they are rewritten.
  for (const sector of [BAD_ON_A, ONLY_ON_B]) {
    expect(read(sector)).toBe(-ERRNO[pickFailureErrno()]);
    expect(write(sector, 6)).toBe(0);
  }
  runResync();
  expect(states()).toBe('in-sync in-sync');
  expect([read(WRITTEN), read(WRITTEN)]).toEqual([9, 9]);
});

it('does not return data from a leg that lost its cache while the read was in flight', () => {
  const { b, submit, read, loseCache, states } = createFixture();
  const endRead = interceptNext(b, REQ_OP.READ);
  const buffers = [new Uint8Array(512), new Uint8Array(512)];
  const reads = buffers.map((buffer) => submit(REQ_OP.READ, WRITTEN, buffer));
  loseCache();
  const failFlush = interceptNext(b, REQ_OP.FLUSH);
  expect(submit(REQ_OP.FLUSH, 0, EMPTY).errno).toBe(-1);
  failFlush(ERRNO.EIO);
  expect(states()).toBe('in-sync resyncing');
  endRead();
  expect(reads.map(({ errno }) => errno)).toEqual([0, 0]);
  expect(buffers.map(([byte]) => byte)).toEqual([9, 9]);
  expect([read(WRITTEN), read(WRITTEN)]).toEqual([9, 9]);
});

it('returns data that stays stable if both legs fail a flush while the read is in flight', () => {
  const { a, b, submit, read, write } = startFaultyFixture();
  expect(write(WRITTEN, 9)).toBe(0);
  const endRead = interceptNext(b, REQ_OP.READ);
  const buffers = [new Uint8Array(512), new Uint8Array(512)];
  const reads = buffers.map((buffer) => submit(REQ_OP.READ, WRITTEN, buffer));
  b.bytes.fill(7, WRITTEN * 512, (WRITTEN + 1) * 512);
  const [failA, failB] = [interceptNext(a, REQ_OP.FLUSH), interceptNext(b, REQ_OP.FLUSH)];
  const flush = submit(REQ_OP.FLUSH, 0, EMPTY);
  failA(ERRNO.EIO);
  failB(ERRNO.EIO);
  expect(flush.errno).toBe(ERRNO.EIO);
  endRead();
  expect(reads.map(({ errno }) => errno)).toEqual([0, 0]);
  const returned = at(
    buffers.map(([byte]) => byte ?? 0),
    1,
  );
  expect([read(WRITTEN), read(WRITTEN)]).toEqual([returned, returned]);
});

// The simulator (test/sim, remote profile, seed 580) checks the related rule that the mirror does
// not read from a leg whose failed FLUSH has not been handled yet.
it('treats a successful FUA write as failed on a leg that failed a FLUSH which is still pending', () => {
  const { a, b, mirror, submit, write, states } = startFaultyFixture();
  expect(write(0, 9)).toBe(0);
  a.fault = ({ op }) => (op === REQ_OP.FLUSH ? ERRNO.DISCONNECTED : ERRNO.OK);
  b.stall();
  const flush = submit(REQ_OP.FLUSH);
  a.fault = () => ERRNO.OK;
  const fuaWrite = submit(REQ_OP.WRITE, 0, new Uint8Array(512), REQ_FLAG.FUA);
  expect(flush.errno).toBe(-1);
  expect(fuaWrite.errno).toBe(-1);
  expect(b.stalledCount).toBe(2);
  b.release();
  runUntilIdle(mirror.loop);
  expect(fuaWrite.errno).toBe(0);
  expect(mirror.legs[0]?.health.errors.write).toBe(1);
  expect(states()).toBe('failed in-sync');
});
