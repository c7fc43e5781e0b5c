/*
 * Tracks the regions of a RAID 1 mirror whose data checksums are not complete and current. There
 * are two kinds:
 *
 * - In a suspect region, a checksum may be out of date, after a crash or a failed flush. Data that
 *   matches its checksum is still known to be intact, but a mismatch does not prove corruption. A
 *   suspect region stays dirty in the write-intent bitmap, so that it is suspect again after a
 *   restart.
 * - In an uncovered region, the checksums are correct, but some written blocks may have none.
 *
 * To settle a region is to give each of its blocks a current checksum (settlement.ts).
 *
 * The superblock stores the covered prefix: the number of sectors at the start of the mirror that
 * contain no uncovered region. A program that does not know this field writes 0, so that all data
 * is checked for missing checksums again.
 */

import { RegionBitset } from '../bitset.ts';
import { DIRTY_STATE } from '../bitmap/dirty-state.ts';
import type { ChecksumContext } from '../state.ts';

/** The suspect and uncovered regions of one mirror. */
export class ChecksumCoverage {
  readonly suspect: RegionBitset;
  readonly uncovered: RegionBitset;
  /**
   * The uncovered regions in which the legs differ and no checksum shows which leg is right.
   * Reading them again is useless until the data has changed.
   */
  readonly disputed: RegionBitset;
  /** Increases when checksums may have been lost, which voids the settlements in progress. */
  lossCount = 0;
  private readonly mirror: ChecksumContext;
  /**
   * The covered prefix in regions, at three stages: its checksums have been written to the legs,
   * are included in the flush in flight, and are durable.
   */
  private readonly prefix = { written: 0, flushing: 0, durable: 0 };

  constructor(mirror: ChecksumContext, dirtyRegions: RegionBitset, coveredSectors: number) {
    this.mirror = mirror;
    this.suspect = dirtyRegions;
    this.uncovered = new RegionBitset(mirror.regions);
    this.disputed = new RegionBitset(mirror.regions);
    if (coveredSectors < mirror.sectors)
      this.uncover(mirror.sectorToRegion(coveredSectors), mirror.regions - 1);
    this.prefix.written = this.prefix.flushing = this.prefix.durable = this.coveredRegions;
  }

  /** The number of regions before the first uncovered one. */
  get coveredRegions(): number {
    return this.uncovered.count === 0 ? this.mirror.regions : this.uncovered.next(0);
  }

  /** The covered prefix for the next superblock update, in sectors. */
  get durableSectors(): number {
    return Math.min(this.mirror.sectors, this.prefix.durable * this.mirror.regionSectors);
  }

  /** True if all regions are covered, but only a further flush allows the superblock to say so. */
  get needsFlush(): boolean {
    return this.uncovered.count === 0 && this.prefix.durable < this.mirror.regions;
  }

  isUnsettled(region: number): boolean {
    return this.suspect.test(region) || this.uncovered.test(region);
  }

  /** Records that written blocks in the regions `first` to `last` may have no checksum. */
  uncover(first: number, last: number): void {
    const { prefix, mirror } = this;
    this.lossCount += 1;
    this.disputed.clearRange(first, last);
    for (let region = last; region >= first; region -= 1) {
      if (mirror.dirtyLog.readsZeros(region)) continue;
      this.uncovered.setRange(region, region);
      prefix.written = Math.min(prefix.written, region);
    }
    prefix.flushing = Math.min(prefix.flushing, prefix.written);
    prefix.durable = Math.min(prefix.durable, prefix.written);
  }

  /**
   * Makes a dirty region suspect. A clean region is left alone, because its data and its checksums
   * were durable when it became clean and have not changed since.
   */
  distrust(region: number): void {
    if ((this.mirror.dirtyLog.dirtyState.states[region] ?? 0) >= DIRTY_STATE.DIRTY)
      this.suspect.setRange(region, region);
  }

  /** Records that the region has been settled, except for any disputed blocks. */
  onSettled(region: number, isDisputed: boolean): void {
    this.suspect.clear(region);
    if (isDisputed) {
      this.uncover(region, region);
      this.disputed.setRange(region, region);
    } else this.uncovered.clear(region);
  }

  /**
   * Starts a writeback of all pending checksums. Pass the result to `onWrittenBack` once that
   * writeback has succeeded.
   */
  beginWriteback(): { readonly regions: number; readonly lossCount: number } {
    return { regions: this.coveredRegions, lossCount: this.lossCount };
  }

  onWrittenBack({ regions, lossCount }: ReturnType<ChecksumCoverage['beginWriteback']>): void {
    if (lossCount === this.lossCount) this.prefix.written = regions;
  }

  onFlushStarted(): void {
    this.prefix.flushing = this.prefix.written;
  }

  /** Records a successful flush. Returns true if the whole mirror has just become covered. */
  onFlushed(): boolean {
    const { prefix } = this;
    const isNews = prefix.durable < prefix.flushing;
    prefix.durable = prefix.flushing;
    return isNews && prefix.durable === this.mirror.regions;
  }

  /** Returns the fraction, from 0 to 1, of the written regions that are settled. */
  computeFraction(): number {
    const { mirror, suspect, uncovered } = this;
    if (suspect.count === 0 && uncovered.count === 0) return 1;
    let written = 0;
    let unsettled = 0;
    for (let region = 0; region < mirror.regions; region += 1) {
      if (mirror.dirtyLog.readsZeros(region)) continue;
      written += 1;
      if (this.isUnsettled(region)) unsettled += 1;
    }
    return written === 0 ? 1 : 1 - unsettled / written;
  }
}
