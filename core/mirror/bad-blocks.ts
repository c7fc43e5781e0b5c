/*
 * The bad block list of a RAID 1 mirror with checksums. A bad block is a 4 KiB block for which no
 * in-sync leg has correct data, because every copy is unreadable or fails verification. So is a block
 * of which the legs hold conflicting versions (checksums/cross-check.ts). The list is part of the superblock.
 *
 * The resync skips a bad block, so a leg can be in sync although it holds arbitrary data there. A
 * listed block is therefore served only if it matches its checksum, even with `--no-verify-reads`
 * and in a region that was dirty during a crash. Without a checksum, it is never served.
 *
 * A block leaves the list in three ways:
 *
 * - A client overwrites the whole block. That write gets FUA, and is acknowledged only after the
 *   superblock update. A crash can thus neither expose the old content nor hide the new content.
 * - Some leg returns data that matches the checksum after all, which then repairs the other legs. Until
 *   that repair, only the checksum exposes their copies, as with any other corruption.
 * - The operator accepts the content of one leg with `dmio scrub --repair --from`.
 */

import { CHECKSUM_BLOCK_SECTORS } from './checksums/block-checksum.ts';
import type { SectorRange } from './format/layout.ts';
import { countBadRangeSlots } from './format/superblock.ts';

/** The number of ranges from which no further block is listed. They take 3 KiB of the superblock. */
const MAX_RANGES = 256;

/** The bad blocks of one mirror, as sorted ranges that neither overlap nor touch. */
export class BadBlockList {
  private current: readonly SectorRange[];
  private readonly requestUpdate: () => void;
  /** The latest listed block that was found to have a conflict, or -1. The superblock omits this. */
  private conflictSector = -1;

  /** `requestUpdate` requests a superblock update for which write acknowledgments wait. */
  constructor(ranges: readonly SectorRange[], requestUpdate: () => void) {
    this.current = ranges;
    this.requestUpdate = requestUpdate;
  }

  get ranges(): readonly SectorRange[] {
    return this.current;
  }

  /** True if some listed block is known to have a conflict. After a restart, a scrub finds that out. */
  get hasConflict(): boolean {
    return this.conflictSector >= 0;
  }

  noteConflict(sector: number): void {
    if (this.overlaps(sector, 1)) this.conflictSector = sector;
  }

  /** Returns the number of sectors at the start of the range that precede the first bad block. */
  countGoodSectors(sector: number, sectors: number): number {
    for (let i = 0; i < this.current.length; i += 1) {
      const range = this.current[i];
      if (range !== undefined && getEnd(range) > sector)
        return Math.min(sectors, Math.max(0, range.firstSector - sector));
    }
    return sectors;
  }

  overlaps(sector: number, sectors: number): boolean {
    return this.countGoodSectors(sector, sectors) < sectors;
  }

  /** Lists the block that contains `sector`. Returns false if the superblock has no space left. */
  add(sector: number, legCount: number): boolean {
    if (this.overlaps(sector, 1)) return true;
    const start = sector - (sector % CHECKSUM_BLOCK_SECTORS);
    const end = start + CHECKSUM_BLOCK_SECTORS;
    const before = this.current.find((range) => getEnd(range) === start);
    const after = this.current.find(({ firstSector }) => firstSector === end);
    const others = this.current.filter((range) => range !== before && range !== after);
    const limit = Math.min(MAX_RANGES, countBadRangeSlots(legCount));
    if ((before ?? after) === undefined && others.length >= limit) return false;
    const merged = toRange(before?.firstSector ?? start, after === undefined ? end : getEnd(after));
    this.current = [...others, merged].sort((a, b) => a.firstSector - b.firstSector);
    this.requestUpdate();
    return true;
  }

  /** Removes the blocks that lie completely within the range. Returns true if any was listed. */
  remove(sector: number, sectors: number): boolean {
    const start = Math.ceil(sector / CHECKSUM_BLOCK_SECTORS) * CHECKSUM_BLOCK_SECTORS;
    const end = sector + sectors - ((sector + sectors) % CHECKSUM_BLOCK_SECTORS);
    if (start >= end || !this.overlaps(start, end - start)) return false;
    this.current = this.current
      .flatMap((range) => [
        toRange(range.firstSector, Math.min(start, getEnd(range))),
        toRange(Math.max(end, range.firstSector), getEnd(range)),
      ])
      .filter((range) => range.sectors > 0);
    if (this.conflictSector >= start && this.conflictSector < end) this.conflictSector = -1;
    this.requestUpdate();
    return true;
  }
}

function getEnd({ firstSector, sectors }: SectorRange): number {
  return firstSector + sectors;
}

function toRange(firstSector: number, end: number): SectorRange {
  return { firstSector, sectors: end - firstSector };
}
