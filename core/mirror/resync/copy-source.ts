import { ERRNO } from '../../base/errno.ts';
import { MAX_LEGS, type Leg } from '../legs/leg.ts';
import type { Mirror } from '../state.ts';
import { BLOCK_SECTORS } from '../checksums/block-checksum.ts';

/** A region with so many blocks that nobody can read is left as it is: a dead disk has no others. */
const MOST_GAPS = 64;

/** All members, if the servers of all are out of reach: nobody can be copied from. */
export function awayOf({ legs }: Mirror): readonly Leg[] {
  const members = legs.filter(({ state }) => state === 'in-sync');
  return members.every(({ isAway }) => isAway) ? members : [];
}

/**
 * Chooses from whom a piece of a region is copied, and its length: each leg is tried once at each length. Where no
 * leg can read a piece a shorter one is tried, down to a block; behind it pieces grow again.
 */
export class CopySource {
  /** Sectors of the piece that `aim` has chosen. */
  length = 0;
  /** First sectors of the region's blocks that nobody could read. */
  gaps: number[] = [];
  /** The server of one was out of reach. */
  isCutOff = false;
  private readonly set: Mirror;
  private most = 0;
  private longest = 0;
  /** One was ruled out for another reason: it may be good for a shorter piece. */
  private isBad = false;
  /** It showed what its checksum does not say. A part of a block has none, so there is no shorter piece. */
  private isRotten = false;
  private readonly tried = new Uint8Array(MAX_LEGS);
  /** They had no room for what another leg holds, so one of them was to be the source instead. */
  private roomless: readonly Leg[] = [];

  constructor(set: Mirror) {
    this.set = set;
  }

  /** Another region, in pieces of at most so many sectors. */
  begin(most: number): void {
    this.most = most;
    this.longest = most;
    this.gaps = [];
    this.isCutOff = false;
    this.forget();
  }

  /** The piece is done. */
  nextPiece(): void {
    this.longest = Math.min(this.most, 2 * this.longest);
    this.forget();
  }

  /** A piece of so many sectors was too long. */
  shorten(sectors: number): void {
    this.longest = this.set.halfOf(sectors);
    this.forget();
  }

  private forget(): void {
    this.isBad = false;
    this.isRotten = false;
    this.tried.fill(0);
    this.roomless = [];
  }

  /** Of a piece that begins so many sectors before the region's end. */
  lengthOf(rest: number): number {
    return Math.min(this.longest, rest);
  }

  /** Nobody is left but those whose servers are out of reach. */
  get isOutOfReach(): boolean {
    return this.isCutOff && !this.isBad;
  }

  /** The source of the next piece; null: nobody can read even its first block. */
  aim(region: number, isDoubtful: boolean, rest: number): Leg | null {
    for (;;) {
      this.length = this.lengthOf(rest);
      const leg = this.choose(region, isDoubtful);
      const least = this.isRotten ? BLOCK_SECTORS : this.set.blockSectors;
      if (leg !== null || this.isOutOfReach || this.length <= least) return leg;
      this.shorten(this.length);
    }
  }

  /** In doubt any member will do; else a good leg, or a member that failed to read some of it. */
  choose(region: number, isDoubtful: boolean): Leg | null {
    if (isDoubtful) return this.set.lastResort(this.tried);
    const good = this.set.chooseLeg(region, region, this.tried);
    return good ?? this.set.lastResort(this.tried);
  }

  /** It cannot be the source. */
  ruleOut(leg: Leg, errno: number): void {
    this.tried[leg.slot] = 1;
    if (errno === ERRNO.ENOTCONN) this.isCutOff = true;
    else this.isBad = true;
    if (errno === ERRNO.EILSEQ) this.isRotten = true;
  }

  /** Nobody can read the block that begins there. False: nor, most likely, what lies behind it. */
  leaveOut(sector: number): boolean {
    this.gaps.push(sector);
    return this.gaps.length < MOST_GAPS && !this.isCutOff;
  }

  noteRoomless(legs: readonly Leg[]): void {
    this.roomless = [...this.roomless, ...legs];
  }

  /**
   * Nobody is left to be the source. Those who had no room can be neither source nor copy: they go, and
   * whom it was read from is the source after all. True: try again.
   */
  failRoomless(): boolean {
    const legs = new Set(this.roomless);
    this.forget();
    let isAnyOut = false;
    for (const leg of legs) {
      if (leg.isActive && this.set.legErrors.failLeg(leg, 'resync', ERRNO.ENOSPC)) isAnyOut = true;
    }
    return isAnyOut;
  }
}
