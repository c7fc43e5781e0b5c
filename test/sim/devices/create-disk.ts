/*
 * Builds the simulated disks of a run from its options. Data sectors hold a numeric tag instead of
 * real bytes. In the `native` metadata mode (`options.log`), which keeps superblocks and bitmaps on
 * the legs, each disk also has a metadata area after the data.
 */

import { Prng } from '../../support/util/prng.ts';
import { DEFAULT_LIMITS } from '../../../core/block/limits.ts';
import { computeMinLegSectors } from '../../../core/mirror/format/layout.ts';
import { at } from '../util/at.ts';
import type { SimClock } from '../harness/clock.ts';
import { FIRST_TAG, ZEROS, type SectorValue } from '../model/content.ts';
import { SimDisk } from './disk.ts';
import { computeGrownSectors } from '../harness/grow.ts';
import type { SimOptions } from '../harness/options.ts';

/** Returns the first sector of the metadata area, or Infinity if the legs store no metadata. */
export function getMetadataStart({ log, sectors }: SimOptions): number {
  return log === 'native' ? sectors : Infinity;
}

/** Creates disk number `index`, which is either a leg or a spare. */
export function createDisk(options: SimOptions, index: number, clock: SimClock): SimDisk {
  const limits = {
    ...DEFAULT_LIMITS,
    logicalBlockSize: at(options.blockSizes, index),
    maxSectors: at(options.maxSectors, index),
    maxSegments: options.maxSegments,
    maxDiscardSectors: options.noDiscard ? 0 : DEFAULT_LIMITS.maxDiscardSectors,
    maxWriteZeroesSectors: at(options.noZeroes, index) ? 0 : DEFAULT_LIMITS.maxSectors,
  };
  return new SimDisk(
    {
      name: `leg${index}`,
      sectors: computeDiskSectors(options, index),
      grownSectors: computeGrownSectors(options, index),
      limits,
      metadataStart: getMetadataStart(options),
      fill: getInitialFill(options, index),
      latencyUs: at(options.latencyUs, index),
      zeroReporting: options.zeroReporting ?? 'never',
    },
    clock,
    new Prng(options.seed + 2 ** 41 + index),
  );
}

/**
 * Returns the initial size of a disk. Without native metadata, the disk extends one block beyond
 * the mirror's data. With native metadata, it also has space for that metadata, and in runs in
 * which the mirror grows, some disks have their final size from the start.
 */
function computeDiskSectors(options: SimOptions, index: number): number {
  if (options.log !== 'native') return options.sectors + Math.max(...options.blockSizes) / 512;
  // The legs differ in size, so that each has its metadata at a different offset.
  if (options.grow?.startsLarge[index] === true) return computeGrownSectors(options, index);
  return computeMinLegSectors(options.sectors, options.regionSectors) + 8 * index;
}

/**
 * Returns the tag that initially fills a disk. In-sync legs share one tag and every other disk has
 * its own. With `options.zeroed`, the initial legs hold zeros instead of a tag. Spares always have
 * a tag.
 */
function getInitialFill(options: SimOptions, index: number): SectorValue {
  if (options.zeroed && index < options.legs) return ZEROS;
  return options.initialInSyncLegs.includes(index) ? FIRST_TAG : FIRST_TAG + 1 + index;
}
