// Tests invariant I17, which requires the legs to stay identical after a DISCARD. A DISCARD is only
// a hint, so the mirror passes it on only if all legs read zeros afterward. Here the DISCARD waits
// behind an overlapping write, which `interceptNext` holds back until `release` is called.
// Meanwhile, a failed leg is re-added on a device that does not guarantee zeros. An errno of -1
// means that the request is still pending.
import { REQ_OP } from '../../../core/block/op.ts';
import { failLeg, reAddLeg } from '../../../core/mirror/legs/membership.ts';
import { getMirrorStatus } from '../../../core/mirror/status.ts';
import { at } from '../../sim/util/at.ts';
import { runUntilIdle } from '../../support/fakes/manual-loop.ts';
import { MemoryDevice } from '../../support/fakes/memory-device.ts';
import { REGION_SECTORS, startFaultyFixture, interceptNext } from './faulty-fixture.ts';

it('skips a waiting DISCARD if a leg that does not zero discarded blocks is added meanwhile', () => {
  const { a, mirror, submit } = startFaultyFixture();
  const leg = at(mirror.legs, 1);
  expect(failLeg(mirror, leg, () => undefined)).toBe(true);
  runUntilIdle(mirror.loop);
  const release = interceptNext(a, REQ_OP.WRITE);
  const write = submit(REQ_OP.WRITE, 0, new Uint8Array(512).fill(7));
  const discard = submit(REQ_OP.DISCARD, 0, new Uint8Array(4096));
  expect(write.errno).toBe(-1);
  expect(discard.errno).toBe(-1);
  const { loop } = mirror;
  const limits = { discardZeroes: false };
  const other = new MemoryDevice({ loop, sectors: 32 * REGION_SECTORS, name: 'other', limits });
  reAddLeg(mirror, leg, other, false, () => undefined);
  runUntilIdle(loop);
  const seen = [a, other].map((device) => (device.recorded = []));
  release();
  expect(write.errno).toBe(0);
  expect(discard.errno).toBe(0);
  expect(seen.flat().filter(({ op }) => op === REQ_OP.DISCARD)).toEqual([]);
});

it('stops passing on DISCARD when a leg withdraws the operation, and reports that for each leg', () => {
  const { a, b, mirror, submit } = startFaultyFixture();
  const listReasons = (): unknown => getMirrorStatus(mirror).legs.map((leg) => leg.noDiscards);
  submit(REQ_OP.WRITE, 0, new Uint8Array(4096).fill(7));
  expect(listReasons()).toEqual([undefined, undefined]);
  Object.assign(b, { limits: { ...b.limits, maxDiscardSectors: 0, discardZeroes: false } });
  a.recorded = [];
  expect(submit(REQ_OP.DISCARD, 0, new Uint8Array(4096)).errno).toBe(0);
  expect(a.recorded).toEqual([]);
  expect(listReasons()).toEqual(['other-leg', 'unsupported']);
});
