// What the native log costs, counted: how many writes touch it, and what a leg gets that comes back.
import { Prng } from '../../../core/base/prng.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { addLeg, failLegByHand } from '../../../core/mirror/legs/membership.ts';
import { at } from '../../sim/util/at.ts';
import { uuidOf } from './superblock-builders.ts';
import { NativeLeg, NativeWorld, REGION } from './native-fixture.ts';

/** Bios that wrote metadata of leg 0. */
const touches = ({ sent }: NativeWorld): number =>
  sent.filter(({ leg, op, place }) => leg === 0 && op === REQ_OP.WRITE && place !== 'data').length;

function areEqual(world: NativeWorld, one: NativeLeg, other: NativeLeg): boolean {
  const [a, b] = [one, other].map((leg) => Buffer.from(world.image(leg, world.dataSectors)));
  return a !== undefined && b !== undefined && a.equals(b);
}

describe('how many writes touch the log', () => {
  it('is less than 1 % of 10,000 random ones, with those of the cleaner', () => {
    const world = new NativeWorld(1000);
    const prng = new Prng(1);
    world.sent = [];
    for (let i = 1; i <= 10_000; i += 1) {
      expect(world.write(prng.below(world.regions))).toBe(0);
      if (i % 500 === 0) world.pass(1000);
    }
    expect(touches(world)).toBeGreaterThan(0);
    expect(touches(world)).toBeLessThan(100);
  });

  it('is a superblock every 10 s, in both copies, in the steady state of a lone writer', () => {
    const world = new NativeWorld(1000);
    for (let i = 0; i < 10; i += 1) world.write(7);
    world.sent = [];
    for (let i = 0; i < 100; i += 1) {
      world.write(7);
      world.pass(500);
    }
    expect(touches(world)).toBe(2 * 5);
  });
});

describe('regions that were never written', () => {
  const WRITTEN = [0, 40, 99];

  function withStranger(zeroed: boolean): NativeWorld {
    const world = new NativeWorld(100, { zeroed });
    for (const region of WRITTEN) world.write(region, 5);
    // What was marked ahead and not used is never-written again.
    world.pass(20_000);
    const stranger = new NativeLeg(world, 2);
    stranger.overwrite(new Uint8Array(stranger.sectors * 512).fill(0xee));
    world.sent = [];
    const told: number[] = [];
    addLeg(
      world.set,
      {
        name: 'leg2',
        startSector: 0,
        device: stranger,
        writeMostly: false,
        replaces: null,
        uuid: uuidOf(7),
      },
      (errno) => told.push(errno),
    );
    world.settle();
    expect(told).toEqual([0]);
    expect(world.states()).toBe('in-sync in-sync in-sync');
    expect(areEqual(world, at(world.legs, 0), stranger)).toBe(true);
    return world;
  }

  const read = (world: NativeWorld): number =>
    world.moved(0, REQ_OP.READ) + world.moved(1, REQ_OP.READ);

  it('are asked for as zeros, and not read, in a set that was made of zeros', () => {
    const world = withStranger(true);
    expect(read(world)).toBe(WRITTEN.length * REGION);
    expect(world.moved(2, REQ_OP.WRITE)).toBe(WRITTEN.length * REGION);
    expect(world.moved(2, REQ_OP.WRITE_ZEROES)).toBe((100 - WRITTEN.length) * REGION);
  });

  it('are read in any other set', () => {
    expect(read(withStranger(false))).toBe(100 * REGION);
  });
});

// What moments will be made of (format.md, "Room for moments").
it('a slot whose leg is never there has the regions written since, also after a kill', () => {
  const world = new NativeWorld(4000, { legs: 3 });
  for (const region of [1, 2000]) world.write(region);
  world.pass(20_000);
  failLegByHand(world.set, at(world.set.legs, 2));
  world.settle();
  for (const region of [7, 900, 3999]) world.write(region);
  world.pass(20_000);
  // Still dirty at the kill.
  world.write(2500);

  const { outOfSync } = at(world.start([0, 1]).legs, 2);
  const lacked = [1, 7, 900, 2000, 2500, 3999].filter((region) => outOfSync.test(region));
  expect(lacked).toEqual([7, 900, 2500, 3999]);
});
