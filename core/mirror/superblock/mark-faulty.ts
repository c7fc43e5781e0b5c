/*
 * Writes failure notices. A failure notice is the current superblock of a RAID 1 mirror, written to
 * a leg that this superblock lists as failed or stale (present at assembly, but outdated).
 *
 * Without a notice, a failed leg still lists itself as in-sync, so assembling that leg alone would
 * silently serve outdated data. Notices are best effort, because a failed leg often cannot be
 * written. Client I/O never waits for a notice.
 *
 * - A notice is written only after the remaining legs have durably recorded the failure, and only
 *   while no newer superblock update is in progress. Assembly can therefore treat a notice as a
 *   committed update (`canDiscardUpdate` in ../assemble/select-superblock.ts).
 * - A leg has two superblock copies. The older copy is overwritten first, so that a torn write
 *   leaves the leg as it was.
 * - The write counts as I/O in flight on the leg (`Leg.inFlight`), so the leg cannot be re-added,
 *   handed over or closed while a late notice could still arrive. Like any other write, a notice
 *   thus cannot land after a later daemon has started to use the leg (invariant I12).
 */

import { assert, getItem } from '../../base/assert.ts';
import { ERRNO, errnoName } from '../../base/errno.ts';
import type { Completion } from '../../block/loop.ts';
import { runTaskNow } from '../../block/task.ts';
import { isActiveState, type Leg } from '../legs/leg.ts';
import { writeSuperblocks } from '../format/write.ts';
import type { SuperblockContext } from '../state.ts';
import {
  findLegEntry,
  type CommonSuperblock,
  type LegEntry,
  type UpdateId,
  type SuperblockCopy,
  otherCopy,
} from '../format/superblock.ts';
import { buildLegSuperblock } from './update.ts';

/**
 * A leg's newest superblock update and the copy that holds it. `LegSuperblockStore` owns these
 * objects, and `FailureNotices` updates them after writing a notice.
 */
export interface SuperblockLocation {
  lastUpdate: UpdateId;
  copy: SuperblockCopy;
  /**
   * True if the leg's superblock declares valid data checksums. A notice preserves the flag,
   * because the checksums still match the leg's data and `dmio verify` uses them.
   */
  hasChecksums: boolean;
}

interface NoticeWaiter {
  readonly leg: Leg;
  readonly done: () => void;
}

/**
 * A leg that failed with one of these errors gets no notice, because the write would only time out
 * or fail again.
 */
const UNREACHABLE_ERRNOS: readonly number[] = [
  ERRNO.TIMED_OUT,
  ERRNO.DISCONNECTED,
  ERRNO.SECTORS_MISSING,
];

/**
 * Writes failure notices to one leg at a time, with one attempt per failure. `locations` is keyed
 * by leg UUID.
 */
export class FailureNotices implements Completion {
  private readonly locations: ReadonlyMap<string, SuperblockLocation>;
  /**
   * For each leg UUID, the generation of the state change for which a notice was last attempted.
   */
  private readonly notifiedGenerations = new Map<string, number>();
  /** The legs whose notice is waiting for other I/O on the leg to finish. */
  private readonly drainingLegs = new Set<Leg>();
  private mirror: SuperblockContext | null = null;
  /** The superblock to send as a notice, or null while paused. */
  private common: CommonSuperblock | null = null;
  /** The leg to which a notice is being written, or null. */
  private currentLeg: Leg | null = null;
  /**
   * True while waiting for the pending update to commit. After the legs have stored an update, the
   * update may still have to be copied to a file on this host (rollback-guard.ts). Only then is the
   * commit reported.
   */
  private isAwaitingCommit = false;
  private onDrained: (() => void) | null = null;
  private waiters: readonly NoticeWaiter[] = [];

  constructor(locations: ReadonlyMap<string, SuperblockLocation>) {
    this.locations = locations;
  }

  attach(mirror: SuperblockContext): void {
    this.mirror = mirror;
  }

  /**
   * Starts sending `common` to the inactive legs. Call this after the remaining legs have stored
   * that superblock.
   */
  publish(common: CommonSuperblock): void {
    this.common = common;
    this.sendNext();
  }

  /**
   * Starts no further notices until the next `publish`, because a newer update is being written.
   */
  pause(): void {
    this.common = null;
  }

  /**
   * Sends the notices that can be sent now, then pauses and calls `done`, possibly synchronously.
   * Does not wait for a notice that is held up by other I/O on its leg or by an uncommitted update.
   */
  drain(done: () => void): void {
    this.onDrained = done;
    if (this.currentLeg === null) this.sendNext();
  }

  /**
   * Calls `done`, possibly synchronously, when the leg's notice has been attempted or the leg will
   * get none.
   */
  waitForNotice(leg: Leg, done: () => void): void {
    this.waiters = [...this.waiters, { leg, done }];
    this.completeWaiters();
  }

  private completeWaiters(): void {
    if (this.waiters.length === 0) return;
    const finished = this.waiters.filter(({ leg }) => !this.isNoticePending(leg));
    this.waiters = this.waiters.filter((waiter) => !finished.includes(waiter));
    for (const { done } of finished) done();
  }

  /**
   * Returns true if a notice for the leg is in flight or still expected. That includes a failure
   * that only the next update will record.
   */
  private isNoticePending(leg: Leg): boolean {
    if (this.currentLeg === leg) return true;
    if (!canReceiveNotice(leg)) return false;
    const entry = this.common === null ? null : findLegEntry(this.common, leg.uuid);
    if (entry === undefined) return false;
    return entry === null || isActiveState(entry.state) || !this.wasNotified(entry);
  }

  complete(): void {
    if (this.currentLeg === null) this.sendNext();
  }

  private sendNext(): void {
    if (this.currentLeg !== null) return;
    const { common } = this;
    const leg = this.selectNextLeg();
    if (leg !== null && common !== null) {
      this.currentLeg = leg;
      leg.beginIo();
      this.writeNotice(leg, common, false);
      return;
    }
    this.completeWaiters();
    if (this.onDrained === null) return;
    this.pause();
    const { onDrained } = this;
    this.onDrained = null;
    onDrained();
  }

  private selectNextLeg(): Leg | null {
    const { common, attachedMirror } = this;
    if (common === null) return null;
    if (attachedMirror.updateQueue.blocksWrites) {
      this.awaitCommit();
      return null;
    }
    for (const leg of attachedMirror.legs) {
      const entry = findLegEntry(common, leg.uuid);
      if (entry === undefined || !canReceiveNotice(leg)) continue;
      const isInactive = !isActiveState(entry.state);
      if (!isInactive || this.wasNotified(entry)) continue;
      if (leg.inFlight > 0) {
        this.awaitLegIdle(leg);
        continue;
      }
      this.notifiedGenerations.set(entry.uuid, entry.changedGeneration);
      return leg;
    }
    return null;
  }

  private wasNotified({ uuid, changedGeneration }: LegEntry): boolean {
    return this.notifiedGenerations.get(uuid) === changedGeneration;
  }

  private awaitCommit(): void {
    if (this.isAwaitingCommit) return;
    this.isAwaitingCommit = true;
    const onCommitted = (errno: number): void => {
      this.isAwaitingCommit = false;
      // Resume sending only if the commit succeeded. After a failed commit, the next update
      // publishes its own superblock.
      if (errno === ERRNO.OK) this.attachedMirror.loop.defer(this);
    };
    this.attachedMirror.updateQueue.wait({ requiredVersion: 0, onCommitted });
  }

  private awaitLegIdle(leg: Leg): void {
    if (this.drainingLegs.has(leg)) return;
    this.drainingLegs.add(leg);
    leg.whenIdle(() => {
      this.drainingLegs.delete(leg);
      this.attachedMirror.loop.defer(this);
    });
  }

  private writeNotice(leg: Leg, common: CommonSuperblock, isSecondCopy: boolean): void {
    assert(!leg.isActive, 'a failure notice for an active leg');
    const device = leg.attachedDevice;
    const location = this.getLocation(leg);
    const copy = otherCopy(location.copy);
    const superblock = { ...buildLegSuperblock(common, leg), hasChecksums: location.hasChecksums };
    runTaskNow(
      writeSuperblocks(this.attachedMirror.ioClient, [{ device, copy, superblock }]),
      (errnos) => {
        assert(!leg.isActive, 'D5: a leg was re-added during its failure notice');
        const errno = getItem(errnos, 0);
        if (errno === ERRNO.OK) {
          location.copy = copy;
          // Record the notice as the leg's last update, so that a later re-add expects it on the
          // leg. An older update would then mean that the leg was restored from an old image.
          location.lastUpdate = { run: common.run, sequence: common.sequence };
          if (!isSecondCopy) {
            this.writeNotice(leg, common, true);
            return;
          }
        } else {
          const logFields = {
            device: this.attachedMirror.name,
            leg: leg.name,
            errno: errnoName(errno),
          };
          this.attachedMirror.log.info(
            logFields,
            'cannot update the superblock of a leg that left the mirror; the leg may still claim to be in sync',
          );
        }
        this.currentLeg = null;
        leg.finishIo();
        this.sendNext();
      },
    );
  }

  private getLocation({ uuid }: Leg): SuperblockLocation {
    const location = uuid === null ? undefined : this.locations.get(uuid);
    assert(location !== undefined, 'failure notice for an unknown leg');
    return location;
  }

  private get attachedMirror(): SuperblockContext {
    assert(this.mirror !== null, 'the failure notices are not attached to a mirror');
    return this.mirror;
  }
}

/**
 * Returns true if the leg is failed, or is stale and needs only a partial resync from the bitmaps.
 * The leg must also have a device, and must not be unreachable, being removed or in need of a full
 * resync.
 *
 * A stale leg qualifies because the previous activation of the mirror may not have written its
 * notice. A leg that may have been assembled separately does not qualify, because the notice would
 * overwrite the only evidence of that split brain.
 */
function canReceiveNotice(leg: Leg): boolean {
  const isKnownStale = leg.state === 'stale' && leg.metadata.canResyncFromBitmap;
  if (leg.state !== 'failed' && !isKnownStale) return false;
  if (leg.isRemoving || leg.metadata.needsWipe || leg.metadata.hasMissedGrowth) return false;
  return leg.device !== null && !UNREACHABLE_ERRNOS.includes(leg.health.lastErrno);
}
