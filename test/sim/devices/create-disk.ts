import { Prng } from '../../../core/base/prng.ts';
import { DEFAULT_LIMITS } from '../../../core/block/limits.ts';
import { computeMinLegSectors } from '../../../core/mirror/format/layout.ts';
import { at } from '../util/at.ts';
import type { SimClock } from '../harness/clock.ts';
import { FIRST_TAG, ZEROS, type SectorValue } from '../model/content.ts';
import { SimDisk } from './disk.ts';
import { computeGrownSectors } from '../harness/grow.ts';
import type { SimOptions } from '../harness/options.ts';

/** Sectors of a disk from here on are metadata. */
export function getMetadataStart({ log, sectors }: SimOptions): number {
  return log === 'native' ? sectors : Infinity;
}

/** The `index`-th disk of a seed. */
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
      dataOffset: options.dataOffset,
      fill: getInitialFill(options, index),
      latencyUs: at(options.latencyUs, index),
      zeroReporting: options.zeroReporting ?? 'never',
    },
    clock,
    new Prng(options.seed + 2 ** 41 + index),
  );
}

function computeDiskSectors(options: SimOptions, index: number): number {
  if (options.log !== 'native')
    return options.dataOffset + options.sectors + Math.max(...options.blockSizes) / 512;
  // Legs of different lengths: each has its metadata at its own end.
  if (options.grow?.startsLarge[index] === true) return computeGrownSectors(options, index);
  return computeMinLegSectors(options.sectors, options.regionSectors) + 8 * index;
}

/** What a disk holds at first. A spare holds anything, also in a set of zeros. */
function getInitialFill(options: SimOptions, index: number): SectorValue {
  if (options.zeroed && index < options.legs) return ZEROS;
  return options.initialInSyncLegs.includes(index) ? FIRST_TAG : FIRST_TAG + 1 + index;
}
