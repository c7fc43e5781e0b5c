/*
 * Decides what an I/O error means for a leg of a RAID 1 mirror: whether the leg is ejected, and
 * which of its regions need a resync.
 *
 * A write error, a flush error or a timeout normally ejects the leg, whereas a read error is
 * repaired by rewriting the region from another leg. The last in-sync leg is never ejected. A leg
 * with the only readable copy of some region is kept too (invariant I10), unless the leg is
 * truncated. Such a leg has turned out to be too small, or to be a different NBD export than
 * before, so none of its content can be trusted.
 */

import { getItem } from '../../base/assert.ts';
import { ERRNO, errnoName } from '../../base/errno.ts';
import { isEnospcWithoutLoss } from '../../block/limits.ts';
import {
  ioErrorReason,
  isMediaErrno,
  isTruncatedErrno,
  type Leg,
  type LegErrorKind,
} from './leg.ts';
import { REQ_OP } from '../../block/op.ts';
import { STALL_MS } from './slow-legs.ts';
import { holdsLastCopy } from './last-copy.ts';
import { handleLostWrites } from '../writeback-errors.ts';
import type { LegErrorContext, WriteFault, MirrorBase } from '../state.ts';
import type { LegReason } from '../../base/reasons.ts';

/** The default of `MirrorSettings.maxReadErrors`, which is also the default of md. */
const MAX_READ_ERRORS_PER_HOUR = 20;
/** The number of `leg-corruption` events for one leg until a scrub has checked the whole leg. */
const MAX_CORRUPTION_EVENTS = 20;

/** Returns the reason for ejecting a leg. A disk that has failed a flush must not look like a network problem. */
function describeIoError(leg: Leg, kind: LegErrorKind, errno: number): LegReason {
  const flushErrno = errno === ERRNO.DISCONNECTED ? (leg.device?.remote?.flushErrno ?? 0) : 0;
  return flushErrno === 0 ? ioErrorReason(kind, errno) : ioErrorReason('flush', flushErrno);
}

/** Returns false if a remote leg has merely not answered a read, which says nothing about its sectors. */
function mayBeBadSector(leg: Leg, errno: number): boolean {
  return isMediaErrno(errno) || leg.device?.remote === undefined;
}

/** Applies the error policy to the legs of one mirror. */
export class LegErrorHandler {
  private readonly mirror: LegErrorContext;

  constructor(mirror: LegErrorContext) {
    this.mirror = mirror;
  }

  private failLeg(leg: Leg, kind: LegErrorKind, errno: number): boolean {
    leg.health.recordError(kind, errno);
    if (this.mirror.transitions.ejectLeg(leg, describeIoError(leg, kind, errno))) return true;
    if (!isEnospcWithoutLoss(leg.device?.limits, errno)) handleLostWrites(this.mirror, errno);
    return false;
  }

  /**
   * Handles a failed write or flush on an active leg, normally by ejecting the leg. Returns true if
   * the leg was ejected. The last in-sync leg stays, and if the error may come from a flush, its
   * unflushed writes are treated as lost.
   *
   * A leg with the only readable copy of some region is kept as a resyncing leg, so that the leg
   * still receives writes and serves its current regions. The regions that the error may have
   * affected become out of sync. A truncated leg is ejected even then, if the leg is already
   * resyncing or another in-sync leg is not truncated.
   *
   * A superblock may list a leg as active only if the leg stores it (invariant D2). A leg that is
   * kept after a failed metadata write is therefore evacuated: recorded as failed now, and ejected
   * by `finishEvacuations`. If another host could start from the leg, the mirror must not continue
   * without its superblock, so the leg is ejected and I/O waits for its return (fencing.ts).
   */
  handleWriteError(leg: Leg, fault: WriteFault): boolean {
    const { kind, errno, mayBeFlushError, regions, isMetadata = false } = fault;
    const { mirror } = this;
    const hasOtherInSyncLeg = mirror.legs.some(
      (candidate) => candidate !== leg && candidate.state === 'in-sync',
    );
    if (!hasOtherInSyncLeg) {
      if (mayBeFlushError || leg.state !== 'in-sync') return this.failLeg(leg, kind, errno);
      // Only count the error if the last in-sync leg failed a write without FUA, such as a resync
      // copy, because such a failure does not endanger earlier writes.
      leg.health.recordError(kind, errno);
      return false;
    }
    if (regions !== undefined) mirror.regionStates.onWriteMissed(leg, regions.first, regions.last);
    if (mayBeFlushError) mirror.regionStates.onCacheLost(leg);
    const isTruncatedAndRedundant = isTruncatedErrno(errno) && this.isRedundant(leg);
    const mustSuspendIo = isMetadata && leg.metadata.mayStartAlone;
    if (isTruncatedAndRedundant || mustSuspendIo || !holdsLastCopy(mirror, leg))
      return this.failLeg(leg, kind, errno);
    leg.health.recordError(kind, errno);
    // If the error may have come from a flush, mark the writes in progress as out of sync on this
    // leg and invalidate the resync copies in progress, because their data may also have been in
    // the cache that the leg lost. A write that still waits for its dirty bit has sent no data.
    if (mayBeFlushError) {
      const { pendingWrites, dirtyLog } = mirror;
      for (let region = pendingWrites.next(0); region >= 0; region = pendingWrites.next(region + 1))
        if (dirtyLog.dirtyState.isWritable(region))
          mirror.regionStates.onWriteMissed(leg, region, region);
      mirror.resync.invalidateAllCopies();
    }
    if (isMetadata && !leg.isEvacuating) mirror.transitions.keepFailingLeg(leg, 'evacuate');
    else if (leg.state === 'in-sync') mirror.transitions.keepFailingLeg(leg, 'demote');
    return false;
  }

  handleMetadataError(leg: Leg, errno: number): void {
    if (!leg.isActive) return;
    const mayBeFlushError = !isEnospcWithoutLoss(leg.device?.limits, errno);
    this.handleWriteError(leg, { kind: 'write', errno, mayBeFlushError, isMetadata: true });
  }

  finishEvacuations(): void {
    for (const leg of this.mirror.legs) {
      if (!leg.isEvacuating || holdsLastCopy(this.mirror, leg)) continue;
      this.mirror.transitions.ejectLeg(
        leg,
        leg.health.reason ?? ioErrorReason('write', leg.health.lastErrno),
      );
    }
  }

  handleLostWrites(errno: number): void {
    handleLostWrites(this.mirror, errno);
  }

  /**
   * Ejects a leg that does not respond. Returns false if it is the last in-sync leg, for which the
   * mirror keeps waiting.
   */
  handleTimeout(leg: Leg, reason: LegReason): boolean {
    if (!this.mirror.transitions.ejectLeg(leg, reason)) return false;
    leg.health.recordError('timeout', ERRNO.TIMED_OUT);
    return true;
  }

  /**
   * Counts and handles a failed read of the given sectors. BAD_CHECKSUM emits `leg-corruption`.
   *
   * - An error on an inactive leg, or a lost connection (DISCONNECTED), has no further effect here
   *   (see `rewriteAfterReAdd`).
   * - An error at a listed bad block is expected, and is not even counted.
   * - A truncated leg is ejected if the mirror can do without it, and is never rewritten.
   * - If another leg has the data, the regions are scheduled for rewriting. With too many errors,
   *   the leg is ejected first, provided that another in-sync leg has all the data. Checksum
   *   mismatches stop counting once the leg needs a scrub, which can repair only an in-sync leg.
   * - If no other leg has the data, the regions are only noted as unreadable. They are not marked
   *   as out of sync, because that would allow the last copy to be overwritten (invariant I10).
   */
  handleReadError(leg: Leg, sector: number, sectors: number, errno: number): void {
    const { mirror } = this;
    // Ignore TIMED_OUT from an inactive leg, because the read was abandoned when the leg was
    // ejected, and the timeout was counted then.
    if (errno === ERRNO.TIMED_OUT && !leg.isActive) return;
    const isLocalized = errno !== ERRNO.DISCONNECTED && !isTruncatedErrno(errno);
    if (isLocalized && mirror.badBlocks.overlaps(sector, sectors)) return;
    leg.health.recordError('read', errno);
    // Take no further action if the leg is inactive or disconnected. A disconnected leg has not
    // lost data, and the other legs may be just as unreachable, so `LegHeartbeat` handles that
    // case.
    if (!leg.isActive || errno === ERRNO.DISCONNECTED) return;
    // A probe or an abandoned read can outlast a shrink of the mirror.
    if (sector + sectors > mirror.sectors) return;
    const first = mirror.sectorToRegion(sector);
    const last = mirror.sectorToRegion(sector + sectors - 1);
    const hasOtherCopy = mirror.legs.some(
      (candidate) => candidate !== leg && candidate.canRead(first, last),
    );
    // An unreadable range is retried in smaller chunks, and again later. Count all those attempts
    // as one error.
    const isNew =
      !leg.outOfSync.anyInRange(first, last) && !leg.unreadableRegions.anyInRange(first, last);
    const isLeftToScrub = errno === ERRNO.BAD_CHECKSUM && leg.needsScrub;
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
      if (
        errno === ERRNO.BAD_CHECKSUM &&
        mirror.scrub.required.onCorruption(leg) <= MAX_CORRUPTION_EVENTS
      ) {
        mirror.emit({ kind: 'leg-corruption', leg: leg.name, sector, isRepairable: hasOtherCopy });
      }
    }
    if (isTruncatedErrno(errno)) {
      // Never repair a truncated leg by rewriting. The write would extend the file, and the rest of
      // the lost data would then read as zeros without an error.
      if (this.isRedundant(leg)) mirror.transitions.ejectLeg(leg, ioErrorReason('read', errno));
      return;
    }
    if (!hasOtherCopy) {
      mirror.regionStates.onLastCopyUnreadable(leg, first, last);
      return;
    }
    if (errno === ERRNO.BAD_CHECKSUM) mirror.regionStates.onCorruption(leg, first, last);
    if (isNew && !isLeftToScrub && mayBeBadSector(leg, errno)) leg.health.awaitRepair(first, errno);
    const { maxReadErrors = MAX_READ_ERRORS_PER_HOUR } = mirror.settings;
    const exceedsLimit =
      isNew &&
      !isLeftToScrub &&
      leg.health.countRecentReadError(mirror.clock.nowMs()) > maxReadErrors;
    if (exceedsLimit && this.hasOtherCompleteLeg(leg))
      mirror.transitions.ejectLeg(leg, { code: 'too-many-read-errors' });
    this.scheduleRewrite(leg, first, last);
  }

  /**
   * Makes the resync of an inactive leg include sectors whose read has failed or timed out (invariant
   * I20). Metadata needs no mark, because every resync rewrites it.
   *
   * If a remote leg has merely not answered, the mark stays in memory, because a stored out-of-sync bit
   * would turn a network outage into a split brain (../assemble/no-divergent-writes.ts). Its heartbeat
   * leaves no mark, because that read goes unanswered in every outage.
   */
  rewriteAfterReAdd(leg: Leg, sector: number, sectors: number, errno: number): void {
    const { mirror } = this;
    if (sector + sectors > mirror.sectors || !mirror.legs.includes(leg)) return;
    const first = mirror.sectorToRegion(sector);
    const last = mirror.sectorToRegion(sector + sectors - 1);
    if (isMediaErrno(errno)) leg.health.awaitRepair(first, errno);
    if (mayBeBadSector(leg, errno)) {
      mirror.regionStates.onRepairableReadError(leg, first, last);
      mirror.dirtyLog.scheduleCleaner();
    } else if (sector + sectors > mirror.blockSectors) {
      for (let region = first; region <= last; region += 1)
        leg.health.unansweredRegions.add(region);
    }
  }

  /**
   * Requires a scrub of each in-sync leg that has an unrepaired read error or a stalled read when the
   * mirror stops, because the legs store no out-of-sync bits for an in-sync leg.
   */
  leaveRepairsToScrub(): void {
    const { legs, ioClient, clock, skippedBlocks } = this.mirror;
    for (const leg of legs.filter(({ state }) => state === 'in-sync')) {
      const { damagedRegion } = leg.health;
      if (damagedRegion >= 0 && !skippedBlocks.test(damagedRegion)) leg.requireScrub();
      ioClient.forEachAbandoned(leg.attachedDevice, ({ op, submittedMs }) => {
        if (op === REQ_OP.READ && clock.nowMs() - submittedMs >= STALL_MS) leg.requireScrub();
      });
    }
  }

  /** Emits `leg-repaired` for the rewritten `damagedRegion`, unless no leg had a good copy. */
  reportRepair(leg: Leg): void {
    const { mirror } = this;
    const sector = leg.health.damagedRegion * mirror.regionSectors;
    leg.health.onRepaired();
    if (!mirror.badBlocks.overlaps(sector, mirror.regionSectors))
      mirror.emit({ kind: 'leg-repaired', leg: leg.name });
  }

  private scheduleRewrite(leg: Leg, first: number, last: number): void {
    const { mirror } = this;
    if (!leg.outOfSync.anyInRange(first, last)) mirror.skippedBlocks.clearRange(first, last);
    mirror.regionStates.onRepairableReadError(leg, first, last);
    mirror.resync.kick();
  }

  /**
   * Ejects the unreachable legs, now that a successful read of the given sectors has shown that
   * another leg works. An unreachable leg that may hold a last copy stays, and the range is
   * scheduled for rewriting on that leg instead.
   */
  handleUnreachableLegs(sector: number, sectors: number): void {
    const { mirror } = this;
    const first = mirror.sectorToRegion(sector);
    const last = mirror.sectorToRegion(sector + sectors - 1);
    for (const leg of mirror.legs) {
      if (!leg.health.isUnreachable || !leg.isActive) continue;
      if (this.hasOtherCompleteLeg(leg))
        mirror.transitions.ejectLeg(leg, describeIoError(leg, 'read', ERRNO.DISCONNECTED));
      else if (leg.canRead(first, last)) this.scheduleRewrite(leg, first, last);
    }
  }

  /**
   * Removes the blocks of a range from the bad block list, because the data of `source` has passed
   * verification there. The resync then copies their regions to all other legs.
   */
  recoverBadBlocks(source: Leg, sector: number, sectors: number): void {
    const { mirror } = this;
    if (!mirror.badBlocks.remove(sector, sectors)) return;
    const first = mirror.sectorToRegion(sector);
    const last = mirror.sectorToRegion(sector + sectors - 1);
    for (const leg of mirror.legs) {
      if (leg === source) continue;
      mirror.regionStates.onCorruption(leg, first, last);
      mirror.regionStates.onRepairableReadError(leg, first, last);
    }
    mirror.resync.kick();
  }

  /**
   * Restarts the resync if a successful read covered a block that no leg could read before. The
   * block is copied immediately because it may soon become unreadable again.
   */
  retrySkippedBlocks(sector: number, sectors: number): void {
    const { mirror } = this;
    const last = mirror.sectorToRegion(sector + sectors - 1);
    for (let region = mirror.sectorToRegion(sector); region <= last; region += 1) {
      if (mirror.skippedBlocks.clearIfRead(region, sector, sectors)) mirror.resync.retryNow();
    }
  }

  /**
   * Handles a truncation that was detected outside the I/O path. Marks the leg as truncated, and
   * treats an active leg as if a read had failed with SECTORS_MISSING, which ejects the leg if the mirror can
   * do without it.
   */
  handleTruncation(leg: Leg): void {
    this.markTruncated(leg);
    if (leg.isActive) this.handleReadError(leg, 0, 1, ERRNO.SECTORS_MISSING);
  }

  /**
   * Records that the leg is truncated. An inactive leg is marked for a full resync now, and an
   * active leg when it is ejected.
   */
  markTruncated(leg: Leg): void {
    if (leg.health.isTruncated) return;
    leg.health.onTruncated();
    if (leg.isActive) return;
    this.mirror.regionStates.onContentUnknown(leg);
    if (this.mirror.legs.includes(leg)) this.mirror.transitions.onLegsChanged();
  }

  /**
   * Marks all unflushed regions as out of sync on a resyncing leg that stays active after a failed
   * flush, because the leg may have lost those writes (invariant D8). Does nothing for a leg in
   * another state.
   */
  markUnflushedOutOfSync(leg: Leg): void {
    if (leg.state === 'resyncing') this.mirror.regionStates.onCacheLost(leg);
  }

  /**
   * Returns true if another in-sync leg is reachable and has no out-of-sync or unreadable region,
   * which proves that `leg` holds no last copy.
   */
  private hasOtherCompleteLeg(leg: Leg): boolean {
    const others = this.listOtherIntactLegs(leg).filter(({ health }) => !health.isUnreachable);
    return others.some(
      ({ outOfSync, unreadableRegions }) => outOfSync.count === 0 && unreadableRegions.count === 0,
    );
  }

  private isRedundant(leg: Leg): boolean {
    return leg.state === 'resyncing' || this.listOtherIntactLegs(leg).length > 0;
  }

  private listOtherIntactLegs(leg: Leg): readonly Leg[] {
    return this.mirror.legs.filter(
      (other) => other !== leg && other.state === 'in-sync' && !other.health.isTruncated,
    );
  }
}

/**
 * Handles a metadata write that no in-sync leg accepted, and returns the errno to report. `errnos`
 * holds the result for each of `legs`. No leg is marked as failed, because no better leg would
 * remain.
 *
 * Metadata is written with FUA, so an error may come from a failed cache flush, which can lose
 * earlier unflushed writes too (invariant D8 in ../invariants.md). The function therefore marks the
 * unflushed regions as out of sync on the affected resyncing legs. It also has those regions
 * rewritten on the in-sync legs, and client flushes fail until then (`handleLostWrites`).
 *
 * Nothing of this happens if every error is an ENOSPC from a device that never returns ENOSPC for a
 * flush, because such an error concerns only this write.
 */
export function handleMetadataWriteFailure(
  mirror: MirrorBase,
  legs: readonly Leg[],
  errnos: readonly number[],
): number {
  const mayBeFlushError = (errno: number, i: number): boolean =>
    errno !== ERRNO.OK && !isEnospcWithoutLoss(getItem(legs, i).device?.limits, errno);
  const errno = errnos.find(mayBeFlushError);
  if (errno === undefined) return errnos.find((legErrno) => legErrno !== ERRNO.OK) ?? ERRNO.EIO;
  for (const [i, leg] of legs.entries()) {
    if (mayBeFlushError(getItem(errnos, i), i)) mirror.legErrors.markUnflushedOutOfSync(leg);
  }
  mirror.legErrors.handleLostWrites(errno);
  return errno;
}
