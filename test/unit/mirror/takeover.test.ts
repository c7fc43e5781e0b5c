// Two hosts have the legs of one set, and each starts it: the locks of legs hold on one host only.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { mirrorStatus } from '../../../core/mirror/status.ts';
import { at } from '../../sim/util/at.ts';
import { NativeWorld } from './native-fixture.ts';

/** Longer than it takes to renew the superblock of a set that is written. */
const RENEWED_MS = 15_000;

function startTwice(): { readonly world: NativeWorld; readonly first: NativeWorld['set'] } {
  const world = new NativeWorld(8);
  expect(world.write(1)).toBe(0);
  const first = world.set;
  world.start();
  expect(world.set).not.toBe(first);
  return { world, first };
}

it('the host that finds the other one in a superblock writes no more, and says so', () => {
  const { world, first } = startTwice();
  expect(world.write(2)).toBe(0);
  const second = world.set;
  world.set = first;
  expect(world.write(3)).toBe(0);
  world.pass(RENEWED_MS);
  expect(mirrorStatus(first).state).toBe('failed');
  expect(mirrorStatus(first).reason).toMatchObject({ code: 'taken-over' });
  world.sent = [];
  expect([world.write(4), world.read(1)]).toEqual([ERRNO.EIO, ERRNO.EIO]);
  expect(world.stop()).not.toBe(0);
  expect(world.sent.filter(({ op }) => op === REQ_OP.WRITE)).toEqual([]);
  world.set = second;
  expect(mirrorStatus(second)).toMatchObject({ state: 'in-sync', reason: null });
  expect([world.write(5), world.stop()]).toEqual([0, 0]);
});

it('on legs of other machines it finds that before its first write after a pause', () => {
  const { world, first } = startTwice();
  for (const leg of world.legs) Object.assign(leg, { distant: { giveUp: () => undefined } });
  world.set = first;
  world.sent = [];
  expect(world.write(3)).toBe(ERRNO.EIO);
  expect(world.sent.filter(({ op }) => op === REQ_OP.WRITE)).toEqual([]);
  expect(mirrorStatus(first).reason).toMatchObject({ code: 'taken-over' });
});

it('is found out also where the other host has left out a leg, which this one calls in sync', () => {
  const { world, first } = startTwice();
  world.start([0]);
  expect(world.write(2, 7)).toBe(0);
  world.set = first;
  expect(world.write(3)).toBe(0);
  world.pass(RENEWED_MS);
  expect(mirrorStatus(first).state).toBe('failed');
  // What the other one was told is there at the next start, on both legs.
  world.takesAll = true;
  world.start();
  for (const leg of world.legs) expect(at([...world.image(leg)], 2 * 8 * 512)).toBe(7);
});
