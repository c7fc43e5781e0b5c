// A DISCARD is a hint, and reaches the legs only where all of them answer with zeros afterwards (I17).
import { REQ_OP } from '../../../core/block/op.ts';
import { failLeg, readdLeg } from '../../../core/mirror/legs/membership.ts';
import { at } from '../../sim/util/at.ts';
import { runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { REGION, startBadWorld, trap } from './faulty-fixture.ts';

it('is done by doing nothing where a leg that does not zero has come while it waited', () => {
  const { a, set, submit } = startBadWorld();
  const leg = at(set.legs, 1);
  expect(failLeg(set, leg, () => undefined)).toBe(true);
  runUntilIdle(set.loop);
  const release = trap(a, REQ_OP.WRITE);
  const write = submit(REQ_OP.WRITE, 0, new Uint8Array(512).fill(7));
  const discard = submit(REQ_OP.DISCARD, 0, new Uint8Array(4096));
  expect([write.errno, discard.errno]).toEqual([-1, -1]);
  const { loop } = set;
  const limits = { discardZeroes: false };
  const other = new MemoryDevice({ loop, sectors: 32 * REGION, name: 'other', limits });
  readdLeg(set, leg, other, false, () => undefined);
  runUntilIdle(loop);
  const seen = [a, other].map((device) => (device.seen = []));
  release();
  expect([write.errno, discard.errno]).toEqual([0, 0]);
  expect(seen.flat().filter(({ op }) => op === REQ_OP.DISCARD)).toEqual([]);
});
