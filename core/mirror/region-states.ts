/*
 * Owns the bitmaps that decide which copy of a region is current, as the kernel's dm-region-hash.c
 * does for dm-raid1. The other modules report what has happened, and see the bitmaps only through a
 * read-only type. This file performs no I/O and notifies nobody, so a caller that creates work for
 * the resync must also start it.
 *
 * A leg whose flush failed may have lost anything written since its last successful flush
 * (invariant D8). Unflushed regions are therefore tracked in two bitmaps: `flushingRegions` for
 * writes that completed before the current flush was submitted, and `unflushed` for later writes.
 * Each flush of all legs swaps the two bitmaps when it starts, and clears `flushingRegions` only if
 * it succeeds. After a failure, both bitmaps keep their regions.
 *
 * The parameters `first` and `last` are region numbers, both inclusive.
 */

import { assert } from '../base/assert.ts';
import type { LegState } from '../base/status.ts';
import { RegionBitset, type ReadonlyRegionBitset } from './bitset.ts';
import type { PendingWrites } from './bitmap/pending-writes.ts';

/** The part of a leg (legs/leg.ts) that belongs to `RegionStates`. */
export abstract class TrackedLeg {
  /**
   * The regions that may not be current on this leg. At all times this includes every region that
   * really is outdated (invariant I8). On an in-sync leg, a bit marks a region that has to be
   * rewritten, normally after a read error.
   */
  readonly outOfSync: ReadonlyRegionBitset;
  /**
   * Regions that this in-sync leg may return from a cache although they are not durable, because a
   * flush failed on all in-sync legs (writeback-errors.ts).
   */
  readonly lostWrites: ReadonlyRegionBitset;
  /** Regions in which the leg returned corrupt data, until they are rewritten. */
  readonly corruptRegions: ReadonlyRegionBitset;
  /**
   * Regions in which this in-sync leg had a read error while no other leg had a copy. They are not
   * marked as out of sync, because the last copy must never be overwritten (invariant I10).
   */
  readonly unreadableRegions: ReadonlyRegionBitset;
  abstract readonly rank: number;
  abstract readonly metadata: { requireWipe(): void };
  abstract markForeign(): void;
  abstract get state(): LegState;
  abstract get isActive(): boolean;

  constructor(regions: number) {
    this.outOfSync = new RegionBitset(regions);
    this.lostWrites = new RegionBitset(regions);
    this.corruptRegions = new RegionBitset(regions);
    this.unreadableRegions = new RegionBitset(regions);
  }
}

/** Returns the legs with the preferred one first (`Leg.rank`). Legs of equal rank keep their order. */
export function sortByRank<T extends TrackedLeg>(legs: readonly T[]): T[] {
  return [...legs].sort((a, b) => a.rank - b.rank);
}

/** Grants write access to a bitmap that this file has created. */
function edit(bits: ReadonlyRegionBitset): RegionBitset {
  return bits as RegionBitset;
}

/** The state of the regions of one mirror. */
export class RegionStates {
  /**
   * Regions in which the in-sync legs may differ, because a write was in flight during a crash or
   * failed with an error. No client has been promised either version, so each is valid. Such a
   * region is resynced before any read. In all other regions, the data of any in-sync leg is
   * correct.
   */
  readonly inconsistent: ReadonlyRegionBitset;
  private readonly legs: readonly TrackedLeg[];
  private unflushed: RegionBitset;
  private flushingRegions: RegionBitset;
  private clientWrites = 0;

  /** `legs` is the mirror's own list, so that this object sees which legs come and go. */
  constructor(legs: readonly TrackedLeg[], regions: number) {
    this.legs = legs;
    this.inconsistent = new RegionBitset(regions);
    this.unflushed = new RegionBitset(regions);
    this.flushingRegions = new RegionBitset(regions);
  }

  // Queries.

  /** True if some write is not covered by a successful flush yet. */
  get hasUnflushed(): boolean {
    return this.unflushed.count > 0 || this.flushingRegions.count > 0;
  }

  /** The number of unflushed client writes since the latest flush of all legs was submitted. */
  get unflushedWrites(): number {
    return this.clientWrites;
  }

  isUnflushed(region: number): boolean {
    return this.unflushed.test(region) || this.flushingRegions.test(region);
  }

  addUnflushedTo(regions: RegionBitset): void {
    regions.addAll(this.unflushed);
    regions.addAll(this.flushingRegions);
  }

  /** Returns true while some leg has lost writes that the resync has not rewritten yet. */
  hasLostWrites(): boolean {
    return this.legs.some(({ lostWrites }) => lostWrites.count > 0);
  }

  /**
   * Returns true if some leg has lost writes in the region. The region must then be rewritten on
   * that leg even if the leg is the source.
   */
  hasLostWritesIn(region: number): boolean {
    return this.legs.some(({ lostWrites }) => lostWrites.test(region));
  }

  // Startup and resizing.

  /**
   * Gives a leg that is not in sync the out-of-sync bitmap that assembly found. Without a stored
   * bitmap, every region must be copied.
   */
  onLegAssembled(leg: TrackedLeg, stored: ReadonlyRegionBitset | undefined): void {
    if (leg.state === 'in-sync') return;
    if (stored === undefined) edit(leg.outOfSync).setAll();
    else edit(leg.outOfSync).addAll(stored);
  }

  /**
   * Marks the dirty regions as inconsistent after an unclean stop. This applies even if only one leg is
   * in sync, because the writes of the previous daemon may not have been flushed.
   */
  onUncleanStart(dirty: ReadonlyRegionBitset): void {
    edit(this.inconsistent).addAll(dirty);
  }

  /**
   * Makes the preferred in-sync leg serve the dirty regions, because a read-only mirror cannot resync them.
   * The other legs have all flushed writes too, so they still serve what that leg cannot read, as in md.
   */
  onUncleanReadOnlyStart(dirty: ReadonlyRegionBitset): void {
    const [, ...others] = sortByRank(this.legs).filter(({ state }) => state === 'in-sync');
    for (const leg of others) edit(leg.outOfSync).addAll(dirty);
  }

  /** Resizes all bitmaps. Added space must be durably zeroed on all active legs. */
  onResized(regions: number): void {
    for (const bits of [this.inconsistent, this.unflushed, this.flushingRegions])
      edit(bits).resize(regions);
    for (const { outOfSync, lostWrites, corruptRegions, unreadableRegions } of this.legs) {
      for (const bits of [outOfSync, lostWrites, corruptRegions, unreadableRegions])
        edit(bits).resize(regions);
    }
  }

  /** Records that an inactive leg lacks the added space, where it may even have its old metadata. */
  onGrowthMissed(leg: TrackedLeg, firstAdded: number): void {
    edit(leg.outOfSync).setRange(firstAdded, leg.outOfSync.total - 1);
  }

  // Writes and flushes.

  /** Records a completed client write that is not durable yet. */
  onClientWrite(first: number, last: number): void {
    this.unflushed.setRange(first, last);
    this.clientWrites += 1;
  }

  /** Records that a write did not reach the leg, failed there, or will never be flushed there. */
  onWriteMissed(leg: TrackedLeg, first: number, last: number): void {
    edit(leg.outOfSync).setRange(first, last);
  }

  /**
   * Records that a failed write may have left the legs different. The regions become out of sync on
   * resyncing legs, and inconsistent if there are several in-sync legs.
   */
  onLegsDiffer(first: number, last: number): void {
    for (const leg of this.legs) {
      if (leg.state === 'resyncing') edit(leg.outOfSync).setRange(first, last);
    }
    if (this.hasMultipleInSyncLegs()) edit(this.inconsistent).setRange(first, last);
  }

  /** Records the start of a flush of all legs. `onFlushed` follows if that flush succeeds. */
  onFlushStarted(): void {
    const previous = this.flushingRegions;
    this.flushingRegions = this.unflushed;
    this.unflushed = previous;
    this.clientWrites = 0;
  }

  onFlushed(): void {
    this.flushingRegions.clearAll();
  }

  /**
   * Records that the unflushed writes may never become durable on the leg, because it has failed a
   * flush or will not be flushed again (invariant D8).
   */
  onCacheLost(leg: TrackedLeg): void {
    this.addUnflushedTo(edit(leg.outOfSync));
  }

  /**
   * Records a flush that failed on every in-sync leg. Writes may be lost in the regions that are
   * unflushed or being written, and in the inconsistent regions, which may hold unflushed data from
   * before a crash.
   *
   * If there is a single in-sync leg and a resyncing leg has a current copy of such a region, that
   * copy is the better one, so the in-sync leg is rewritten from the resyncing leg. With several
   * in-sync legs, each may have lost different data, so the regions become inconsistent, and out of
   * sync on the resyncing legs.
   */
  onWritesLost(pendingWrites: PendingWrites): void {
    const inSyncLegs = this.legs.filter(({ state }) => state === 'in-sync');
    const resyncingLegs = this.legs.filter(({ state }) => state === 'resyncing');
    for (const leg of inSyncLegs) {
      const lostWrites = edit(leg.lostWrites);
      this.addUnflushedTo(lostWrites);
      lostWrites.addAll(this.inconsistent);
      pendingWrites.addRegionsTo(lostWrites);
    }
    const [firstInSync] = inSyncLegs;
    assert(firstInSync !== undefined, 'I10: the mirror has no in-sync leg');
    const { outOfSync, lostWrites } = firstInSync;
    if (inSyncLegs.length === 1) {
      for (const leg of resyncingLegs) edit(outOfSync).addDifference(lostWrites, leg.outOfSync);
    } else {
      for (const leg of resyncingLegs) edit(leg.outOfSync).addAll(lostWrites);
      edit(this.inconsistent).addAll(lostWrites);
    }
  }

  // Read errors.

  /** Records a failed read of regions that the resync can rewrite from another leg. */
  onRepairableReadError(leg: TrackedLeg, first: number, last: number): void {
    edit(leg.outOfSync).setRange(first, last);
  }

  /** Records a failed read of regions of which no other leg has a copy. */
  onLastCopyUnreadable(leg: TrackedLeg, first: number, last: number): void {
    if (leg.state === 'in-sync') edit(leg.unreadableRegions).setRange(first, last);
  }

  onCorruption(leg: TrackedLeg, first: number, last: number): void {
    edit(leg.corruptRegions).setRange(first, last);
  }

  // Resync and scrub.

  /** Records that the resync has written regions, which are not durable yet. */
  onCopyUnflushed(first: number, last: number): void {
    this.unflushed.setRange(first, last);
  }

  /**
   * Records that the whole region has been written with FUA to every active leg, so that a later
   * failed flush cannot lose any of it.
   */
  onCopyDurable(region: number): void {
    this.unflushed.clear(region);
    this.flushingRegions.clear(region);
  }

  /** Records that an active leg has received the whole region. */
  onCopied(leg: TrackedLeg, region: number): void {
    assert(leg.isActive, 'I8: a region was recorded as current on an inactive leg');
    edit(leg.outOfSync).clear(region);
    edit(leg.lostWrites).clear(region);
    edit(leg.corruptRegions).clear(region);
  }

  /** Records that the resync has made the in-sync legs equal in an inconsistent region. */
  onLegsEqual(region: number): void {
    edit(this.inconsistent).clear(region);
  }

  /**
   * Records the end of a copy that need not be repeated. The region is no longer unreadable on any
   * leg, because the targets have now received everything that any leg can read of it.
   */
  onCopyEnded(region: number): void {
    for (const leg of this.legs) edit(leg.unreadableRegions).clear(region);
  }

  /**
   * Records that a scrub rewrites the region on the in-sync legs. It becomes out of sync on all
   * other legs, because they may hold the data that the repair replaces.
   */
  onScrubRepair(region: number): void {
    for (const leg of this.legs) {
      if (leg.state !== 'in-sync') edit(leg.outOfSync).setRange(region, region);
    }
  }

  // Changes of the legs.

  /** Records that the leg's content is arbitrary, so that it needs a full resync. */
  onContentUnknown(leg: TrackedLeg): void {
    edit(leg.outOfSync).setAll();
    leg.metadata.requireWipe();
    leg.markForeign();
  }

  /**
   * Records that a leg has been failed or demoted. Inconsistent regions and lost writes are repaired
   * only on in-sync legs, so they become out-of-sync regions of this leg.
   */
  onLegDowngraded(leg: TrackedLeg): void {
    edit(leg.outOfSync).addAll(this.inconsistent);
    edit(leg.outOfSync).addAll(leg.lostWrites);
    edit(leg.lostWrites).clearAll();
  }

  /**
   * Marks each leg's unreadable regions as out of sync, because the promoted leg may hold data that
   * the other legs could not read. Those regions can now be repaired from the promoted leg, and the
   * marks protect that leg as the last copy (invariant I10).
   */
  onLegPromoted(): void {
    for (const { outOfSync, unreadableRegions } of this.legs) {
      edit(outOfSync).addAll(unreadableRegions);
      edit(unreadableRegions).clearAll();
    }
  }

  /** Clears the inconsistent regions if one leg is in sync, which cannot differ from itself. */
  resolveIfSingleLeg(): void {
    if (!this.hasMultipleInSyncLegs()) edit(this.inconsistent).clearAll();
  }

  private hasMultipleInSyncLegs(): boolean {
    let inSyncCount = 0;
    for (const leg of this.legs) if (leg.state === 'in-sync') inSyncCount += 1;
    return inSyncCount > 1;
  }
}
