// What a leg has answered is used only where the leg is still as good as when it was asked.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { at } from '../../sim/util/at.ts';
import { runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { REGION, spoil, startBadWorld, trap } from './faulty-fixture.ts';

const [HELD, MARKED] = [5 * REGION + 40, 2 * REGION + 40];
/** Of the same region as MARKED. */
const [WRITTEN, BUSY] = [2 * REGION + 8, 2 * REGION + 100];
const NOTHING = new Uint8Array(0);

/** Only leg b can read HELD, so it stays when it fails to flush. WRITTEN holds nines that nobody has flushed. */
function makeWorld() {
  const world = startBadWorld();
  const { a, b, set, read, write, flush } = world;
  set.resync.hold();
  spoil(a, HELD, MARKED);
  expect([read(HELD), read(HELD), flush(), write(WRITTEN, 9)]).toEqual([7, 7, 0, 0]);
  /** Its server has lost its cache, and is back. */
  const loseCache = (): void => void b.bytes.fill(7, WRITTEN * 512, (WRITTEN + 1) * 512);
  return { ...world, loseCache };
}

it('a copy whose source has lost its cache meanwhile writes nothing old over a good leg', () => {
  const { a, b, set, submit, read, write, loseCache, heal, states } = makeWorld();
  const [endFlush, failFlush] = [trap(a, REQ_OP.FLUSH), trap(b, REQ_OP.FLUSH)];
  const eight = new Uint8Array(512).fill(8);
  // Repairs wait for writes under way.
  const endOther = trap(a, REQ_OP.WRITE);
  const other = submit(REQ_OP.WRITE, HELD + 1, eight);
  const endWrite = trap(a, REQ_OP.WRITE);
  const busy = submit(REQ_OP.WRITE, BUSY, eight);
  expect([read(MARKED), read(MARKED)]).toEqual([7, 7]);
  set.resync.hurry();
  const flush = submit(REQ_OP.FLUSH, 0, NOTHING);
  loseCache();
  failFlush(ERRNO.EIO);
  // Now the region of WRITTEN is repaired; what b says of it is held until b is settled.
  endWrite();
  endFlush();
  expect(states()).toBe('in-sync resyncing');
  endOther();
  heal();
  expect([other.errno, busy.errno, flush.errno]).toEqual([0, 0, 0]);
  expect([read(WRITTEN), read(WRITTEN)]).toEqual([9, 9]);
  // What only b could read it may have lost, too: as on a disk that stands alone, it is to be written anew.
  for (const sector of [MARKED, HELD]) {
    expect([read(sector), write(sector, 6)]).toEqual([-ERRNO.EIO, 0]);
  }
  heal();
  expect([states(), read(WRITTEN), read(WRITTEN)]).toEqual(['in-sync in-sync', 9, 9]);
});

it('a client is not told what a leg shows that has lost its cache since it was asked', () => {
  const { b, submit, read, loseCache, states } = makeWorld();
  const endRead = trap(b, REQ_OP.READ);
  const buffers = [new Uint8Array(512), new Uint8Array(512)];
  const reads = buffers.map((buffer) => submit(REQ_OP.READ, WRITTEN, buffer));
  loseCache();
  const failFlush = trap(b, REQ_OP.FLUSH);
  expect(submit(REQ_OP.FLUSH, 0, NOTHING).errno).toBe(-1);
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
  const { a, b, submit, read, write } = startBadWorld();
  expect(write(WRITTEN, 9)).toBe(0);
  const endRead = trap(b, REQ_OP.READ);
  const buffers = [new Uint8Array(512), new Uint8Array(512)];
  const reads = buffers.map((buffer) => submit(REQ_OP.READ, WRITTEN, buffer));
  b.bytes.fill(7, WRITTEN * 512, (WRITTEN + 1) * 512);
  const [failA, failB] = [trap(a, REQ_OP.FLUSH), trap(b, REQ_OP.FLUSH)];
  const flush = submit(REQ_OP.FLUSH, 0, NOTHING);
  failA(ERRNO.EIO);
  failB(ERRNO.EIO);
  expect(flush.errno).toBe(ERRNO.EIO);
  endRead();
  expect(reads.map(({ errno }) => errno)).toEqual([0, 0]);
  const told = at(
    buffers.map(([byte]) => byte ?? 0),
    1,
  );
  expect([read(WRITTEN), read(WRITTEN)]).toEqual([told, told]);
});

// That such a leg is not read is played by the simulator: remote seed 580.
it('a write with FUA has failed on a leg that answers it well, but has failed a FLUSH that others are still at', () => {
  const { a, b, set, submit, write, states } = startBadWorld();
  expect(write(0, 9)).toBe(0);
  a.fault = ({ op }) => (op === REQ_OP.FLUSH ? ERRNO.ENOTCONN : ERRNO.OK);
  b.hold();
  const flush = submit(REQ_OP.FLUSH);
  a.fault = () => ERRNO.OK;
  const durable = submit(REQ_OP.WRITE, 0, new Uint8Array(512), REQ_FLAG.FUA);
  expect([flush.errno, durable.errno, b.heldCount]).toEqual([-1, -1, 2]);
  b.release();
  runUntilIdle(set.loop);
  expect([durable.errno, set.legs[0]?.errors.write]).toEqual([0, 1]);
  expect(states()).toBe('failed in-sync');
});
