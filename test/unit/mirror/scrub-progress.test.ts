// How far a scrub is, and that it goes on there after a restart. (The filling of a leg: test/sim/scenarios/slow-resync.)
import { scrubText } from '../../../cli/format/scrub-resync.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import type { ScrubRepair } from '../../../core/mirror/scrub/scrub-report.ts';
import { at } from '../../sim/util/at.ts';
import { NativeWorld, REGION } from './native-fixture.ts';

const REGIONS = 400;
const BYTES = REGION * 512;

/** The loop turns until so many regions have been checked; some more are under way. */
function check(world: NativeWorld, regions: number): number {
  for (let turn = 0; turn < 100_000; turn += 1) {
    const done = (world.set.scrub.status()?.doneBytes ?? 0) / BYTES;
    if (done >= regions) return done;
    world.loop.run();
  }
  throw new Error('the scrub stands still');
}

function begin(world: NativeWorld, repair: ScrubRepair = 'none'): void {
  world.sent = [];
  expect(world.set.scrub.begin(repair, false)).toBeNull();
}

/** Regions read of leg 0 by the scrub that begins now. */
function regionsRead(world: NativeWorld, repair: ScrubRepair = 'none'): number {
  begin(world, repair);
  world.settle();
  expect(world.set.scrub.status()).toMatchObject({ state: 'done' });
  return world.moved(0, REQ_OP.READ) / REGION;
}

describe('a scrub', () => {
  it('goes on after a clean restart, with its counts and its kind', () => {
    const world = new NativeWorld(REGIONS, { legs: 3 });
    at(world.legs, 1).overwrite(new Uint8Array(512).fill(9));
    begin(world, 'majority');
    check(world, 150);
    expect(world.stop()).toBe(0);
    world.start();
    const left = world.set.scrub.status();
    expect(left).toMatchObject({ state: 'stopped', repair: 'majority', mismatchedRanges: 1 });
    expect(left).toMatchObject({ mismatchedSectors: 1, repairedSectors: 1, mismatches: [] });
    const done = (left?.doneBytes ?? 0) / BYTES;
    expect(done).toBeGreaterThanOrEqual(150);
    expect(done).toBeLessThan(REGIONS);
    expect(regionsRead(world, 'majority')).toBe(REGIONS - done);
    // One that is done is not gone on with.
    expect(world.stop()).toBe(0);
    world.start();
    expect(world.set.scrub.status()).toMatchObject({ state: 'done', mismatchedSectors: 1 });
    expect(regionsRead(world)).toBe(REGIONS);
  });

  it('goes on after a crash from where it was a minute before, never from further on', () => {
    const world = new NativeWorld(REGIONS);
    begin(world);
    check(world, 100);
    world.clock.advance(61_000);
    const told = check(world, 110);
    check(world, 300);
    // Nobody ends it: another life on the same legs.
    world.start();
    const done = (world.set.scrub.status()?.doneBytes ?? 0) / BYTES;
    expect(done).toBeGreaterThan(90);
    expect(done).toBeLessThanOrEqual(told + 16);
    expect(regionsRead(world)).toBe(REGIONS - done);
  });

  it('knows the leg that repairs again, and begins anew when another kind is asked for', () => {
    const world = new NativeWorld(REGIONS, { legs: 3 });
    begin(world, { fromLeg: 2 });
    check(world, 50);
    expect(world.stop()).toBe(0);
    world.start();
    expect(world.set.scrub.status()).toMatchObject({ state: 'stopped', fromLeg: 2 });
    // Another kind of scrub begins anew.
    expect(regionsRead(world)).toBe(REGIONS);
  });
});

it('regions that only one leg has are done, and not compared', () => {
  const world = new NativeWorld(10);
  const { set } = world;
  at(set.legs, 0).outOfSync.setRange(3, 5);
  expect(set.scrub.begin('none', true)).toBeNull();
  world.settle();
  const status = set.scrub.status();
  expect(status).toMatchObject({
    state: 'done',
    doneBytes: 10 * REGION * 512,
    outOfSyncSectors: 3 * REGION,
  });
  expect(status === null ? '' : scrubText({ ...status, cause: null })).toBe(
    'done, no mismatches: 28 KiB compared, 12 KiB skipped (out of sync)',
  );
});
