/*
 * Builds the simulated disks of a run from its options. Data sectors hold a numeric tag instead of
 * real bytes. Each disk also has a metadata area after the data.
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

/** Creates disk number `index`, which is either a leg or a spare. */
export function createDisk(options: SimOptions, index: number, clock: SimClock): SimDisk {
  const limits = {
    ...DEFAULT_LIMITS,
    logicalBlockSize: at(options.blockSizes, index),
    maxSectors: at(options.maxSectors, index),
    ...(options.zeroesLazily === true && options.seed % 2 === 0 && { isDisk: true }),
    // Every third run has SATA SSDs, which zero by a discard.
    slowZeroes: options.seed % 3 === 0,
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
      metadataStart: options.sectors,
      fill: getInitialFill(options, index),
      latencyUs: at(options.latencyUs, index),
      zeroReporting: options.zeroReporting ?? 'never',
    },
    clock,
    new Prng(options.seed + 2 ** 41 + index),
  );
}

/**
 * Returns the initial size of a disk, including the metadata. In runs in which the mirror grows, some
 * disks have their final size from the start.
 */
function computeDiskSectors(options: SimOptions, index: number): number {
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
  if (options.zeroesLazily === true) return FIRST_TAG + 1 + index;
  if (options.zeroed && index < options.legs) return ZEROS;
  return options.initialInSyncLegs.includes(index) ? FIRST_TAG : FIRST_TAG + 1 + index;
}
