// More requests at once than a mirror has records for: when its legs do not answer, clients go on asking.
import { REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import { createManualLoop, runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { createMirrorBlockDevice } from '../../support/fakes/mirror.ts';
import { sendBio } from '../../support/util/submit-bio.ts';

const SECTORS = 2 ** 17;
/** 256 connections of 256 requests are the default, and one region may have them all. */
const READS = 70_000;
/** More than twice its records. Not as many as reads: each write looks at all that are under way. */
const WRITES = 10_000;

it.each<[string, ReqOp, number, number]>([
  ['writes', REQ_OP.WRITE_ZEROES, WRITES, 0],
  ['reads that no leg can answer', REQ_OP.READ, READS, 5],
])('%s wait for their turn, and all of them end', (_, op, count, errno) => {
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
