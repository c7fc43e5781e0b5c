import { ERRNO, errnoName } from '../../base/errno.ts';
import { isWriteOnlyEnospc } from '../../block/limits.ts';
import { ioErrorReason, isTruncatedErrno, type Leg, type LegErrorKind } from './leg.ts';
import { holdsLastCopy } from './last-copy.ts';
import { handleLostWrites } from '../io/writeback-errors.ts';
import type { Mirror, WriteFault } from '../state.ts';
import type { LegReason } from '../../base/reasons.ts';

/** As md: more read errors than this within an hour fail the leg. */
const MAX_READ_ERRORS_PER_HOUR = 20;
const HOUR_MS = 3_600_000;

/** What an error of a leg means for the leg: whether it stays, and what it lacks from then on. */
export class LegErrorHandler {
  private readonly mirror: Mirror;

  constructor(mirror: Mirror) {
    this.mirror = mirror;
  }

  /**
   * Counts an error and puts the leg out of the set, unless it is the last member: then it may have
   * lost what it was given since its last good flush, as these are errors of writes with FUA. Not for
   * lack of room: that is no error of a sync.
   */
  failLeg(leg: Leg, kind: LegErrorKind, errno: number): boolean {
    leg.recordError(kind, errno);
    if (this.mirror.ejectLeg(leg, ioErrorReason(kind, errno))) return true;
    if (!isWriteOnlyEnospc(leg.device?.limits, errno)) handleLostWrites(this.mirror, errno);
    return false;
  }

  /**
   * The leg could not be given data. As `failLeg`, but it stays where nobody else can read some region (I10), unless it
   * does not hold what it was given: as one that is being filled it gets every write, and is read where it lacks
   * nothing. False: it stays.
   */
  handleWriteError(leg: Leg, { kind, errno, mayBeFlushError, regions }: WriteFault): boolean {
    const { mirror } = this;
    const hasOtherInSyncLeg = mirror.legs.some(
      (candidate) => candidate !== leg && candidate.state === 'in-sync',
    );
    if (!hasOtherInSyncLeg) {
      if (mayBeFlushError || leg.state !== 'in-sync') return this.failLeg(leg, kind, errno);
      // Nothing is lost with what a copy was to put there.
      leg.recordError(kind, errno);
      return false;
    }
    if (regions !== undefined) leg.outOfSync.setRange(regions.first, regions.last);
    if (mayBeFlushError) this.addUnflushedToOutOfSync(leg);
    const isTruncatedAndRedundant = isTruncatedErrno(errno) && this.isRedundant(leg);
    if (isTruncatedAndRedundant || !holdsLastCopy(mirror, leg))
      return this.failLeg(leg, kind, errno);
    leg.recordError(kind, errno);
    // What is being written, or copied, may have been in the cache that it has lost.
    if (mayBeFlushError) {
      mirror.pendingWrites.addRegionsTo(leg.outOfSync);
      mirror.resync.invalidateAllCopies();
    }
    if (leg.state === 'in-sync') mirror.demoteToResyncing(leg);
    return false;
  }

  private addUnflushedToOutOfSync({ outOfSync }: Leg): void {
    outOfSync.addAll(this.mirror.unflushed);
    outOfSync.addAll(this.mirror.flushingRegions);
  }

  /** It does not answer. False: it is the last member, which is waited for. */
  handleTimeout(leg: Leg, reason: LegReason): boolean {
    if (!this.mirror.ejectLeg(leg, reason)) return false;
    leg.recordError('timeout', ERRNO.ETIMEDOUT);
    return true;
  }

  /**
   * A leg could not read. With another leg good for the range it is healed by rewriting; errors in too
   * many regions put it out. The last copy of a range is never marked (I10).
   */
  handleReadError(leg: Leg, sector: number, sectors: number, errno: number): void {
    const { mirror } = this;
    // Given up on: that was counted when it was.
    if (errno === ERRNO.ETIMEDOUT && !leg.isActive) return;
    leg.recordError('read', errno);
    // Out of reach (`LegHeartbeat`) it holds what it held, and whoever is asked next may be just as gone.
    if (!leg.isActive || errno === ERRNO.ENOTCONN) return;
    const first = mirror.sectorToRegion(sector);
    const last = mirror.sectorToRegion(sector + sectors - 1);
    const hasOtherCopy = mirror.legs.some(
      (candidate) => candidate !== leg && candidate.canRead(first, last),
    );
    // What no leg can read is tried in ever shorter pieces, and again later: that is one error.
    const isNew =
      !leg.outOfSync.anyInRange(first, last) && !leg.unreadableRegions.anyInRange(first, last);
    if (isNew) {
      const logFields = {
        device: mirror.name,
        leg: leg.name,
        sector,
        sectors,
        errno: errnoName(errno),
      };
      mirror.log.warn(
        logFields,
        hasOtherCopy
          ? 'read error; retrying on another leg'
          : 'read error, and no other in-sync leg has the data',
      );
      if (errno === ERRNO.EILSEQ) {
        mirror.emit({ kind: 'leg-corruption', leg: leg.name, sector, isRepairable: hasOtherCopy });
      }
    }
    if (isTruncatedErrno(errno)) {
      // Never rewritten where it stands: a file would grow, and show holes for all else that it has lost.
      if (this.isRedundant(leg)) mirror.ejectLeg(leg, ioErrorReason('read', errno));
      return;
    }
    if (!hasOtherCopy) {
      if (leg.state === 'in-sync') leg.unreadableRegions.setRange(first, last);
      return;
    }
    if (errno === ERRNO.EILSEQ) leg.corruptRegions.setRange(first, last);
    const exceedsLimit = isNew && this.countRecentReadError(leg) > MAX_READ_ERRORS_PER_HOUR;
    if (exceedsLimit && this.hasOtherCompleteLeg(leg))
      mirror.ejectLeg(leg, { code: 'too-many-read-errors' });
    else this.scheduleRewrite(leg, first, last);
  }

  /** It is healed by rewriting. */
  private scheduleRewrite(leg: Leg, first: number, last: number): void {
    const { mirror } = this;
    if (!leg.outOfSync.anyInRange(first, last)) mirror.badBlocks.clearRange(first, last);
    leg.outOfSync.setRange(first, last);
    mirror.resync.kick();
  }

  /** A leg has read what others could not: whose server is out of reach is not waited for. */
  handleUnreachableLegs(sector: number, sectors: number): void {
    const { mirror } = this;
    const first = mirror.sectorToRegion(sector);
    const last = mirror.sectorToRegion(sector + sectors - 1);
    for (const leg of mirror.legs) {
      if (!leg.isUnreachable || !leg.isActive) continue;
      if (this.hasOtherCompleteLeg(leg))
        mirror.ejectLeg(leg, ioErrorReason('read', ERRNO.ENOTCONN));
      else if (leg.canRead(first, last)) this.scheduleRewrite(leg, first, last);
    }
  }

  /** What no leg could read is copied at once where one can again: it may be gone the next moment. */
  retryBadBlocks(sector: number, sectors: number): void {
    const { mirror } = this;
    const last = mirror.sectorToRegion(sector + sectors - 1);
    for (let region = mirror.sectorToRegion(sector); region <= last; region += 1) {
      if (mirror.badBlocks.clearIfRead(region, sector, sectors)) mirror.resync.retryNow();
    }
  }

  /** Somebody has found that the leg ends before it should, which it has not answered yet. */
  handleTruncation(leg: Leg): void {
    this.markTruncated(leg);
    if (leg.isActive) this.handleReadError(leg, 0, 1, ERRNO.ENXIO);
  }

  /** The leg has answered a request with what `isTruncatedErrno` tells. */
  markTruncated(leg: Leg): void {
    if (leg.isTruncated) return;
    leg.isTruncated = true;
    if (leg.isActive) return;
    leg.requireFullResync();
    if (this.mirror.legs.includes(leg)) this.mirror.onLegsChanged();
  }

  /** The leg has failed to flush, and stays: what it was given lately it may not keep (D8). */
  markUnflushedOutOfSync(leg: Leg): void {
    if (leg.state !== 'resyncing') return;
    this.addUnflushedToOutOfSync(leg);
  }

  /** With the one that has just come. */
  private countRecentReadError(leg: Leg): number {
    const nowMs = this.mirror.clock.nowMs();
    if (nowMs - leg.errorWindowStartMs > HOUR_MS) {
      leg.errorWindowStartMs = nowMs;
      leg.recentReadErrors = 0;
    }
    leg.recentReadErrors += 1;
    return leg.recentReadErrors;
  }

  /** Another member, within reach, without a region that it could not read: `leg` holds no last copy. */
  private hasOtherCompleteLeg(leg: Leg): boolean {
    const others = this.listOtherIntactLegs(leg).filter(({ isUnreachable }) => !isUnreachable);
    return others.some(
      ({ outOfSync, unreadableRegions }) => outOfSync.count === 0 && unreadableRegions.count === 0,
    );
  }

  /** The set has what it was given without a leg that has lost an unknown part of it. */
  private isRedundant(leg: Leg): boolean {
    return leg.state === 'resyncing' || this.listOtherIntactLegs(leg).length > 0;
  }

  /** Other members that hold what they were given, as far as anybody knows. */
  private listOtherIntactLegs(leg: Leg): readonly Leg[] {
    return this.mirror.legs.filter(
      (other) => other !== leg && other.state === 'in-sync' && !other.isTruncated,
    );
  }
}
