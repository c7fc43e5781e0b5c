// What a leg has answered is used only where the leg is still as good as when it was asked.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { at } from '../../sim/util/at.ts';
import { runUntilIdle } from '../../support/fakes/manual-loop.ts';
import {
  REGION_SECTORS,
  addBadSectors,
  startFaultyFixture,
  interceptNext,
} from './faulty-fixture.ts';

const [ONLY_ON_B, BAD_ON_A] = [5 * REGION_SECTORS + 40, 2 * REGION_SECTORS + 40];
/** Of the same region as MARKED. */
const [WRITTEN, BUSY] = [2 * REGION_SECTORS + 8, 2 * REGION_SECTORS + 100];
const EMPTY = new Uint8Array(0);

/** Only leg b can read HELD, so it stays when it fails to flush. WRITTEN holds nines that nobody has flushed. */
function createFixture() {
  const fixture = startFaultyFixture();
  const { a, b, mirror, read, write, flush } = fixture;
  mirror.resync.pauseManually();
  addBadSectors(a, ONLY_ON_B, BAD_ON_A);
  expect([read(ONLY_ON_B), read(ONLY_ON_B), flush(), write(WRITTEN, 9)]).toEqual([7, 7, 0, 0]);
  /** Its server has lost its cache, and is back. */
  const loseCache = (): void => void b.bytes.fill(7, WRITTEN * 512, (WRITTEN + 1) * 512);
  return { ...fixture, loseCache };
}

it('a copy whose source has lost its cache meanwhile writes nothing old over a good leg', () => {
  const { a, b, mirror, submit, read, write, loseCache, runResync, states } = createFixture();
  const [endFlush, failFlush] = [interceptNext(a, REQ_OP.FLUSH), interceptNext(b, REQ_OP.FLUSH)];
  const eights = new Uint8Array(512).fill(8);
  // Repairs wait for writes under way.
  const endOther = interceptNext(a, REQ_OP.WRITE);
  const other = submit(REQ_OP.WRITE, ONLY_ON_B + 1, eights);
  const endWrite = interceptNext(a, REQ_OP.WRITE);
  const busy = submit(REQ_OP.WRITE, BUSY, eights);
  expect([read(BAD_ON_A), read(BAD_ON_A)]).toEqual([7, 7]);
  mirror.resync.resumeManually();
  const flush = submit(REQ_OP.FLUSH, 0, EMPTY);
  loseCache();
  failFlush(ERRNO.EIO);
  // Now the region of WRITTEN is repaired; what b says of it is held until b is settled.
  endWrite();
  endFlush();
  expect(states()).toBe('in-sync resyncing');
  endOther();
  runResync();
  expect([other.errno, busy.errno, flush.errno]).toEqual([0, 0, 0]);
  expect([read(WRITTEN), read(WRITTEN)]).toEqual([9, 9]);
  // What only b could read it may have lost, too: as on a disk that stands alone, it is to be written anew.
  for (const sector of [BAD_ON_A, ONLY_ON_B]) {
    expect([read(sector), write(sector, 6)]).toEqual([-ERRNO.EIO, 0]);
  }
  runResync();
  expect([states(), read(WRITTEN), read(WRITTEN)]).toEqual(['in-sync in-sync', 9, 9]);
});

it('a client is not told what a leg shows that has lost its cache since it was asked', () => {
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
  expect([reads.map(({ errno }) => errno), buffers.map(([byte]) => byte)]).toEqual([
    [0, 0],
    [9, 9],
  ]);
  expect([read(WRITTEN), read(WRITTEN)]).toEqual([9, 9]);
});

it('a client is not told what one of two legs shows that have both failed to flush since it was asked', () => {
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

// That such a leg is not read is played by the simulator: remote seed 580.
it('a write with FUA has failed on a leg that answers it well, but has failed a FLUSH that others are still at', () => {
  const { a, b, mirror, submit, write, states } = startFaultyFixture();
  expect(write(0, 9)).toBe(0);
  a.fault = ({ op }) => (op === REQ_OP.FLUSH ? ERRNO.ENOTCONN : ERRNO.OK);
  b.stall();
  const flush = submit(REQ_OP.FLUSH);
  a.fault = () => ERRNO.OK;
  const fuaWrite = submit(REQ_OP.WRITE, 0, new Uint8Array(512), REQ_FLAG.FUA);
  expect([flush.errno, fuaWrite.errno, b.stalledCount]).toEqual([-1, -1, 2]);
  b.release();
  runUntilIdle(mirror.loop);
  expect([fuaWrite.errno, mirror.legs[0]?.errors.write]).toEqual([0, 1]);
  expect(states()).toBe('failed in-sync');
});
