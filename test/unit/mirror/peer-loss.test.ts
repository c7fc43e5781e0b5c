// --on-peer-loss wait-for-fence: clients are held while a leg is out that another host could start from.
import { ERRNO } from '../../../core/base/errno.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { failLeg, readdLeg, whenDurable } from '../../../core/mirror/legs/membership.ts';
import { at } from '../../sim/util/at.ts';
import { NativeWorld } from './native-fixture.ts';

/** Leg 0 is this host's own. */
function pair(legs = 2): NativeWorld {
  const world = new NativeWorld(8, { legs });
  world.rules = { onPeerLoss: 'wait-for-fence', isShared: (leg) => leg !== 'leg0' };
  world.start();
  expect(world.write(1)).toBe(0);
  return world;
}

function cut(world: NativeWorld, leg: number): void {
  at(world.legs, leg).fails = { op: REQ_OP.WRITE, place: 'anywhere' };
}

/** How the re-add was answered. */
function readd(world: NativeWorld, leg: number, isHealed = true): readonly number[] {
  const told: number[] = [];
  const device = at(world.legs, leg);
  if (isHealed) device.fails = null;
  readdLeg(world.set, at(world.set.legs, leg), device, true, (errno) => told.push(errno));
  world.settle();
  return told;
}

const waitsFor = ({ set }: NativeWorld): string => set.hold.waitsFor.map(({ name }) => name).join();
const superblocksTo = ({ sent }: NativeWorld, to: number): number =>
  sent.filter(({ leg, op, place }) => leg === to && op === REQ_OP.WRITE && place === 'superblock')
    .length;

it('answers no client and writes no superblock until the leg is given up', () => {
  const world = pair();
  cut(world, 1);
  world.sent = [];
  expect([world.write(1), world.write(2), world.read(3)]).toEqual([-1, -1, -1]);
  world.pass(60_000);
  expect([waitsFor(world), superblocksTo(world, 0), world.ended]).toEqual(['leg1', 0, [0]]);
  world.set.hold.giveUp(world.set.hold.waitsFor);
  world.settle();
  expect([waitsFor(world), world.ended]).toEqual(['', [0, 0, 0, 0]]);
  world.start([0]);
  expect(world.write(1)).toBe(0);
});

it('keeps I/O suspended for the second lost leg when only the first is confirmed as fenced', () => {
  const world = pair(3);
  for (const leg of [1, 2]) cut(world, leg);
  expect(world.write(1)).toBe(-1);
  expect(waitsFor(world)).toBe('leg1,leg2');
  world.sent = [];

  world.set.hold.giveUp([at(world.set.legs, 1)]);
  world.settle();
  expect(waitsFor(world)).toBe('leg2');
  // Only the write that `pair` made has completed.
  expect(world.ended).toEqual([0]);
  expect(superblocksTo(world, 0)).toBe(0);

  world.set.hold.giveUp([at(world.set.legs, 2)]);
  world.settle();
  expect(world.ended).toEqual([0, 0]);
});

it('goes on when all legs are back, one after the other; not for one that fails again', () => {
  const world = pair(3);
  for (const leg of [1, 2]) cut(world, leg);
  expect(world.write(1, 7)).toBe(-1);
  world.sent = [];
  expect([readd(world, 1), waitsFor(world)]).toEqual([[0], 'leg2']);
  expect([readd(world, 2, false), superblocksTo(world, 0)]).toEqual([[ERRNO.EIO], 0]);
  expect([readd(world, 2), world.ended]).toEqual([[0], [0, 0]]);
  world.pass(1000);
  expect(world.states()).toBe('in-sync in-sync in-sync');
});

it('begins held without a leg that was in; a stop then ends all with errors, and writes no superblock', () => {
  const world = pair();
  world.sent = [];
  world.start([0]);
  const told: number[] = [];
  whenDurable(world.set, (errno) => told.push(errno));
  expect([world.write(1), told]).toEqual([-1, [ERRNO.EIO]]);
  world.set.waitNoLonger();
  world.settle();
  expect([world.ended, world.stop()]).toEqual([[0, ERRNO.EIO], ERRNO.EIO]);
  expect(superblocksTo(world, 0)).toBe(0);
});

it('does not count a superblock that the leg has missed', () => {
  const world = pair();
  const told: number[] = [];
  cut(world, 1);
  world.set.commits.changedQuietly({ needVersion: 0, recorded: (errno) => told.push(errno) });
  world.settle();
  expect([waitsFor(world), told]).toEqual(['leg1', []]);
});

it('ends with errors when another host has taken over', () => {
  const world = pair();
  cut(world, 1);
  world.write(1);
  world.set.stopForOtherHost(at(world.set.legs, 1));
  world.settle();
  expect([waitsFor(world), world.ended]).toEqual(['', [0, ERRNO.EIO]]);
});

it('waits neither for a leg of its own, nor for one that was failed by hand', () => {
  const world = pair(3);
  cut(world, 0);
  failLeg(world.set, at(world.set.legs, 1), () => undefined);
  expect([world.write(1), world.states()]).toEqual([0, 'failed failed in-sync']);
});
