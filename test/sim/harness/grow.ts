/*
 * Simulates growing a running mirror. An operator first enlarges the leg devices, and later grows
 * the mirror as `dmio resize` does.
 *
 * The "trailer" is the metadata at the end of a leg. The "tail" is the space that a device gains
 * beyond its old end. Simulated sectors hold a numeric tag that identifies their content instead of
 * real bytes; only metadata sectors hold real ("raw") bytes.
 */

import { Prng } from '../../support/util/prng.ts';
import type { LoadedMirrorOptions } from '../../../core/mirror/assemble/load.ts';
import { computeMinLegSectors } from '../../../core/mirror/format/layout.ts';
import { getDiskIndex } from '../util/disk-index.ts';
import { FIRST_TAG, isRaw, type SectorValue, ZEROS } from '../model/content.ts';
import type { SimDisk } from '../devices/disk.ts';
import { SimFailure } from './failure.ts';
import { genOptions, type SimOptions } from './options.ts';
import type { Simulation } from './simulation.ts';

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
 * default, `base` is generated from the seed. The mirror grows beyond the initial size of the legs, so
 * that the new data area covers the old trailers. Also overrides the rates of changes, crashes and
 * restores of a leg from an old image.
 */
export function genGrowOptions(seed: number, base = genOptions(seed)): SimOptions {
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
    changeEvery: prng.pick([10, 30]),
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

/** True if the added space becomes a snapshot store, which the mirror resyncs without zeroing it. */
function addsStore({ seed }: SimOptions): boolean {
  return seed % 2 === 1;
}

/** Returns the values that a new sector may hold until a client writes it. */
export function listTailValues(options: SimOptions): readonly SectorValue[] {
  const keepsTails = options.grow?.hasDirtyTail === true && addsStore(options);
  return [0, ...(keepsTails ? options.latencyUs.map((_, i) => getTailTag(i)) : [])];
}

/**
 * Returns the tag that fills a leg's tail if `hasDirtyTail` is set. Each leg has its own, so that
 * the tails differ until the mirror has zeroed or resynced them.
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
 * Starts to grow the mirror to its final size, whatever the state of its legs. `done` is not called
 * if the daemon crashes.
 */
export function growMirror(sim: Simulation, sectors: number, done = (): void => undefined): void {
  const { daemon } = sim;
  const { mirror, device } = daemon;
  eraseOldTrailers(sim, sectors);
  sim.log(() => `GROWS to ${sectors}`);
  const onGrown = (): void => {
    device.resizeTarget(sectors);
    adoptMirrorSize(sim, { sectors, legs: [] });
  };
  daemon.isChanging = true;
  const originSectors = addsStore(sim.options) ? mirror.sectors : undefined;
  mirror.lifecycle.grow({ sectors, originSectors, onGrown }, device, (failure) => {
    sim.log(() => `grown: ${JSON.stringify(failure)}`);
    daemon.isChanging = false;
    if (failure === null && mirror.sectors !== sectors)
      throw new SimFailure('endings', 'the growth succeeded, but the size is unchanged');
    // Like the daemon, record where the metadata is only when the command ends.
    for (const { name, deviceSectors } of mirror.legs)
      recordLegSize(sim.disks[getDiskIndex(name)], deviceSectors);
    done();
  });
}

/** Notes that the metadata of a disk is at `deviceSectors`, unless that is 0. */
export function recordLegSize(disk: SimDisk | undefined, deviceSectors: number): void {
  if (disk === undefined || deviceSectors === 0 || deviceSectors === disk.formattedSectors) return;
  disk.formattedSectors = deviceSectors;
  disk.hasOldTrailer = true;
}

/**
 * Replaces obsolete metadata in the future data area with the leg's tail value.
 *
 * A leg that was fully resynced after its device grew still holds its old trailer. Any content is
 * valid for a sector that no client has written, but the simulator's read checks accept only zeros
 * or a tail tag there, and would report the trailer as wrong data.
 */
function eraseOldTrailers({ daemon, disks, options }: Simulation, end: number): void {
  for (const [i, { hasOldTrailer, medium }] of disks.entries()) {
    const leg = daemon.mirror.legs.find(({ name }) => getDiskIndex(name) === i);
    if (!hasOldTrailer || leg?.metadata.oldMetadata !== null) continue;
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
 * Updates the simulation to the mirror size and metadata locations that assembly found. Does
 * nothing in runs without growth.
 */
export function adoptMirrorSize(
  sim: Simulation,
  { sectors, legs }: Pick<LoadedMirrorOptions, 'sectors' | 'legs'>,
): void {
  const { disks, options } = sim;
  if (options.grow === undefined) return;
  options.sectors = sectors;
  sim.metadataStart = sectors;
  for (const disk of disks) disk.metadataStart = sectors;
  for (const { device, deviceSectors } of legs) {
    const disk = disks.find((candidate) => candidate === device);
    if (disk !== undefined && deviceSectors !== undefined) disk.formattedSectors = deviceSectors;
  }
}
