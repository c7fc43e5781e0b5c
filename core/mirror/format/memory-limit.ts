/*
 * Estimates how much memory a superblock asks for. A sparse image of 16 KiB can describe 64 legs and
 * 2^26 regions, so a superblock that this host has not written is checked against a limit before
 * anything is allocated for its mirror.
 */

import { DATA_PER_CHECKSUM_SECTOR } from './layout.ts';
import type { Superblock } from './superblock.ts';

/**
 * The most memory that unknown metadata may demand without the administrator's consent. A mirror of
 * 64 legs and 64 TiB with the default region size stays below this limit.
 */
export const MAX_METADATA_MEMORY_BYTES = 256 * 2 ** 20;

/** Covers the region states, their copies during assembly, and the counts of pending writes. */
const BYTES_PER_REGION = 16;
/** Covers each leg's bitsets, and the copies of its out-of-sync bitmap during assembly. */
const BYTES_PER_REGION_AND_LEG = 1.5;
/** Covers the bitsets that track the sectors of the checksum area. */
const BYTES_PER_CHECKSUM_SECTOR = 0.5;

/** Returns an estimate of the memory, in bytes, that the bitmaps of a running mirror need. */
export function estimateMirrorMemory({ dataSectors, regionSectors, legs }: Superblock): number {
  const regions = Math.ceil(dataSectors / regionSectors);
  const regionBytes = regions * (BYTES_PER_REGION + legs.length * BYTES_PER_REGION_AND_LEG);
  const checksumBytes = (dataSectors / DATA_PER_CHECKSUM_SECTOR) * BYTES_PER_CHECKSUM_SECTOR;
  return Math.ceil(regionBytes + checksumBytes);
}
