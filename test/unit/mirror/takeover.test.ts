// Two hosts have the legs of one set, and each starts it: the locks of legs hold on one host only.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { getMirrorStatus } from '../../../core/mirror/status.ts';
import { at } from '../../sim/util/at.ts';
import { NativeFixture } from './native-fixture.ts';

/** Longer than it takes to renew the superblock of a set that is written. */
const SUPERBLOCK_REFRESH_MS = 15_000;

function startTwice(): {
  readonly fixture: NativeFixture;
  readonly first: NativeFixture['mirror'];
} {
  const fixture = new NativeFixture(8);
  expect(fixture.write(1)).toBe(0);
  const first = fixture.mirror;
  fixture.start();
  expect(fixture.mirror).not.toBe(first);
  return { fixture, first };
}

it('the host that finds the other one in a superblock writes no more, and says so', () => {
  const { fixture, first } = startTwice();
  expect(fixture.write(2)).toBe(0);
  const second = fixture.mirror;
  fixture.mirror = first;
  expect(fixture.write(3)).toBe(0);
  fixture.advanceTime(SUPERBLOCK_REFRESH_MS);
  expect(getMirrorStatus(first).state).toBe('failed');
  expect(getMirrorStatus(first).reason).toMatchObject({ code: 'taken-over' });
  fixture.submitted = [];
  expect([fixture.write(4), fixture.read(1)]).toEqual([ERRNO.EIO, ERRNO.EIO]);
  expect(fixture.stop()).not.toBe(0);
  expect(fixture.submitted.filter(({ op }) => op === REQ_OP.WRITE)).toEqual([]);
  fixture.mirror = second;
  expect(getMirrorStatus(second)).toMatchObject({ state: 'in-sync', reason: null });
  expect([fixture.write(5), fixture.stop()]).toEqual([0, 0]);
});

it('on legs of other machines it finds that before its first write after a pause', () => {
  const { fixture, first } = startTwice();
  for (const leg of fixture.legs) Object.assign(leg, { remote: { abort: () => undefined } });
  fixture.mirror = first;
  fixture.submitted = [];
  expect(fixture.write(3)).toBe(ERRNO.EIO);
  expect(fixture.submitted.filter(({ op }) => op === REQ_OP.WRITE)).toEqual([]);
  expect(getMirrorStatus(first).reason).toMatchObject({ code: 'taken-over' });
});

it('is found out also where the other host has left out a leg, which this one calls in sync', () => {
  const { fixture, first } = startTwice();
  fixture.start([0]);
  expect(fixture.write(2, 7)).toBe(0);
  fixture.mirror = first;
  expect(fixture.write(3)).toBe(0);
  fixture.advanceTime(SUPERBLOCK_REFRESH_MS);
  expect(getMirrorStatus(first).state).toBe('failed');
  // What the other one was told is there at the next start, on both legs.
  fixture.reAddsStaleLegs = true;
  fixture.start();
  for (const leg of fixture.legs) expect(at([...fixture.readImage(leg)], 2 * 8 * 512)).toBe(7);
});
