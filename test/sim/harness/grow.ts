import { Prng } from '../../../core/base/prng.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { DmIoClient } from '../../../core/dm-io/client.ts';
import { growNative, mayGrow, roomAfterGrowth } from '../../../core/mirror/format/grow.ts';
import { nativeLegSectors } from '../../../core/mirror/format/layout.ts';
import { at } from '../util/at.ts';
import { FIRST_TAG, isRaw, type Value, ZEROS } from '../model/content.ts';
import type { SimDisk } from '../devices/disk.ts';
import type { NativeBegin } from '../devices/native-legs.ts';
import { drawOptions, type SimOptions } from './options.ts';
import type { World } from './simulation.ts';

type Begun = Extract<NativeBegin, { kind: 'begun' }>;

/** What the set and its legs become; a leg that `isLong` has had the room from the beginning. */
export interface GrowthMix {
  readonly sectors: number;
  readonly isLong: readonly boolean[];
  /** What is behind the old end of a leg is not zeros. */
  readonly isUsed: boolean;
}

/** The same seed with legs that are made longer, and a set that follows them. */
export function drawGrowOptions(
  seed: number,
  base: SimOptions = drawOptions(seed, 'native'),
): SimOptions {
  const prng = new Prng(seed + 2 ** 52 + 2 ** 26);
  const longest = nativeLegSectors(base.sectors, base.regionSectors) + 8 * base.latencyUs.length;
  const grow = {
    sectors: longest + 8 * prng.below(4),
    isLong: base.latencyUs.map(() => prng.ratio(1, 4)),
    isUsed: prng.ratio(1, 2),
  };
  return {
    ...base,
    grow,
    suspendEvery: prng.pick([10, 30]),
    crashEvery: prng.pick([0, 60, 200]),
    rollbackPercent: prng.pick([0, 20]),
  };
}

/** How long the `index`-th leg is in the end. */
export function grownSectors({ grow, sectors, regionSectors }: SimOptions, index: number): number {
  return nativeLegSectors(grow?.sectors ?? sectors, regionSectors) + 8 * index;
}

/** What a sector may hold that nobody has written since the set grew: zeros, or what its leg came with. */
export function valuesBehind({ grow, latencyUs }: SimOptions): readonly Value[] {
  return grow?.isUsed === true ? [0, ...latencyUs.map((_, i) => usedTag(i))] : [0];
}

function usedTag(leg: number): Value {
  return FIRST_TAG + 500 + leg;
}

/** An operator makes legs longer, at any time; the daemon does not know before somebody tells it. */
export function lengthenLegs(world: World, prng: Prng, isEach = false): void {
  const { disks, options } = world;
  for (const [i, disk] of disks.entries()) {
    const sectors = grownSectors(options, i);
    if (disk.sectors === sectors || (!isEach && prng.ratio(1, 2))) continue;
    if (options.grow?.isUsed === true) fillBehind(disk, options.grow.sectors, usedTag(i));
    disk.sectors = sectors;
    world.say(() => `leg ${i} is longer`);
  }
}

/** Only what will be data: whoever looks for metadata finds none. */
function fillBehind({ medium, sectors }: SimDisk, end: number, value: Value): void {
  for (let sector = sectors; sector < end; sector += 1) medium.damage(sector, value);
}

/** What `resize` does while the set is frozen; `next` starts what is there then. */
export function growFrozen(world: World, begun: NativeBegin, next: () => void): void {
  const { daemon, options } = world;
  const sectors = options.grow?.sectors ?? 0;
  if (begun.kind === 'refused' || sectors <= options.sectors || !hasRoom(begun, sectors)) {
    next();
    return;
  }
  const { assembly, parts } = begun;
  const devices: BlockDevice[] = [];
  for (const [i, { input }] of assembly.legs.entries()) {
    const device = at(parts.legs, i).device;
    if (input !== null && device !== null) devices[input] = device;
  }
  const states = parts.dirtyLog?.states ?? new Uint8Array(0);
  const growth = { assembly, states, devices, dataSectors: sectors, nowMs: 0 };
  dropOldTrailers(world, sectors);
  world.say(() => `GROWS to ${sectors}`);
  growNative(new DmIoClient(daemon.loop), growth, (errno) => {
    world.say(() => `grown, errno ${errno}`);
    next();
  });
}

/**
 * A leg that was filled anew at a longer end shows what was at the old one. To clients that is as good as
 * anything, but metadata cannot be told apart by who has written it: so it is what the leg came with.
 */
function dropOldTrailers({ disks, options }: World, end: number): void {
  for (const [i, { hasOldTrailer, medium }] of disks.entries()) {
    if (!hasOldTrailer) continue;
    const value = options.grow?.isUsed === true ? usedTag(i) : ZEROS;
    for (let sector = options.sectors; sector < end; sector += 1) {
      let isOfTrailer = false;
      medium.eachPossible(sector, (one) => {
        isOfTrailer ||= isRaw(one);
      });
      if (isOfTrailer) medium.damage(sector, value);
    }
  }
}

function hasRoom({ assembly, parts }: Begun, wanted: number): boolean {
  return (
    mayGrow(assembly) &&
    parts.legs.every(({ device, deviceSectors: laidSectors = 0 }) => {
      const sectors = device?.sectors ?? 0;
      return roomAfterGrowth({ laidSectors, sectors }, assembly.ruler) >= wanted;
    })
  );
}

/** A set of this length begins on these legs. */
export function adoptLength(world: World, { assembly, parts }: Begun): void {
  const { disks, options } = world;
  if (options.grow === undefined) return;
  options.sectors = assembly.ruler.dataSectors;
  world.rawFrom = options.sectors;
  for (const disk of disks) disk.rawFrom = options.sectors;
  for (const { device, deviceSectors } of parts.legs) {
    const disk = disks.find((each) => each === device);
    if (disk !== undefined && deviceSectors !== undefined) disk.laidSectors = deviceSectors;
  }
}
