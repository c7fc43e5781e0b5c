/*
 * Queries about the allocation state of a device, similar to SEEK_HOLE or NBD_CMD_BLOCK_STATUS. An
 * extent is a run of consecutive sectors with the same state. The result objects are reused, so
 * that a query allocates nothing.
 */

import type { Completion } from './loop.ts';

/** The state of an extent. The values match NBD's `base:allocation` metadata context. */
export const EXTENT_FLAG = {
  /** The extent may contain any data. This answer is always safe. */
  DATA: 0,
  /** No storage is allocated for the extent. */
  HOLE: 1 << 0,
  /** The extent reads as zeros. */
  ZERO: 1 << 1,
} as const;

/**
 * The result of a synchronous query: the length and flags of the extent that starts at the queried
 * sector.
 */
export class Extent {
  sectors = 0;
  flags = 0;
  /** True if a query failed or timed out, so that DATA may be only the safe default. */
  isUnknown = false;

  set(sectors: number, flags: number, isUnknown = false): void {
    this.isUnknown = isUnknown;
    this.sectors = sectors;
    this.flags = flags;
  }
}

/** The maximum number of zero ranges in one result. Any further ranges are reported as data. */
const MAX_ZERO_EXTENTS = 32;

/** The maximum length of one query (1 GiB), chosen to fit the 32-bit length of an NBD request. */
export const MAX_QUERY_SECTORS = 2 ** 21;

export interface ZeroQueryOwner {
  /** Called from the loop, once per query. */
  onZeroQueryDone(query: ZeroQuery): void;
}

/**
 * An asynchronous query for the ranges that read as zeros. The caller sets `sector` and `sectors`
 * (at most MAX_QUERY_SECTORS), and the device adds the ranges.
 */
export class ZeroQuery implements Completion {
  sector = 0;
  sectors = 0;
  /**
   * The number of zero ranges. Range i is [starts[i], ends[i]), in sectors from the start of the
   * device. The ranges are sorted and do not touch.
   */
  count = 0;
  /** How many sectors, from `sector` on, the device has examined. A device may stop early. */
  examinedSectors = 0;
  readonly starts = new Float64Array(MAX_ZERO_EXTENTS);
  readonly ends = new Float64Array(MAX_ZERO_EXTENTS);
  private readonly owner: ZeroQueryOwner;

  constructor(owner: ZeroQueryOwner) {
    this.owner = owner;
  }

  /**
   * Appends the zero range [start, end), which must follow all earlier ranges. A range that starts
   * at the end of the previous range is merged with it. Any other range is silently dropped if
   * MAX_ZERO_EXTENTS ranges are already stored.
   */
  add(start: number, end: number): void {
    if (this.count > 0 && this.ends[this.count - 1] === start) this.ends[this.count - 1] = end;
    else if (this.count < MAX_ZERO_EXTENTS) {
      this.starts[this.count] = start;
      this.ends[this.count] = end;
      this.count += 1;
    }
  }

  getExtent(sector: number, sectors: number, extent: Extent): void {
    const limit = sector + sectors;
    for (let i = 0; i < this.count; i += 1) {
      const start = this.starts[i]!;
      const end = this.ends[i]!;
      if (end <= sector) continue;
      if (start <= sector) extent.set((end < limit ? end : limit) - sector, EXTENT_FLAG.ZERO);
      else extent.set((start < limit ? start : limit) - sector, EXTENT_FLAG.DATA);
      return;
    }
    extent.set(sectors, EXTENT_FLAG.DATA);
  }

  /** The sector at which the result ends. Later sectors may be zeros although no range lists them. */
  get knownEnd(): number {
    const isFull = this.count === MAX_ZERO_EXTENTS;
    return isFull ? this.ends[this.count - 1]! : this.sector + this.examinedSectors;
  }

  complete(): void {
    this.owner.onZeroQueryDone(this);
  }
}

/**
 * The allocation state of the start of a range, from `fetchAllocation`. Each part of the state was
 * true at some time during the fetch. It is valid only until the callback returns.
 */
export interface FetchedAllocation {
  /** The end of the described range, which has at least one sector. */
  readonly endSector: number;
  /** Works like `ExtentSource.getAllocation`, for a range that ends at `endSector` or earlier. */
  getAllocation(sector: number, sectors: number, extent: Extent): void;
}

export type FetchCallback = (fetched: FetchedAllocation) => void;

/**
 * Optional methods through which a device describes its sectors. If `getAllocation` or
 * `queryZeroes` is absent, callers assume that all sectors contain data. If `getMirrorState` is
 * absent, the device is not a mirror.
 */
export interface ExtentSource {
  /**
   * Stores in `extent` the allocation state at `sector`, without doing any I/O. The extent has 1 to
   * `sectors` sectors and lies within the device. ZERO guarantees that a READ submitted now would
   * return zeros, but the next write may change that.
   */
  getAllocation?(sector: number, sectors: number, extent: Extent): void;
  /**
   * Asks other hosts for an allocation state that `getAllocation` cannot know, and calls `done` from
   * the loop. Returns false instead, and never calls `done`, if there is nothing to ask.
   */
  fetchAllocation?(sector: number, sectors: number, done: FetchCallback): boolean;
  /**
   * Finds zero ranges on a device that needs I/O to answer. The device owns the query until it
   * completes the query with `loop.defer(query)`, which the device must do even after an error. An
   * empty result means that nothing is known.
   */
  queryZeroes?(query: ZeroQuery): void;
  /**
   * Works like `getAllocation`, but the flags describe the synchronization of a RAID 1 mirror, such
   * as dirty or out of sync. core/mirror/block-status.ts defines the flags.
   */
  getMirrorState?(sector: number, sectors: number, extent: Extent): void;
}
