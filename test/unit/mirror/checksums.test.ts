import { sumOfBlock } from '../../../core/base/nh.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { sumsOf, superblockSectors } from '../../../core/mirror/format/layout.ts';
import { decodeSuperblock } from '../../../core/mirror/format/superblock.ts';
import { at } from '../../sim/util/at.ts';
import { NativeWorld, REGION, type NativeLeg } from './native-fixture.ts';

const REGIONS = 300;
/** Time enough for the cleaner to clean what is idle. */
const CLEANED_MS = 12_000;

const sumOfFill = (fill: number, block: number): number =>
  sumOfBlock(new Uint8Array(4096).fill(fill), 0, block);

/** What the leg has for these blocks; a region of these tests is a block. */
function sumsOn(world: NativeWorld, leg: NativeLeg, blocks: readonly number[]): number[] {
  const area = sumsOf(leg.sectors, { dataSectors: world.dataSectors, regionSectors: REGION });
  const bytes = new Uint8Array((area?.sectors ?? 0) * 512);
  leg.peek(bytes, (area?.firstSector ?? 0) * 512);
  const view = new DataView(bytes.buffer);
  return blocks.map((block) => view.getUint32(block * 4, true));
}

/** Whether the superblocks of a leg say that its sums count. */
function flagsOn(leg: NativeLeg): boolean[] {
  const { a, b } = superblockSectors(leg.sectors);
  return [a, b].map((sector) => {
    const bytes = new Uint8Array(8192);
    leg.peek(bytes, sector * 512);
    const read = decodeSuperblock(bytes, 0, leg.sectors);
    return read.kind === 'valid' && read.superblock.hasSums;
  });
}

/** Block 5 holds threes, and its region is clean again. */
function written(): NativeWorld {
  const world = new NativeWorld(REGIONS, { sums: true });
  world.write(5, 3);
  world.pass(CLEANED_MS);
  return world;
}

describe('a mirror that keeps checksums', () => {
  it('has them on both legs when a region is clean', () => {
    const world = new NativeWorld(REGIONS, { sums: true });
    world.write(5, 3);
    world.write(200, 4);
    world.pass(CLEANED_MS);
    expect(world.set.dirtyLog.dirty).toBe(0);
    for (const leg of world.legs) {
      expect(sumsOn(world, leg, [4, 5, 200])).toEqual([0, sumOfFill(3, 5), sumOfFill(4, 200)]);
      expect(flagsOn(leg)).toEqual([true, true]);
    }
  });

  it('reads and writes none at a start', () => {
    const world = written();
    expect(world.stop()).toBe(0);
    world.sent = [];
    world.start();
    world.pass(CLEANED_MS);
    expect(world.sent.filter(({ place }) => place === 'sums')).toEqual([]);
    expect(world.legs.map(flagsOn).flat()).toEqual([true, true, true, true]);
  });

  it('writes them when it is stopped', () => {
    const world = new NativeWorld(REGIONS, { sums: true });
    world.pass(CLEANED_MS);
    world.write(5, 3);
    expect(world.stop()).toBe(0);
    for (const leg of world.legs) expect(sumsOn(world, leg, [5])).toEqual([sumOfFill(3, 5)]);
  });

  it('makes those of dirty regions anew after a kill, from what the legs agree on', () => {
    const world = new NativeWorld(REGIONS, { sums: true });
    world.write(5, 3);
    world.write(6, 3);
    world.pass(CLEANED_MS);
    world.write(5, 4);
    // Another write was under way, and has come to one leg only.
    world.write(7, 1);
    at(world.legs, 1).overwriteAt(7 * REGION, new Uint8Array(4096).fill(9));
    world.start();
    world.pass(CLEANED_MS);
    expect(world.set.dirtyLog.dirty).toBe(0);
    for (const leg of world.legs) {
      expect(sumsOn(world, leg, [5, 6, 7])).toEqual([sumOfFill(4, 5), sumOfFill(3, 6), 0]);
    }
  });

  it('does not know those of regions that were dirty when only one leg is left', () => {
    const world = written();
    world.write(5, 4);
    world.start([0]);
    world.pass(CLEANED_MS);
    expect(sumsOn(world, at(world.legs, 0), [5])).toEqual([0]);
  });

  it('is a mirror all the same where a leg takes no sums, and says that it has none', () => {
    const world = new NativeWorld(REGIONS, { sums: true });
    world.pass(CLEANED_MS);
    const [first, second] = world.legs;
    at(world.legs, 1).fails = { op: REQ_OP.WRITE, place: 'sums' };
    world.write(5, 3);
    world.pass(CLEANED_MS);
    expect(world.states()).toBe('in-sync in-sync');
    expect(world.set.dirtyLog.dirty).toBe(0);
    expect([first, second].map((leg) => leg && flagsOn(leg)[0])).toEqual([true, false]);
  });

  it('says that they count no more when it is started without them', () => {
    const world = written();
    world.stop();
    world.keepsSums = false;
    world.start();
    world.write(5, 4);
    world.pass(CLEANED_MS);
    expect(world.legs.map(flagsOn).flat()).toEqual([false, false, false, false]);
    world.stop();
    world.keepsSums = true;
    world.start();
    world.pass(CLEANED_MS);
    expect(world.legs.map((leg) => sumsOn(world, leg, [5]))).toEqual([[0], [0]]);
    expect(world.legs.map(flagsOn).flat()).toEqual([true, true, true, true]);
  });

  it('gives a leg that comes back what changed while it was out', () => {
    const world = written();
    world.start([0]);
    world.write(5, 4);
    world.pass(CLEANED_MS);
    world.stop();
    world.takesAll = true;
    world.start();
    world.pass(CLEANED_MS);
    expect(world.states()).toBe('in-sync in-sync');
    expect(world.legs.map((leg) => sumsOn(world, leg, [5]))).toEqual(
      world.legs.map(() => [sumOfFill(4, 5)]),
    );
    expect(world.legs.map(flagsOn).flat()).toEqual([true, true, true, true]);
  });
});
