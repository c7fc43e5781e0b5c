// A DISCARD is a hint, and reaches the legs only where all of them answer with zeros afterwards (I17).
import { REQ_OP } from '../../../core/block/op.ts';
import { failLeg, reAddLeg } from '../../../core/mirror/legs/membership.ts';
import { at } from '../../sim/util/at.ts';
import { runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { REGION_SECTORS, startFaultyFixture, interceptNext } from './faulty-fixture.ts';

it('is done by doing nothing where a leg that does not zero has come while it waited', () => {
  const { a, mirror, submit } = startFaultyFixture();
  const leg = at(mirror.legs, 1);
  expect(failLeg(mirror, leg, () => undefined)).toBe(true);
  runUntilIdle(mirror.loop);
  const release = interceptNext(a, REQ_OP.WRITE);
  const write = submit(REQ_OP.WRITE, 0, new Uint8Array(512).fill(7));
  const discard = submit(REQ_OP.DISCARD, 0, new Uint8Array(4096));
  expect([write.errno, discard.errno]).toEqual([-1, -1]);
  const { loop } = mirror;
  const limits = { discardZeroes: false };
  const other = new MemoryDevice({ loop, sectors: 32 * REGION_SECTORS, name: 'other', limits });
  reAddLeg(mirror, leg, other, false, () => undefined);
  runUntilIdle(loop);
  const seen = [a, other].map((device) => (device.recorded = []));
  release();
  expect([write.errno, discard.errno]).toEqual([0, 0]);
  expect(seen.flat().filter(({ op }) => op === REQ_OP.DISCARD)).toEqual([]);
});
