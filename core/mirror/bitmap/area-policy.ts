/*
 * Adapts the write-intent bitmap of a RAID 1 mirror to the load.
 *
 * A miss is a write to a region that is not dirty. The write has to wait for a bitmap write, so
 * misses are slow. Marking more regions avoids misses, but lengthens the resync after a crash. One
 * number, the level, sets this trade-off:
 *
 * - A miss marks the whole area around its region. An area is an aligned run of 4^level regions.
 * - An area stays dirty until it has had no write for 3 + 2 * level ticks. A tick is one period of
 *   the cleaner's timer (idle-timer.ts), by default a third of 5 seconds.
 *
 * The level starts at 0, where an area is a single region, and changes as follows:
 *
 * - The level rises at the 16th, 32nd, 64th, ... miss within one tick. The doubling keeps a short
 *   burst of scattered writes from marking the whole device.
 * - A miss counts four times if bitmap writes are slow and a nearby region is dirty. A hard disk thus
 *   seeks to the bitmap less often for a busy file, whereas scattered writes are counted as usual.
 * - The level falls after a tick in which the next lower level would have had fewer than 8 misses.
 *   The actual misses cannot decide this, because a level that suits the load has none. Lowering
 *   that level would clean areas that are about to be written again.
 *
 * For example, 1,000 random writes per second on 2^20 regions settle at level 5. Each of the 1,024
 * areas is then written about once per second, and stays dirty. At level 4, about 20 writes per
 * tick would find an area that had become idle. When the writes stop, the level falls at every
 * tick.
 *
 * A sequential writer on a hard disk enters too few regions per tick to raise the level, but each miss
 * costs two long seeks. A miss directly after 16 MiB of recent writes therefore marks at least 16 regions.
 *
 * The operator can limit the dirty regions (`maxDirty`). A miss never marks neighbors beyond that
 * limit. Writes themselves can exceed the limit, because a region must be dirty in order to be
 * written. The cleaner then clears single regions as early as at level 0.
 *
 * After a crash, a checksum mismatch in a dirty region may be a write whose checksum was not stored
 * yet, so only a second in-sync leg can expose corruption there. The copy on an absent leg cannot
 * decide, because it matches the old checksum in both cases. A mirror with checksums that is down to
 * one in-sync leg therefore keeps its bitmap exact: a miss marks no neighbors, and the cleaner clears
 * single regions. The level then only sets how long a written region stays dirty.
 */

import { sectorsToBytes } from '../../base/units.ts';
import type { BitmapContext } from '../state.ts';
import { DIRTY_STATE, type RegionDirtyState } from './dirty-state.ts';
import { IDLE_TICKS } from './idle-timer.ts';

const AREA_GROWTH = 4;
const IDLE_TICKS_PER_LEVEL = 2;
/** About 10 misses per second, which a rotating disk spends a noticeable part of its time on. */
const DEFAULT_FREQUENT_MISSES = 16;
/**
 * The cleaner waits for at least this many adjacent regions to be idle, even if areas are smaller.
 * Otherwise a light load on a few neighboring regions would cause a flush and two superblock
 * updates at every tick.
 */
const MIN_CLEANING_REGIONS = 256;
/** A bitmap write that takes this long probably includes a seek. */
const SLOW_WRITE_MS = 10;
const CLUSTERED_MISS_WEIGHT = 4;
const MIN_STREAM_BYTES = 2 ** 24;
const STREAM_AREA_REGIONS = AREA_GROWTH ** 2;

type PolicyContext = Pick<BitmapContext, 'settings' | 'regionSectors' | 'legs' | 'checksums'>;

/** Decides how many regions a miss marks, and how long they stay dirty. */
export class AreaPolicy {
  missCount = 0;
  private readonly mirror: PolicyContext;
  private readonly dirtyState: RegionDirtyState;
  private readonly frequentMisses: number;
  private level = 0;
  private missesThisTick = 0;
  /** The value of `missesThisTick` at which the level rises next. */
  private missesToRise: number;

  /** `frequentMisses` is the number of misses within one tick at which the level first rises. */
  constructor(
    mirror: PolicyContext,
    dirtyState: RegionDirtyState,
    frequentMisses = DEFAULT_FREQUENT_MISSES,
  ) {
    this.mirror = mirror;
    this.dirtyState = dirtyState;
    this.frequentMisses = frequentMisses;
    this.missesToRise = frequentMisses;
  }

  get isEnlarged(): boolean {
    return this.level > 0;
  }

  /** The number of regions in an area. The last area of the mirror can be shorter. */
  get areaRegions(): number {
    return AREA_GROWTH ** this.level;
  }

  /** The length of the aligned runs of regions that the cleaner clears once they are all idle. */
  get cleaningRegions(): number {
    return this.isOverLimit || this.mustBeExact
      ? 1
      : Math.max(MIN_CLEANING_REGIONS, this.areaRegions);
  }

  /** The number of ticks without a write after which a region is idle. */
  get idleTicks(): number {
    return computeIdleTicks(this.isOverLimit ? 0 : this.level);
  }

  private get maxDirtyRegions(): number {
    const { maxDirty = 0 } = this.mirror.settings;
    if (maxDirty === 0) return Infinity;
    return Math.floor(maxDirty / sectorsToBytes(this.mirror.regionSectors));
  }

  /** True if only recently written regions may be dirty, as the top of this file explains. */
  private get mustBeExact(): boolean {
    const { checksums, legs } = this.mirror;
    let inSyncCount = 0;
    for (const leg of legs) if (leg.state === 'in-sync') inSyncCount += 1;
    return checksums !== null && legs.length > 1 && inSyncCount === 1;
  }

  /** True if more regions are dirty than `maxDirty` allows. */
  get isOverLimit(): boolean {
    return this.dirtyState.dirtyCount > this.maxDirtyRegions;
  }

  /**
   * Counts a miss whose area is marked around `region`, and raises the level if misses are
   * frequent. Call this before marking the region. `lastWriteMs` is the duration of the latest bitmap write.
   */
  recordMiss(region: number, lastWriteMs: number): void {
    this.missCount += 1;
    // A larger area would not have helped a write whose region is already being marked. Otherwise
    // one deep queue of writes to a single region could raise the level several times.
    if (this.dirtyState.isBeingMarked(region)) return;
    const isWeighted = lastWriteMs >= SLOW_WRITE_MS && this.hasDirtyNeighbor(region);
    this.missesThisTick += isWeighted ? CLUSTERED_MISS_WEIGHT : 1;
    if (this.missesThisTick < this.missesToRise) return;
    this.missesToRise *= 2;
    if (this.areaRegions < this.dirtyState.states.length) this.level += 1;
  }

  private hasDirtyNeighbor(region: number): boolean {
    const first = region - (region % MIN_CLEANING_REGIONS);
    const neighbors = this.dirtyState.states.subarray(first, first + MIN_CLEANING_REGIONS);
    return neighbors.includes(DIRTY_STATE.DIRTY);
  }

  /**
   * Returns the length of the aligned run of regions that a miss should mark now. This is an area,
   * or the largest area of a lower level that is sure to fit within the limit.
   * @param region the first region of the write that has missed, if there is one
   */
  chooseMarkRegions(region = 0): number {
    if (this.mustBeExact) return 1;
    const allowedRegions = this.maxDirtyRegions - this.dirtyState.dirtyCount;
    let regions = Math.max(
      this.areaRegions,
      this.continuesStream(region) ? STREAM_AREA_REGIONS : 1,
    );
    while (regions > 1 && regions > allowedRegions) regions /= AREA_GROWTH;
    return regions;
  }

  /**
   * Ends a tick, and lowers the level if the load allows. Call this before
   * `RegionDirtyState.advanceTick`, which forgets which regions were written during the tick.
   */
  endTick(): void {
    this.missesThisTick = 0;
    this.missesToRise = this.frequentMisses;
    if (this.level > 0 && this.predictMisses(this.level - 1) < this.frequentMisses / 2)
      this.level -= 1;
  }

  private continuesStream(region: number): boolean {
    const regionBytes = sectorsToBytes(this.mirror.regionSectors);
    const first = region - Math.max(2, MIN_STREAM_BYTES / regionBytes);
    if (first < 0) return false;
    for (let before = region - 1; before >= first; before -= 1)
      if (this.dirtyState.isIdle(before, before + 1, IDLE_TICKS)) return false;
    return true;
  }

  private predictMisses(level: number): number {
    return this.dirtyState.countReactivatedAreas(AREA_GROWTH ** level, computeIdleTicks(level));
  }
}

function computeIdleTicks(level: number): number {
  return IDLE_TICKS + IDLE_TICKS_PER_LEVEL * level;
}
