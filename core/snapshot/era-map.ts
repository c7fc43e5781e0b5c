/*
 * The era map in memory: for each chunk, the era of its last write.
 *
 * Making each new era durable before the write would cost a sync for most random writes. The map is
 * therefore saved lazily, and protected by coarse flags that work like a write-intent bitmap. The
 * origin is divided into at most 3,968 extents, so that all flags fit into one sector.
 *
 * - The era of a chunk may change only while the flag of its extent is durably set.
 * - A flag is cleared only after the eras of its extent are durable.
 * - After a crash, the chunks of a flagged extent count as written in the current era (load.ts).
 *
 * A crash can thus add chunks to a changed-block map, but cannot remove any.
 */

import { ERAS_PER_SECTOR, PAYLOAD_BYTES } from './layout.ts';

const MAX_EXTENTS = PAYLOAD_BYTES * 8;
/** After this many flag writes, each further write sets twice as many neighboring flags. */
const WRITES_PER_DOUBLING = 64;
/** A cleaning period with fewer flag writes than this halves the number of neighbors again. */
const QUIET_WRITES = 16;

export const FLAG = {
  CLEAR: 0,
  /** The flag is set in the next write of the flags, but is not known to be durable yet. */
  WANTED: 1,
  DURABLE: 2,
} as const;

/** Tracks the era of each chunk, and which parts of that information are durable. */
export class EraMap {
  readonly eras: Uint32Array;
  /** The size of an extent, which corresponds to whole sectors of the stored map. */
  readonly extentChunks: number;
  readonly flags: Uint8Array;
  /** 1 for each extent that has eras which are not being saved yet. */
  readonly unsaved: Uint8Array;
  /** 1 for each extent in which an era has changed during the current cleaning period. */
  readonly recent: Uint8Array;
  lastWriteEra = 0;
  /** Flags are set in aligned groups of this size, which bounds the syncs of random writes. */
  private groupExtents = 1;
  private writesAtGroupSize = 0;
  private writesInPeriod = 0;

  constructor(chunks: number) {
    this.eras = new Uint32Array(chunks);
    this.extentChunks = ERAS_PER_SECTOR * Math.ceil(chunks / (ERAS_PER_SECTOR * MAX_EXTENTS));
    const extents = Math.ceil(chunks / this.extentChunks);
    this.flags = new Uint8Array(extents);
    this.unsaved = new Uint8Array(extents);
    this.recent = new Uint8Array(extents);
  }

  /** True if the cleaner has nothing to do. */
  get isClean(): boolean {
    const { flags } = this;
    return (
      !flags.includes(FLAG.DURABLE) && !flags.includes(FLAG.WANTED) && !this.unsaved.includes(1)
    );
  }

  getExtent(chunk: number): number {
    return Math.floor(chunk / this.extentChunks);
  }

  /** Returns true if a crash could not hide a write that goes to the chunk now, in era `era`. */
  mayWrite(chunk: number, era: number): boolean {
    return this.eras[chunk] === era || this.flags[this.getExtent(chunk)] === FLAG.DURABLE;
  }

  /** Records in memory that the chunk is written in era `era`. */
  stamp(chunk: number, era: number): void {
    if (this.eras[chunk] === era) return;
    const extent = this.getExtent(chunk);
    this.eras[chunk] = era;
    this.lastWriteEra = era;
    this.unsaved[extent] = 1;
    this.recent[extent] = 1;
  }

  /** Asks for the flags of the chunks `first` to `last`. Returns true if any is not durable yet. */
  wantFlags(first: number, last: number): boolean {
    const { flags, groupExtents } = this;
    let isMissing = false;
    for (let extent = this.getExtent(first); extent <= this.getExtent(last); extent += 1) {
      if (flags[extent] === FLAG.DURABLE) continue;
      isMissing = true;
      const start = extent - (extent % groupExtents);
      const end = Math.min(start + groupExtents, flags.length);
      for (let i = start; i < end; i += 1) if (flags[i] === FLAG.CLEAR) flags[i] = FLAG.WANTED;
    }
    return isMissing;
  }

  /** Records that the flags which `wantFlags` asked for have been written. */
  onFlagsDurable(): void {
    const { flags } = this;
    for (let i = 0; i < flags.length; i += 1) if (flags[i] === FLAG.WANTED) flags[i] = FLAG.DURABLE;
    this.writesInPeriod += 1;
    this.writesAtGroupSize += 1;
    if (this.writesAtGroupSize < WRITES_PER_DOUBLING || this.groupExtents >= flags.length) return;
    this.groupExtents *= 2;
    this.writesAtGroupSize = 0;
  }

  /**
   * Clears the flag of each extent whose eras are durable, except for the recently written extents
   * if `onlyIdle` is true. No save may be in flight. Returns true if any flag has changed.
   */
  clearFlags(onlyIdle: boolean): boolean {
    let hasChanged = false;
    for (let extent = 0; extent < this.flags.length; extent += 1) {
      if (this.flags[extent] === FLAG.CLEAR || this.unsaved[extent] === 1) continue;
      if (onlyIdle && this.recent[extent] === 1) continue;
      this.flags[extent] = FLAG.CLEAR;
      hasChanged = true;
    }
    return hasChanged;
  }

  /** Starts a new cleaning period, in which every extent is idle until one of its eras changes. */
  startPeriod(): void {
    if (this.writesInPeriod < QUIET_WRITES) {
      this.groupExtents = this.isClean ? 1 : Math.ceil(this.groupExtents / 2);
      this.writesAtGroupSize = 0;
    }
    this.writesInPeriod = 0;
    this.recent.fill(0);
  }
}
