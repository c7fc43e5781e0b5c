import { Prng } from '../../../core/base/prng.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { DmIoClient } from '../../../core/dm-io/client.ts';
import { growMirror, canGrow, computeGrownCapacity } from '../../../core/mirror/format/grow.ts';
import { computeMinLegSectors } from '../../../core/mirror/format/layout.ts';
import { at } from '../util/at.ts';
import { FIRST_TAG, isRaw, type SectorValue, ZEROS } from '../model/content.ts';
import type { SimDisk } from '../devices/disk.ts';
import type { NativeStartResult } from '../devices/native-legs.ts';
import { genOptions, type SimOptions } from './options.ts';
import type { Simulation } from './simulation.ts';

type AssembledResult = Extract<NativeStartResult, { kind: 'begun' }>;

/** What the set and its legs become; a leg that `isLong` has had the room from the beginning. */
export interface GrowConfig {
  readonly sectors: number;
  readonly startsLarge: readonly boolean[];
  /** What is behind the old end of a leg is not zeros. */
  readonly hasDirtyTail: boolean;
}

/** The same seed with legs that are made longer, and a set that follows them. */
export function genGrowOptions(
  seed: number,
  base: SimOptions = genOptions(seed, 'native'),
): SimOptions {
  const prng = new Prng(seed + 2 ** 52 + 2 ** 26);
  const maxLegSectors =
    computeMinLegSectors(base.sectors, base.regionSectors) + 8 * base.latencyUs.length;
  const grow = {
    sectors: maxLegSectors + 8 * prng.below(4),
    startsLarge: base.latencyUs.map(() => prng.ratio(1, 4)),
    hasDirtyTail: prng.ratio(1, 2),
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
export function computeGrownSectors(
  { grow, sectors, regionSectors }: SimOptions,
  index: number,
): number {
  return computeMinLegSectors(grow?.sectors ?? sectors, regionSectors) + 8 * index;
}

/** What a sector may hold that nobody has written since the set grew: zeros, or what its leg came with. */
export function listTailValues({ grow, latencyUs }: SimOptions): readonly SectorValue[] {
  return grow?.hasDirtyTail === true ? [0, ...latencyUs.map((_, i) => getTailTag(i))] : [0];
}

function getTailTag(leg: number): SectorValue {
  return FIRST_TAG + 500 + leg;
}

/** An operator makes legs longer, at any time; the daemon does not know before somebody tells it. */
export function enlargeLegs(sim: Simulation, prng: Prng, enlargesAll = false): void {
  const { disks, options } = sim;
  for (const [i, disk] of disks.entries()) {
    const sectors = computeGrownSectors(options, i);
    if (disk.sectors === sectors || (!enlargesAll && prng.ratio(1, 2))) continue;
    if (options.grow?.hasDirtyTail === true) fillTail(disk, options.grow.sectors, getTailTag(i));
    disk.sectors = sectors;
    sim.log(() => `leg ${i} is longer`);
  }
}

/** Only what will be data: whoever looks for metadata finds none. */
function fillTail({ medium, sectors }: SimDisk, end: number, value: SectorValue): void {
  for (let sector = sectors; sector < end; sector += 1) medium.corruptSector(sector, value);
}

/** What `resize` does while the set is frozen; `next` starts what is there then. */
export function growFrozenMirror(
  sim: Simulation,
  result: NativeStartResult,
  next: () => void,
): void {
  const { daemon, options } = sim;
  const sectors = options.grow?.sectors ?? 0;
  if (result.kind === 'refused' || sectors <= options.sectors || !hasCapacity(result, sectors)) {
    next();
    return;
  }
  const { assembly, parts } = result;
  const devices: BlockDevice[] = [];
  for (const [i, { input }] of assembly.legs.entries()) {
    const device = at(parts.legs, i).device;
    if (input !== null && device !== null) devices[input] = device;
  }
  const states = parts.dirtyLog?.states ?? new Uint8Array(0);
  const growOptions = { assembly, states, devices, dataSectors: sectors, nowMs: 0 };
  eraseOldTrailers(sim, sectors);
  sim.log(() => `GROWS to ${sectors}`);
  growMirror(new DmIoClient(daemon.loop), growOptions, (errno) => {
    sim.log(() => `grown, errno ${errno}`);
    next();
  });
}

/**
 * A leg that was filled anew at a longer end shows what was at the old one. To clients that is as good as
 * anything, but metadata cannot be told apart by who has written it: so it is what the leg came with.
 */
function eraseOldTrailers({ disks, options }: Simulation, end: number): void {
  for (const [i, { hasOldTrailer, medium }] of disks.entries()) {
    if (!hasOldTrailer) continue;
    const value = options.grow?.hasDirtyTail === true ? getTailTag(i) : ZEROS;
    for (let sector = options.sectors; sector < end; sector += 1) {
      let isMetadata = false;
      medium.forEachPossibleValue(sector, (possible) => {
        isMetadata ||= isRaw(possible);
      });
      if (isMetadata) medium.corruptSector(sector, value);
    }
  }
}

function hasCapacity({ assembly, parts }: AssembledResult, requiredSectors: number): boolean {
  return (
    canGrow(assembly) &&
    parts.legs.every(({ device, deviceSectors: recordedSectors = 0 }) => {
      const sectors = device?.sectors ?? 0;
      return (
        computeGrownCapacity({ recordedSectors, sectors }, assembly.authoritative) >=
        requiredSectors
      );
    })
  );
}

/** A set of this length begins on these legs. */
export function adoptMirrorSize(sim: Simulation, { assembly, parts }: AssembledResult): void {
  const { disks, options } = sim;
  if (options.grow === undefined) return;
  options.sectors = assembly.authoritative.dataSectors;
  sim.metadataStart = options.sectors;
  for (const disk of disks) disk.metadataStart = options.sectors;
  for (const { device, deviceSectors } of parts.legs) {
    const disk = disks.find((candidate) => candidate === device);
    if (disk !== undefined && deviceSectors !== undefined) disk.formattedSectors = deviceSectors;
  }
}
