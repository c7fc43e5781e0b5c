// Tests a mirror with more concurrent requests than its pools have request objects. This happens
// when the legs stall and clients keep submitting. The mirror has two in-memory legs and a single
// region.
//
// The errno 5 is EIO.
import { REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { createMirrorBlockDevice } from '../../support/fakes/mirror.ts';
import { sendBio } from '../../support/util/submit-bio.ts';

const SECTORS = 2 ** 17;
/**
 * More than 256 connections with 256 requests each, which may all go to one
 * region.
 */
const READS = 70_000;
/**
 * More than twice the size of the pool for write requests. The number is smaller than READS to keep
 * the test fast, because the mirror compares each write with all writes in flight.
 */
const WRITES = 10_000;

it.each<[string, ReqOp, number, number]>([
  ['writes', REQ_OP.WRITE_ZEROES, WRITES, 0],
  ['reads that fail on every leg', REQ_OP.READ, READS, 5],
])('queues and completes all %s', (_, op, count, errno) => {
  const loop = createManualLoop();
  const legs = ['a', 'b'].map((name) => new MemoryDevice({ loop, name, sectors: SECTORS }));
  const mirror = createMirrorBlockDevice(legs, SECTORS);
  runUntilIdle(loop);
  for (const leg of legs) {
    leg.stall();
    leg.fault = () => errno;
  }
  const bytes = new Uint8Array(512);
  const countsByErrno = new Map<number, number>();
  const onDone = (error: number): unknown =>
    countsByErrno.set(error, (countsByErrno.get(error) ?? 0) + 1);
  for (let sector = 0; sector < count; sector += 1) sendBio(mirror, op, { sector, bytes }, onDone);
  runUntilIdle(loop);
  expect(countsByErrno.size).toBe(0);
  for (const leg of legs) leg.release();
  runUntilIdle(loop);
  expect([...countsByErrno]).toEqual([[errno, count]]);
});
