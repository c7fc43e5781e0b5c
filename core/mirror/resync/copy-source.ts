/*
 * Chooses the source leg and the chunk size while the resync of a RAID 1 mirror copies one region
 * (region-copy.ts).
 *
 * A bad block is a block that no leg can read.
 */

import { ERRNO } from '../../base/errno.ts';
import { isMediaErrno, MAX_LEGS, type Leg } from '../legs/leg.ts';
import { STALL_MS } from '../legs/slow-legs.ts';
import type { ResyncContext } from '../state.ts';
import { CHECKSUM_BLOCK_SECTORS } from '../checksums/block-checksum.ts';
import type { SectorRange } from '../format/layout.ts';
import type { ResyncOutcome } from '../../base/events.ts';

/**
 * The number of unreadable logical blocks at which the copy of a region is given up, because the
 * disk is then probably unreadable throughout. With checksums, the limit applies only until
 * something in the region has been read.
 */
const MAX_BAD_BLOCKS = 64;

/**
 * Tries each leg once for a chunk. If no leg can read the chunk, its size is halved and all legs
 * are tried again, down to a single block. The size doubles again after each completed chunk.
 *
 * A hard disk blocks for 7 to 120 seconds in each failed read. After such a slow error, the rest of the
 * region is therefore read in checksum blocks, so that each bad one fails only once. The same happens before
 * a leg of a worse rank replaces the source of an inconsistent region, so that the leg supplies no more
 * than the preferred leg cannot read.
 */
export class CopySourceSelector {
  chunkSectors = 0;
  /** The first sector of each bad block found in the region. */
  skippedBlocks: number[] = [];
  /** True if a read in this region has failed because a leg's server was unreachable. */
  sawDisconnect = false;
  /** True if some leg has returned data from this region, even if that data was corrupt. */
  sawData = false;
  private readonly mirror: ResyncContext;
  private maxSectors = 0;
  private limitSectors = 0;
  /**
   * True if a leg was excluded from this chunk for a reason other than a lost connection. A smaller
   * chunk may then succeed.
   */
  private sawIoError = false;
  /**
   * True if a leg's data for this chunk failed checksum verification. The chunk must then not
   * shrink below one checksum block, because a partial block cannot be verified.
   */
  private sawCorruption = false;
  private sawSlowError = false;
  private plannedMs = 0;
  /** Nonzero for the slot (leg number) of each leg that is excluded from this chunk. */
  private readonly tried = new Uint8Array(MAX_LEGS);
  /**
   * The legs that returned ENOSPC when this chunk was written to them. In an inconsistent region,
   * the resync then tries to copy in the other direction, from one of these legs.
   */
  private noSpaceLegs: readonly Leg[] = [];

  constructor(mirror: ResyncContext) {
    this.mirror = mirror;
  }

  begin(maxSectors: number): void {
    this.maxSectors = maxSectors;
    this.limitSectors = maxSectors;
    this.skippedBlocks = [];
    this.sawDisconnect = false;
    this.sawData = false;
    this.resetAttempts();
  }

  nextChunk(): void {
    this.limitSectors = Math.min(this.maxSectors, 2 * this.limitSectors);
    this.resetAttempts();
  }

  /** Restarts the current chunk with about half of `sectors`, and makes all legs eligible again. */
  halveChunk(sectors: number): void {
    this.limitSectors = Math.min(this.maxSectors, this.mirror.halveLength(sectors));
    this.resetAttempts();
  }

  private resetAttempts(): void {
    this.sawIoError = false;
    this.sawCorruption = false;
    this.sawSlowError = false;
    this.tried.fill(0);
    this.noSpaceLegs = [];
  }

  /** Returns the length of a chunk that starts `remainingSectors` before the end of the region. */
  getChunkSectors(remainingSectors: number): number {
    return Math.min(this.limitSectors, remainingSectors);
  }

  /**
   * True if a read in this region has failed because a leg's server was unreachable, and the
   * current chunk has had no other kind of error. A smaller chunk would then not help. This does
   * not check that every leg has been tried.
   */
  get sawOnlyDisconnects(): boolean {
    return this.sawDisconnect && !this.sawIoError;
  }

  /**
   * Returns the source for the next read and sets `chunkSectors`, halving the chunk if all legs
   * have been tried. Returns null if no leg can read even the first block, or if the legs are
   * unreachable.
   */
  planChunk(region: number, isInconsistent: boolean, remainingSectors: number): Leg | null {
    this.plannedMs = this.mirror.clock.nowMs();
    for (;;) {
      this.chunkSectors = this.getChunkSectors(remainingSectors);
      const leg = this.chooseLeg(region, isInconsistent);
      if (isInconsistent && this.chunkSectors > CHECKSUM_BLOCK_SECTORS && this.isOutranked(leg)) {
        this.maxSectors = CHECKSUM_BLOCK_SECTORS;
        this.halveChunk(this.chunkSectors);
        continue;
      }
      const isBlockLost = this.sawSlowError && this.isLostAsWhole(remainingSectors);
      const minSectors =
        this.sawCorruption || isBlockLost ? CHECKSUM_BLOCK_SECTORS : this.mirror.blockSectors;
      if (leg !== null || this.sawOnlyDisconnects || this.chunkSectors <= minSectors) return leg;
      if (this.sawSlowError) this.maxSectors = Math.min(this.maxSectors, CHECKSUM_BLOCK_SECTORS);
      this.halveChunk(this.chunkSectors);
    }
  }

  /** Returns true if an in-sync leg of a better rank has failed on this chunk, but is reachable. */
  private isOutranked(source: Leg | null): boolean {
    if (source === null || !this.sawIoError) return false;
    return this.mirror.legs.some(({ state, rank }) => state === 'in-sync' && rank < source.rank);
  }

  /**
   * Returns true if a chunk of one checksum block is not worth splitting, because no other leg could
   * supply the unreadable part, and the whole block will be listed as bad.
   */
  private isLostAsWhole(remainingSectors: number): boolean {
    const { checksums, legs, sectors } = this.mirror;
    const isAligned = [sectors, remainingSectors].every((n) => n % CHECKSUM_BLOCK_SECTORS === 0);
    const sources = legs.filter(({ slot }) => this.tried[slot] !== 0);
    return checksums !== null && isAligned && sources.length === 1;
  }

  /**
   * Returns a leg that has not been excluded from this chunk, or null. Any in-sync leg will do for
   * an inconsistent region. Otherwise this prefers a leg whose data for the region is known to be
   * up to date, and falls back to an in-sync leg that has had a read error in the region.
   */
  chooseLeg(region: number, isInconsistent: boolean): Leg | null {
    if (isInconsistent) return this.mirror.chooseFallbackLeg(this.tried);
    const good = this.mirror.chooseReadLeg(region, region, this.tried);
    return good ?? this.mirror.chooseFallbackLeg(this.tried);
  }

  /** Excludes a leg as the source of this chunk because of `errno`. */
  exclude(leg: Leg, errno: number): void {
    this.tried[leg.slot] = 1;
    if (errno === ERRNO.DISCONNECTED) this.sawDisconnect = true;
    else this.sawIoError = true;
    if (errno === ERRNO.BAD_CHECKSUM) this.sawCorruption = true;
    else if (isMediaErrno(errno) && this.mirror.clock.nowMs() - this.plannedMs >= STALL_MS)
      this.sawSlowError = true;
  }

  /**
   * Records the bad block at `sector`. Returns false if the rest of the region is not worth trying,
   * because there are too many bad blocks or a leg was unreachable.
   */
  skipBadBlock(sector: number): boolean {
    this.skippedBlocks.push(sector);
    const isUnlimited = this.sawData && this.mirror.checksums !== null;
    return (isUnlimited || this.skippedBlocks.length < MAX_BAD_BLOCKS) && !this.sawDisconnect;
  }

  addNoSpaceLegs(legs: readonly Leg[]): void {
    this.noSpaceLegs = [...this.noSpaceLegs, ...legs];
  }

  /**
   * Tries to mark the legs that returned ENOSPC as failed. Called when no source is left, which
   * means that those legs can neither store the chunk nor supply it. Also forgets which legs have
   * been tried as the source of this chunk.
   *
   * Returns true if a leg was failed or demoted, in which case the caller retries the chunk from
   * the original source.
   */
  failNoSpaceLegs(): boolean {
    const legs = new Set(this.noSpaceLegs);
    this.resetAttempts();
    let hasChanged = false;
    for (const leg of legs) {
      const { state, isActive } = leg;
      const fault = { kind: 'resync', errno: ERRNO.ENOSPC, mayBeFlushError: false } as const;
      if (isActive) this.mirror.legErrors.handleWriteError(leg, fault);
      hasChanged ||= leg.state !== state;
    }
    return hasChanged;
  }
}

/*
 * Collects the ranges that no leg of a RAID 1 mirror could read during one run of the resync. The
 * `resync-finished` event lists them, so that the administrator knows which data has to be
 * restored.
 */

/**
 * The maximum number of ranges in the event. One more range is stored, to show that the list is
 * incomplete.
 */
const MAX_LISTED_RANGES = 4;

/** The first few unreadable ranges of a resync. */
export class UnreadableRangeReport {
  private ranges: SectorRange[] = [];

  add(firstSector: number, sectors: number): void {
    const isKnown = (known: SectorRange): boolean =>
      known.firstSector <= firstSector && firstSector < known.firstSector + known.sectors;
    if (this.ranges.some(isKnown)) return;
    const adjacentIndex = this.ranges.findIndex(
      (existing) => existing.firstSector + existing.sectors === firstSector,
    );
    const range = this.ranges[adjacentIndex];
    if (range !== undefined)
      this.ranges[adjacentIndex] = { ...range, sectors: range.sectors + sectors };
    else if (this.ranges.length <= MAX_LISTED_RANGES) this.ranges.push({ firstSector, sectors });
  }

  clear(): void {
    this.ranges = [];
  }

  /**
   * Returns the fields of the `resync-finished` event. `skippedRegions` counts the regions that
   * could not be resynced. `unreachableLegs` lists the in-sync legs if none of them can be reached,
   * and is otherwise empty.
   */
  outcome(skippedRegions: number, unreachableLegs: readonly Leg[]): ResyncOutcome {
    return {
      skippedRegions,
      unreadable: this.ranges.slice(0, MAX_LISTED_RANGES),
      hasMoreUnreadable: this.ranges.length > MAX_LISTED_RANGES,
      unreachableLegs: unreachableLegs.map(({ name }) => name),
    };
  }

  /** A value that changes whenever the reported ranges do. It is empty if there are none. */
  get fingerprint(): string {
    return this.ranges
      .map(({ firstSector, sectors }, i) =>
        i < MAX_LISTED_RANGES ? `${firstSector}+${sectors}` : '',
      )
      .join();
  }
}
