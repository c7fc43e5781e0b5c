// Repairs by a scrub. Who counts in one by the majority: a copy of another leg is no second witness.
import { REQ_OP } from '../../../core/block/op.ts';
import { detachDevice, failLegByHand, readdLeg } from '../../../core/mirror/legs/membership.ts';
import type { ScrubRepair } from '../../../core/mirror/scrub/scrub-report.ts';
import { at } from '../../sim/util/at.ts';
import { NativeWorld, REGION } from './native-fixture.ts';

const REGIONS = 10;
const ALL = REGIONS * REGION;

/** A set whose legs were all written by clients, long ago: after a crash nothing is in doubt. */
function written(legs: number): NativeWorld {
  const world = new NativeWorld(REGIONS, { legs });
  for (let region = 0; region < REGIONS; region += 1) world.write(region, 1);
  world.pass(20_000);
  return world;
}

function rot(world: NativeWorld, leg: number): void {
  at(world.legs, leg).overwrite(new Uint8Array(ALL * 512).fill(9));
  world.settle();
}

/** The leg leaves, and is copied from the others. */
function copy(world: NativeWorld, index: number): void {
  const leg = at(world.set.legs, index);
  failLegByHand(world.set, leg);
  world.settle();
  readdLeg(world.set, leg, at(world.legs, index), false, () => undefined);
  world.pass(2000);
  expect(world.states()).not.toContain('resyncing');
}

function scrub(world: NativeWorld, repair: ScrubRepair): object | null {
  expect(world.set.scrub.begin(repair, true)).toBeNull();
  world.settle();
  return world.set.scrub.status();
}

function contents(world: NativeWorld): readonly string[] {
  return world.legs.map((leg) => Buffer.from(world.image(leg, ALL)).toString('hex'));
}

it.each<[string, (world: NativeWorld) => void]>([
  ['the daemon goes on', () => undefined],
  ['it was stopped and started', (world) => expect(world.stop()).toBe(0)],
  ['it was killed', () => undefined],
])('copies of a rotten leg do not outvote the good one when %s', (how, stop) => {
  const world = written(3);
  rot(world, 0);
  copy(world, 2);
  stop(world);
  if (how !== 'the daemon goes on') world.start();
  const before = contents(world);
  const found = { mismatchedSectors: ALL, repairedSectors: 0, mismatchedBytes: ALL * 512 };
  expect(scrub(world, 'majority')).toMatchObject({ ...found, voters: [0, 1] });
  expect(contents(world)).toEqual(before);

  // The operator says which is right; then all are equal, and each has a vote.
  expect(scrub(world, { fromLeg: 1 })).toMatchObject({ mismatchedBytes: 0, voters: [0, 1, 2] });
  rot(world, 0);
  expect(scrub(world, 'majority')).toMatchObject({ repairedSectors: ALL, mismatchedBytes: 0 });
  expect(new Set(contents(world))).toEqual(new Set([before[1]]));
});

it('two legs that agree outvote a copy that has rotted since', () => {
  const world = written(3);
  copy(world, 2);
  rot(world, 2);
  expect(scrub(world, 'majority')).toMatchObject({ repairedSectors: ALL, mismatchedBytes: 0 });
});

it.each([
  ['one of three has no vote after it, also after a crash', 3, [0, 1]],
  ['one of two has: both are equal then', 2, [0, 1]],
])('a member that could not be read gets its region from another: %s', (_, legs, voters) => {
  const world = written(legs);
  const bad = at(world.legs, legs - 1);
  bad.fails = { op: REQ_OP.READ, place: 'data' };
  for (let i = 0; i < legs; i += 1) world.read(3);
  bad.fails = null;
  world.pass(1000);
  expect(world.states()).toBe(Array<string>(legs).fill('in-sync').join(' '));
  expect(at(world.set.legs, legs - 1).errors.read).toBe(1);
  expect(world.set.scrub.voters).toEqual(voters);
  world.start();
  expect(world.set.scrub.voters).toEqual(voters);
});

it('after a crash a region in doubt gets what two legs show, not what a rotten first one does', () => {
  const world = written(3);
  const before = contents(world);
  for (let region = 0; region < REGIONS; region += 1) world.write(region, 1);
  rot(world, 0);
  world.start();
  expect(contents(world)).toEqual(before);
});

it('nobody repairs by a majority of which one leg is all', () => {
  const world = written(3);
  copy(world, 1);
  copy(world, 2);
  expect(world.set.scrub.begin('majority', true)).toBe('no-majority');
});

it.each([
  ['stopped', (world: NativeWorld) => world.stop()],
  ['killed', () => undefined],
])('that legs differ is known until they do no more, also when the daemon was %s', (_, stop) => {
  const world = written(2);
  rot(world, 1);
  scrub(world, 'none');
  stop(world);
  world.start();
  expect(world.set.scrub.status()).toMatchObject({ state: 'done', mismatchedBytes: ALL * 512 });
  // Another look that is not at its end has not refuted it.
  for (let region = 0; region < REGIONS; region += 1) world.write(region, 2);
  expect(world.set.scrub.begin('none', true)).toBeNull();
  world.set.scrub.stop();
  world.settle();
  expect(world.set.scrub.status()).toMatchObject({ state: 'stopped', mismatchedBytes: ALL * 512 });
  expect(scrub(world, 'none')).toMatchObject({ mismatchedBytes: 0 });
  stop(world);
  world.start();
  expect(world.set.scrub.status()).toMatchObject({ mismatchedBytes: 0 });
});

// A repair is a write: legs that are out lack it.
it.each([
  ['the daemon goes on', false],
  ['the daemon is killed', true],
])('a leg that was out gets what a repair has written when %s', (_, isKilled) => {
  // The marks are taken back: nothing but the repair says that the region was written.
  const world = written(3);
  expect(failLegByHand(world.set, at(world.set.legs, 2))).toBe(true);
  world.settle();
  const wrong = new Uint8Array(REGION * 512).fill(9);
  for (const leg of world.legs.slice(1)) leg.overwriteAt(3 * REGION, wrong);
  world.settle();
  expect(scrub(world, { fromLeg: 0 })).toMatchObject({ repairedSectors: REGION });
  if (isKilled) world.start();

  const out = at(world.set.legs, 2);
  if (out.device !== null) detachDevice(out);
  world.sent = [];
  readdLeg(world.set, out, at(world.legs, 2), true, () => undefined);
  world.pass(2000);
  expect(world.states()).toBe('in-sync in-sync in-sync');
  expect(world.moved(2, REQ_OP.WRITE)).toBe(REGION);
  expect(new Set(contents(world)).size).toBe(1);
});
