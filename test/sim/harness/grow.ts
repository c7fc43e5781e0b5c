/*
 * Simulates growing a mirror online. An operator first enlarges the leg devices, and a later table
 * reload (the replacement of the running mirror while I/O is suspended) moves the metadata to their
 * new ends. During a reload, the old mirror is "frozen": it no longer writes superblocks.
 * "Assembly" means reading the superblocks to build the new mirror.
 *
 * The "trailer" is the metadata at the end of a leg. The "tail" is the space that a device gains
 * beyond its old end. Simulated sectors hold a numeric tag that identifies their content instead of
 * real bytes; only metadata sectors hold real ("raw") bytes.
 */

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

type AssembledResult = Extract<NativeStartResult, { kind: 'assembled' }>;

/**
 * The final size of the mirror. `startsLarge` marks the legs that have their final size from the
 * beginning.
 */
export interface GrowConfig {
  readonly sectors: number;
  readonly startsLarge: readonly boolean[];
  /** Whether the space beyond a leg's old end contains data other than zeros. */
  readonly hasDirtyTail: boolean;
}

/**
 * Returns a copy of the options `base` in which the legs and the mirror grow during the run. By
 * default, `base` is generated from the seed, with metadata on the legs (`native`). The mirror
 * grows beyond the initial size of the legs, so that the new data area covers the old trailers.
 * Also overrides the rates of suspends, crashes and restores of a leg from an old image. Suspends
 * are frequent, because the mirror grows only during one.
 */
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

/**
 * Returns the final size of leg `index` in sectors. Sizes differ so that each leg has its metadata
 * at another offset.
 */
export function computeGrownSectors(
  { grow, sectors, regionSectors }: SimOptions,
  index: number,
): number {
  return computeMinLegSectors(grow?.sectors ?? sectors, regionSectors) + 8 * index;
}

/**
 * Returns the values that a new sector may hold until a client writes it: zeros, or the tail tag of
 * any leg.
 */
export function listTailValues({ grow, latencyUs }: SimOptions): readonly SectorValue[] {
  return grow?.hasDirtyTail === true ? [0, ...latencyUs.map((_, i) => getTailTag(i))] : [0];
}

/**
 * Returns the tag that fills a leg's tail if `hasDirtyTail` is set. Each leg has its own, so that
 * the tails differ until the mirror has resynced them.
 */
function getTailTag(leg: number): SectorValue {
  return FIRST_TAG + 500 + leg;
}

/**
 * Enlarges each disk to its final size with a probability of one half, or every disk with
 * `enlargesAll`, without notifying the daemon. With `hasDirtyTail`, also fills the new space with
 * the leg's tail tag.
 */
export function enlargeLegs(sim: Simulation, prng: Prng, enlargesAll = false): void {
  const { disks, options } = sim;
  for (const [i, disk] of disks.entries()) {
    const sectors = computeGrownSectors(options, i);
    if (disk.sectors === sectors || (!enlargesAll && prng.ratio(1, 2))) continue;
    if (options.grow?.hasDirtyTail === true) fillTail(disk, options.grow.sectors, getTailTag(i));
    disk.sectors = sectors;
    sim.log(() => `leg ${i} is enlarged`);
  }
}

/**
 * Fills the tail only up to `end`, the end of the future data area, so that the future metadata
 * area stays empty.
 */
function fillTail({ medium, sectors }: SimDisk, end: number, value: SectorValue): void {
  for (let sector = sectors; sector < end; sector += 1) medium.corruptSector(sector, value);
}

/**
 * Grows the frozen mirror as `dmio resize` does, if the mirror is clean and not yet grown, and all
 * legs are in sync and large enough. Calls `next` in every case, even if growing fails, so that the
 * caller can assemble whatever is then on the legs.
 */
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
 * Replaces obsolete metadata in the future data area with the leg's tail value.
 *
 * A leg that was fully resynced after its device grew still holds its old trailer. Any content is
 * valid for a sector that no client has written, but the simulator's read checks accept only zeros
 * or a tail tag there, and would report the trailer as wrong data.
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

/**
 * Returns whether the mirror is clean, and every leg is present, is in sync and has space for
 * `requiredSectors` of data.
 */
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

/**
 * Updates the simulation to the mirror size and metadata locations that assembly found. Does
 * nothing in runs without growth.
 */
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
