import { ERRNO } from '../../base/errno.ts';
import { MAX_LEGS, type Leg } from '../legs/leg.ts';
import type { Mirror } from '../state.ts';
import { CHECKSUM_BLOCK_SECTORS } from '../checksums/block-checksum.ts';

/** A region with so many blocks that nobody can read is left as it is: a dead disk has no others. */
const MAX_BAD_BLOCKS = 64;

/** All members, if the servers of all are out of reach: nobody can be copied from. */
export function listLegsIfAllUnreachable({ legs }: Mirror): readonly Leg[] {
  const inSyncLegs = legs.filter(({ state }) => state === 'in-sync');
  return inSyncLegs.every(({ isUnreachable }) => isUnreachable) ? inSyncLegs : [];
}

/**
 * Chooses from whom a piece of a region is copied, and its length: each leg is tried once at each length. Where no
 * leg can read a piece a shorter one is tried, down to a block; behind it pieces grow again.
 */
export class CopySourceSelector {
  /** Sectors of the piece that `aim` has chosen. */
  chunkSectors = 0;
  /** First sectors of the region's blocks that nobody could read. */
  badBlocks: number[] = [];
  /** The server of one was out of reach. */
  sawDisconnect = false;
  private readonly mirror: Mirror;
  private maxSectors = 0;
  private limitSectors = 0;
  /** One was ruled out for another reason: it may be good for a shorter piece. */
  private sawIoError = false;
  /** It showed what its checksum does not say. A part of a block has none, so there is no shorter piece. */
  private sawCorruption = false;
  private readonly tried = new Uint8Array(MAX_LEGS);
  /** They had no room for what another leg holds, so one of them was to be the source instead. */
  private noSpaceLegs: readonly Leg[] = [];

  constructor(mirror: Mirror) {
    this.mirror = mirror;
  }

  /** Another region, in pieces of at most so many sectors. */
  begin(maxSectors: number): void {
    this.maxSectors = maxSectors;
    this.limitSectors = maxSectors;
    this.badBlocks = [];
    this.sawDisconnect = false;
    this.resetAttempts();
  }

  /** The piece is done. */
  nextChunk(): void {
    this.limitSectors = Math.min(this.maxSectors, 2 * this.limitSectors);
    this.resetAttempts();
  }

  /** A piece of so many sectors was too long. */
  halveChunk(sectors: number): void {
    this.limitSectors = this.mirror.halveLength(sectors);
    this.resetAttempts();
  }

  private resetAttempts(): void {
    this.sawIoError = false;
    this.sawCorruption = false;
    this.tried.fill(0);
    this.noSpaceLegs = [];
  }

  /** Of a piece that begins so many sectors before the region's end. */
  getChunkSectors(remainingSectors: number): number {
    return Math.min(this.limitSectors, remainingSectors);
  }

  /** Nobody is left but those whose servers are out of reach. */
  get areAllUnreachable(): boolean {
    return this.sawDisconnect && !this.sawIoError;
  }

  /** The source of the next piece; null: nobody can read even its first block. */
  planChunk(region: number, isInconsistent: boolean, remainingSectors: number): Leg | null {
    for (;;) {
      this.chunkSectors = this.getChunkSectors(remainingSectors);
      const leg = this.chooseLeg(region, isInconsistent);
      const minSectors = this.sawCorruption ? CHECKSUM_BLOCK_SECTORS : this.mirror.blockSectors;
      if (leg !== null || this.areAllUnreachable || this.chunkSectors <= minSectors) return leg;
      this.halveChunk(this.chunkSectors);
    }
  }

  /** In doubt any member will do; else a good leg, or a member that failed to read some of it. */
  chooseLeg(region: number, isInconsistent: boolean): Leg | null {
    if (isInconsistent) return this.mirror.chooseFallbackLeg(this.tried);
    const good = this.mirror.chooseReadLeg(region, region, this.tried);
    return good ?? this.mirror.chooseFallbackLeg(this.tried);
  }

  /** It cannot be the source. */
  exclude(leg: Leg, errno: number): void {
    this.tried[leg.slot] = 1;
    if (errno === ERRNO.ENOTCONN) this.sawDisconnect = true;
    else this.sawIoError = true;
    if (errno === ERRNO.EILSEQ) this.sawCorruption = true;
  }

  /** Nobody can read the block that begins there. False: nor, most likely, what lies behind it. */
  skipBadBlock(sector: number): boolean {
    this.badBlocks.push(sector);
    return this.badBlocks.length < MAX_BAD_BLOCKS && !this.sawDisconnect;
  }

  addNoSpaceLegs(legs: readonly Leg[]): void {
    this.noSpaceLegs = [...this.noSpaceLegs, ...legs];
  }

  /**
   * Nobody is left to be the source. Those who had no room can be neither source nor copy: they go, and
   * whom it was read from is the source after all. True: try again.
   */
  failNoSpaceLegs(): boolean {
    const legs = new Set(this.noSpaceLegs);
    this.resetAttempts();
    let anyEjected = false;
    for (const leg of legs) {
      if (leg.isActive && this.mirror.legErrors.failLeg(leg, 'resync', ERRNO.ENOSPC))
        anyEjected = true;
    }
    return anyEjected;
  }
}
