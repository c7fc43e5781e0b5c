/*
 * Tracks the space of a mirror that has not been zeroed yet (../zeroing/README.md). Such space reads as
 * zeros, although the legs still hold their former content there.
 *
 * The zeroed part of a region is one interval of whole eighths. A region's *code* is the upper six bits of
 * its state byte on disk (../format.md): three bits count the unzeroed eighths before that interval, and
 * three bits those after it.
 */

import type { ReadMask } from '../../dm-io/client.ts';
import { packUnzeroed, UNZEROED, unpackHead, unpackTail } from '../format/bitmap-format.ts';
import { UNIT_SECTORS, type SectorRange } from '../format/layout.ts';

const PARTS = 8;

/** The unzeroed space of one mirror. A range is given as [from, end), in sectors. */
export class UnzeroedMap implements ReadMask {
  /** The number of sectors that are not zeroed. */
  sectors = 0;
  private readonly regionSectors: number;
  /** The unit of zeroing: an eighth of a region, but at least the largest block size of a leg. */
  private readonly grainSectors: number;
  private mirrorSectors = 0;
  private codes: Uint8Array;

  /** `codes` has the code of each region. Without it, everything is zeroed. */
  constructor(mirrorSectors: number, regionSectors: number, codes: Uint8Array = new Uint8Array(0)) {
    this.regionSectors = regionSectors;
    this.grainSectors = Math.min(regionSectors, Math.max(UNIT_SECTORS, regionSectors / PARTS));
    this.codes = codes;
    this.resize(mirrorSectors, Infinity);
  }

  /** Changes the size of the mirror. The regions from `firstUnzeroed` on, which must be new, are unzeroed. */
  resize(mirrorSectors: number, firstUnzeroed: number): void {
    const regions = Math.ceil(mirrorSectors / this.regionSectors);
    const oldCodes = this.codes.subarray(0, regions);
    this.mirrorSectors = mirrorSectors;
    this.codes = new Uint8Array(regions).fill(UNZEROED.WHOLE, Math.min(regions, firstUnzeroed));
    this.codes.set(oldCodes);
    // The end of the mirror can cut off the last region's zeroed or unzeroed part.
    const last = regions - 1;
    this.codes[last] = this.encode(last, this.getZeroedStart(last), this.getZeroedEnd(last));
    this.sectors = 0;
    for (let region = 0; region < regions; region += 1)
      if (this.codes[region] !== UNZEROED.NONE) this.sectors += this.countInRegion(region);
  }

  getCode(region: number): number {
    return this.codes[region] ?? UNZEROED.NONE;
  }

  /** Returns true if no part of the region is zeroed. No client has then written to the region. */
  isWhole(region: number): boolean {
    return this.codes[region] === UNZEROED.WHOLE;
  }

  /** Returns the number of zeroed sectors at the start of the range. Those beyond the data count as zeroed. */
  countStored(sector: number, sectors: number): number {
    if (this.sectors === 0) return sectors;
    const end = Math.min(sector + sectors, this.mirrorSectors);
    for (let at = sector; at < end;) {
      const region = Math.floor(at / this.regionSectors);
      const zeroedEnd = this.getZeroedEnd(region);
      if (at < this.getZeroedStart(region) || at >= zeroedEnd) return at - sector;
      at = zeroedEnd;
    }
    return sectors;
  }

  /** Returns the number of unzeroed sectors at the start of the range. */
  countMasked(sector: number, sectors: number): number {
    if (this.sectors === 0) return 0;
    const end = Math.min(sector + sectors, this.mirrorSectors);
    let at = sector;
    while (at < end) {
      const region = Math.floor(at / this.regionSectors);
      if (at < this.getZeroedEnd(region) && !this.isWhole(region)) {
        at = Math.max(at, this.getZeroedStart(region));
        break;
      }
      at = this.getRegionEnd(region);
    }
    return Math.max(0, Math.min(at, end) - sector);
  }

  /** Returns the number of zeroed sectors that directly precede `sector`, up to `limit`. */
  countZeroedBefore(sector: number, limit: number): number {
    let at = sector;
    while (at > 0 && sector - at < limit) {
      const region = Math.floor((at - 1) / this.regionSectors);
      if (at <= this.getZeroedStart(region) || at > this.getZeroedEnd(region)) break;
      at = this.getZeroedStart(region);
    }
    return Math.min(limit, sector - at);
  }

  /**
   * Plans to zero at least [from, end), and returns the ranges that this takes, in ascending order.
   * @param planned the codes that earlier calls have planned, by region. The method adds its own.
   */
  plan(from: number, end: number, planned: Map<number, number>): SectorRange[] {
    const { grainSectors, regionSectors } = this;
    const first = from - (from % grainSectors);
    const limit = Math.min(this.mirrorSectors, Math.ceil(end / grainSectors) * grainSectors);
    const ranges: { firstSector: number; sectors: number }[] = [];
    const add = (start: number, stop: number): void => {
      const previous = ranges.at(-1);
      if (start >= stop) return;
      if (previous === undefined || previous.firstSector + previous.sectors < start)
        ranges.push({ firstSector: start, sectors: stop - start });
      else previous.sectors += stop - start;
    };
    for (
      let region = Math.floor(first / regionSectors);
      region * regionSectors < limit;
      region += 1
    ) {
      const code = planned.get(region) ?? this.getCode(region);
      const start = Math.max(first, region * regionSectors);
      const stop = Math.min(limit, this.getRegionEnd(region));
      const oldStart = code === UNZEROED.WHOLE ? start : this.getZeroedStart(region, code);
      const oldEnd = code === UNZEROED.WHOLE ? start : this.getZeroedEnd(region, code);
      if (oldStart <= start && stop <= oldEnd) continue;
      add(start, oldStart);
      add(oldEnd, stop);
      planned.set(region, this.encode(region, Math.min(start, oldStart), Math.max(stop, oldEnd)));
    }
    return ranges;
  }

  /** Sets the code of a region to one from `plan`, or to `UNZEROED.WHOLE`. */
  setCode(region: number, code: number): void {
    this.sectors -= this.countInRegion(region);
    this.codes[region] = code;
    this.sectors += this.countInRegion(region);
  }

  private countInRegion(region: number): number {
    const zeroedSectors = Math.max(0, this.getZeroedEnd(region) - this.getZeroedStart(region));
    return this.getRegionEnd(region) - region * this.regionSectors - zeroedSectors;
  }

  private getRegionEnd(region: number): number {
    return Math.min(this.mirrorSectors, (region + 1) * this.regionSectors);
  }

  /** The start is above the end if nothing is zeroed. */
  private getZeroedStart(region: number, code = this.getCode(region)): number {
    if (code === UNZEROED.WHOLE) return Infinity;
    return region * this.regionSectors + this.toSectors(unpackHead(code));
  }

  private getZeroedEnd(region: number, code = this.getCode(region)): number {
    if (code === UNZEROED.WHOLE) return 0;
    const end = (region + 1) * this.regionSectors - this.toSectors(unpackTail(code));
    return Math.min(this.mirrorSectors, end);
  }

  private toSectors(parts: number): number {
    return Math.floor((parts * this.regionSectors) / PARTS / this.grainSectors) * this.grainSectors;
  }

  private encode(region: number, start: number, end: number): number {
    if (start >= end) return UNZEROED.WHOLE;
    const partSectors = this.regionSectors / PARTS;
    const tailSectors = end === this.mirrorSectors ? 0 : (region + 1) * this.regionSectors - end;
    return packUnzeroed((start % this.regionSectors) / partSectors, tailSectors / partSectors);
  }
}
