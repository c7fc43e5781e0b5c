/*
 * Writes the superblock updates of a running RAID 1 mirror to its legs, and checks the superblock of a
 * leg that is re-added. update-queue.ts calls `commit` for one update at a time.
 *
 * TERMS
 *
 * - Each leg has two superblock copies, A and B. An update first overwrites the older copy, so that
 *   a torn write leaves the previous update intact.
 * - An evacuating leg failed a metadata write, but has the only readable copy of some region. It is
 *   recorded as failed and gets no superblocks, but receives data until that region has been copied.
 * - `run` is the ID of an incarnation.
 * - A takeover means that another host has assembled the same mirror.
 *
 * STEPS OF A COMMIT
 *
 * `runCommit` performs these steps, and the methods below it follow in the same order.
 *
 * 1. Read the legs' superblocks, and stop if there was a takeover (`checkTakeover`).
 * 2. In the first commit only, make the superblocks found at assembly durable
 *    (`rewriteLoadedCopies`).
 * 3. Erase the old superblocks of legs with unknown contents (`wipeLegs`). Write the labels of these legs,
 *    and of those whose metadata moves (labels.ts).
 * 4. If a leg has just begun to resync or to need a full resync, store the bitmap of the regions
 *    that it has missed. With an outdated bitmap, a resync after a crash would skip regions
 *    (bitmap-barrier.ts).
 * 5. Write the update to resyncing legs from which the mirror could still be started
 *    (`writeReturningLegsFirst`).
 * 6. Write the update to the older copy on all active legs, with FUA (`writeFirstCopy`). If an
 *    in-sync leg stored the update, fail every leg that did not, and report success.
 * 7. If all legs stored the update, write the other copy in the background (`writeSecondCopy`), so
 *    that one corrupt copy loses nothing. Because of this order, two equal copies on any leg prove
 *    to a later assembly that the update reached all active legs.
 * 8. Try to write the update to the failed legs too, so that they no longer list themselves as
 *    in-sync (mark-faulty.ts).
 * 9. Repair the labels of the legs that have stored their first update.
 *
 * Failing a leg in step 6 changes the leg states, so the update queue keeps its waiters blocked
 * until another update has recorded that failure (invariant D2 in ../invariants.md).
 */

import { assert, getItem } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { awaitCallbackNow, runParallel, runTaskNow, type Task } from '../../block/task.ts';
import { DmIoRequest } from '../../dm-io/request.ts';
import { isActiveState, type Leg, type LegState } from '../legs/leg.ts';
import {
  SUPERBLOCK_BYTES,
  SUPERBLOCK_SECTORS,
  locateChecksums,
  locateSuperblocks,
  locateTrailer,
} from '../format/layout.ts';
import { submitRequest, toLegMetadata, readSuperblocks } from '../format/read.ts';
import { FailureNotices } from './mark-faulty.ts';
import { eraseSuperblocks, NO_UPDATE, wipeRange, writeSuperblocks } from '../format/write.ts';
import { BitmapBarrier, type PendingLeg } from './bitmap-barrier.ts';
import { buildLineage, hasNotDiverged, type LegLineage } from './lineage.ts';
import { handleMetadataWriteFailure } from '../legs/errors.ts';
import {
  toLegEntryFields,
  UPDATE_SUPERSEDED,
  buildCommonSuperblock,
  buildLegSuperblock,
  type LegRecord,
  type SuperblockUpdate,
  type MirrorIdentity,
} from './update.ts';
import type { SuperblockStore } from './store.ts';
import type { SuperblockContext } from '../state.ts';
import {
  encodeSuperblock,
  findLegEntry,
  otherCopy,
  type CommonSuperblock,
  type LegEntry,
  type LegMetadata,
  type UpdateId,
  type Superblock,
  type SuperblockCopy,
  isNewerFormat,
} from '../format/superblock.ts';
import { LabelWriter } from './labels.ts';

interface LoadedSuperblock {
  readonly superblock: Superblock;
  readonly copy: SuperblockCopy;
}

/** The superblock state of one leg at assembly. */
export interface InitialLegInfo {
  readonly entry: LegEntry;
  /** The newest update that the leg is known to have stored. */
  readonly lastUpdate: UpdateId;
  /** The copy that holds the leg's newest superblock. */
  readonly copy: SuperblockCopy;
  /** The leg's own superblock, or null if the leg was missing or had none. */
  readonly onDisk: LoadedSuperblock | null;
}

/**
 * The store's view of one leg: the values for the leg's entry in the leg table (`LegEntry`), the
 * copy that holds the leg's newest superblock, and whether that superblock declares valid data
 * checksums.
 */
interface TrackedLeg {
  state: LegState;
  /** True if the leg still received data at the last update, although `state` is `failed`. */
  isEvacuating: boolean;
  /** The generation at which `state` last changed. */
  changedGeneration: number;
  /**
   * The cleared generation at the time when the leg became inactive. If it is 7, and the leg returns with a
   * superblock of generation 6, bits that the leg needs may be gone, so the leg gets a full resync.
   */
  clearedWhenLeft: number;
  lastUpdate: UpdateId;
  copy: SuperblockCopy;
  hasChecksums: boolean;
}

/**
 * A leg and its re-add count at some point in time, so that a later failure and re-add can be
 * detected.
 */
interface LegAttachment {
  readonly leg: Leg;
  readonly reAddCount: number;
}

/** What a commit writes, and to which legs. The legs can change state while the commit runs. */
interface CommitPlan {
  /** The part of the superblock that is the same on all legs. */
  readonly common: CommonSuperblock;
  /** The legs that the update lists as active. */
  readonly recipients: readonly LegAttachment[];
  /** The recipients for step 3. */
  readonly legsToWipe: readonly Leg[];
  /** The legs for step 4. */
  readonly pendingBitmaps: readonly PendingLeg[];
  /** The recipients for step 5. */
  readonly returning: readonly LegAttachment[];
}

/** An update that has been encoded once, so that both copies on a leg get identical bytes. */
interface EncodedUpdate {
  /** One superblock for each of `targets`. */
  readonly bytes: Uint8Array;
  /** `deviceSectors` is the size in that superblock. A leg's own value can change meanwhile. */
  readonly targets: readonly { readonly leg: Leg; readonly deviceSectors: number }[];
}

/** The result of a write to one leg: 0 or an errno. */
interface LegResult {
  readonly leg: Leg;
  readonly errno: number;
}

/** The calls that wait until the second copies of the previous update have been written. */
interface SecondCopyWaiters {
  startCommit: (() => void) | null;
  onDrained: (() => void) | null;
}

/**
 * Returns those of `recipients`, the legs that the update lists as active, that have stayed active
 * since the update was prepared.
 *
 * A leg that has failed is skipped, and the next update records the failure. A leg that has failed
 * and was re-added is skipped too, because this update describes what the leg was missing before
 * the failure.
 */
function filterStillAttached(recipients: readonly LegAttachment[]): Leg[] {
  return recipients.flatMap(({ leg, reAddCount }) =>
    leg.storesMetadata && leg.reAddCount === reAddCount ? [leg] : [],
  );
}

/**
 * The superblock store of a writable mirror. The header comment describes the steps of
 * a commit.
 */
export class LegSuperblockStore implements SuperblockStore {
  readonly identity: MirrorIdentity;
  /**
   * The superblocks read at assembly. The list is emptied once `rewriteLoadedCopies` has succeeded.
   */
  private loadedCopies: readonly LoadedSuperblock[];
  private readonly trackedLegs = new Map<string, TrackedLeg>();
  private readonly failureNotices = new FailureNotices(this.trackedLegs);
  private readonly labels = new LabelWriter();
  private readonly bitmapBarrier = new BitmapBarrier();
  /** The update that is being written, or else the one that was last attempted. */
  private common: CommonSuperblock | null = null;
  private mirror: SuperblockContext | null = null;
  /** The highest sequence number in use. The next update uses the following number. */
  private sequence: number;
  /** Set while step 7 runs in the background. */
  private secondCopyWaiters: SecondCopyWaiters | null = null;

  constructor(identity: MirrorIdentity, initialLegs: readonly InitialLegInfo[]) {
    this.identity = identity;
    this.sequence = identity.sequence;
    this.loadedCopies = initialLegs.flatMap(({ onDisk }) => onDisk ?? []);
    for (const { entry, lastUpdate, copy, onDisk } of initialLegs) {
      const { state, changedGeneration, clearedWhenLeft } = entry;
      const location = { lastUpdate, copy, hasChecksums: onDisk?.superblock.hasChecksums === true };
      this.trackedLegs.set(entry.uuid, {
        state,
        changedGeneration,
        clearedWhenLeft,
        isEvacuating: false,
        ...location,
      });
    }
  }

  attach(mirror: SuperblockContext): void {
    this.mirror = mirror;
    this.failureNotices.attach(mirror);
  }

  /**
   * The ID of the last update that an in-sync leg stored. Before the first commit, the ID combines
   * this incarnation with the highest sequence number found at assembly.
   */
  get lastUpdate(): UpdateId {
    return { run: this.identity.run, sequence: this.sequence };
  }

  /**
   * The contents of the last attempted update, or null before the first. rollback-guard.ts copies them to
   * the mirror state file after a successful commit.
   */
  get lastWritten(): CommonSuperblock | null {
    return this.common;
  }

  /**
   * Returns the mirror's ancestry and the last update of an inactive leg, from which lineage.ts decides
   * whether that leg has diverged. Returns null for an unknown leg.
   */
  getLineage(legUuid: string): LegLineage | null {
    const tracked = this.trackedLegs.get(legUuid);
    if (tracked === undefined) return null;
    return buildLineage(
      legUuid,
      tracked.lastUpdate,
      this.identity,
      this.attachedMirror.legs,
      (leg) => this.getTracked(leg).changedGeneration,
    );
  }

  /**
   * Writes `update` to all active legs. `done` receives 0 if an in-sync leg stored the update,
   * `UPDATE_SUPERSEDED` if the leg states changed so that a new update is needed, or an errno.
   */
  commit(update: SuperblockUpdate, done: (errno: number) => void): void {
    assert(
      update.legs.length === this.attachedMirror.legs.length,
      'an update omits or invents a leg',
    );
    assert(
      update.legs.some(({ state }) => state === 'in-sync'),
      'I10: an update lists no in-sync leg',
    );
    this.failureNotices.pause();
    for (const [i, leg] of this.attachedMirror.legs.entries())
      this.trackState(leg, getItem(update.legs, i).state, update.generation);
    this.bitmapBarrier.forgetFinishedLegs(this.attachedMirror.legs);
    const plan = this.planCommit(update);
    const start = (): void => runTaskNow(this.runCommit(plan), done);
    if (this.secondCopyWaiters === null) {
      start();
    } else {
      assert(this.secondCopyWaiters.startCommit === null, 'two superblock updates are in flight');
      this.secondCopyWaiters.startCommit = start;
    }
  }

  /** Notes the state that the update with this generation records for the leg. */
  private trackState(leg: Leg, state: LegState, generation: number): void {
    const { clearedGeneration } = this.attachedMirror.updateQueue;
    if (!this.trackedLegs.has(getUuid(leg))) {
      this.trackedLegs.set(getUuid(leg), {
        state,
        isEvacuating: false,
        changedGeneration: generation,
        clearedWhenLeft: clearedGeneration,
        lastUpdate: NO_UPDATE,
        copy: 'b',
        hasChecksums: false,
      });
    }
    const tracked = this.getTracked(leg);
    const wasActive = isActiveState(tracked.state) || tracked.isEvacuating;
    if (state !== tracked.state) tracked.changedGeneration = generation;
    // A re-added leg that fails again before any write has succeeded still has the contents from
    // its earlier failure, so the leg keeps the earlier `clearedWhenLeft`.
    const becameInactive = wasActive && !isActiveState(state) && !leg.isUnwrittenSinceReAdd;
    if (becameInactive) tracked.clearedWhenLeft = leg.metadata.clearedWhenLeft;
    // An evacuating leg has not left yet. It receives data but no superblock, so once bits have been
    // cleared, the leg cannot be told apart from an older image of itself (invariant D1).
    if (leg.isEvacuating) tracked.clearedWhenLeft = clearedGeneration;
    // A resyncing leg receives data without checksums, so a later failure notice must not declare any.
    if (state === 'resyncing' || leg.hasUnrecordedReAdd) tracked.hasChecksums = false;
    tracked.isEvacuating = leg.isEvacuating;
    tracked.state = state;
  }

  private planCommit(update: SuperblockUpdate): CommitPlan {
    const { legs, sectors, regionSectors, updateQueue } = this.attachedMirror;
    const common = buildCommonSuperblock(this.identity, { sectors, regionSectors }, update, {
      sequence: this.sequence + 1,
      clearedGeneration: updateQueue.clearedGeneration,
      legs: legs.map((leg, i) => this.buildLegEntry(leg, getItem(update.legs, i))),
    });
    const activeLegs = legs.filter((_, i) => isActiveState(getItem(update.legs, i).state));
    const recipients = activeLegs.map((leg) => ({ leg, reAddCount: leg.reAddCount }));
    return {
      common,
      recipients,
      legsToWipe: activeLegs.filter((leg) => leg.metadata.needsWipe),
      pendingBitmaps: this.bitmapBarrier.findPendingLegs(legs),
      returning: recipients.filter(({ leg }) => this.isReturning(leg)),
    };
  }

  /** Returns the leg's entry for the leg table. */
  private buildLegEntry(leg: Leg, record: LegRecord): LegEntry {
    assert(record.slot === leg.slot, 'an update lists the legs in another order than the mirror');
    const { changedGeneration, clearedWhenLeft, lastUpdate } = this.getTracked(leg);
    return {
      ...toLegEntryFields(record),
      uuid: getUuid(leg),
      changedGeneration,
      clearedWhenLeft,
      last: lastUpdate,
    };
  }

  /** Performs the steps in the header comment, and returns the result for `commit`. */
  private *runCommit(plan: CommitPlan): Task<number> {
    const mirror = this.attachedMirror;
    const { common, recipients, returning } = plan;

    const legs = recipients.map(({ leg }) => leg).filter((leg) => this.hasCurrentSuperblock(leg));
    const takeoverErrno = yield* this.checkTakeover(legs);
    if (takeoverErrno !== ERRNO.OK) return takeoverErrno;

    const rewriteErrno = yield* this.rewriteLoadedCopies();
    if (rewriteErrno !== ERRNO.OK) return rewriteErrno;

    yield* this.wipeLegs(plan.legsToWipe);
    yield* this.labels.prepare(mirror, filterStillAttached(recipients), plan.legsToWipe);

    const bitmapErrno = yield* awaitCallbackNow<number>((done) =>
      this.bitmapBarrier.write(mirror, plan.pendingBitmaps, done),
    );
    if (bitmapErrno !== ERRNO.OK) return bitmapErrno;

    if (returning.length > 0) yield* this.writeReturningLegsFirst(returning, common);
    if (filterStillAttached(returning).length < returning.length) return UPDATE_SUPERSEDED;

    const encoded = encodeUpdate(common, filterStillAttached(recipients));
    const results = yield* this.writeFirstCopy(common, encoded);
    if (!isStoredByListedInSyncLeg(common, results)) return this.handleUnstoredUpdate(results);
    this.recordStoredUpdate(common, results);

    if (results.filter(isSuccess).length === recipients.length) {
      this.startSecondCopy(plan, encoded);
    } else {
      assert(mirror.updateQueue.blocksWrites, 'D2: a leg missed an update, but writes do not wait');
      this.failureNotices.publish(common);
    }
    yield* this.labels.update(mirror, filterStillAttached(recipients));
    return ERRNO.OK;
  }

  // Step 1.

  /**
   * Returns true if the leg is active and has stored an update of this incarnation. Only such a leg
   * is checked for a takeover, because any other leg may still hold an update that an earlier
   * incarnation left unfinished.
   */
  private hasCurrentSuperblock(leg: Leg): boolean {
    if (!leg.isActive || leg.metadata.needsWipe) return false;
    return this.getTracked(leg).lastUpdate.run === this.identity.run;
  }

  /**
   * Reads the superblocks of `legs` and stops the mirror if another host wrote one of them. The
   * check is needed because two hosts can share a leg's server, while locks work on one host only.
   * A leg without a readable superblock passes the check.
   *
   * Returns 0, or EIO if the mirror has been taken over.
   */
  private *checkTakeover(legs: readonly Leg[]): Task<number> {
    const mirror = this.attachedMirror;
    // Wait even without legs, because `commit` must not call back synchronously.
    if (legs.length === 0) yield (resume) => mirror.loop.defer(resume);
    yield* runParallel(legs.map((leg) => this.stopIfTakenOver(leg)));
    return mirror.takeoverMessage === null ? ERRNO.OK : ERRNO.EIO;
  }

  private *stopIfTakenOver(leg: Leg): Task {
    const mirror = this.attachedMirror;
    const { attachedDevice: device, deviceSectors } = leg;
    leg.beginIo();
    const copies = yield* readSuperblocks(mirror.ioClient, { device, deviceSectors });
    leg.finishIo();
    const metadata = toLegMetadata(copies);
    const isTakenOver = metadata.kind === 'superblock' && this.isFromOtherHost(metadata.superblock);
    // Only another daemon can have written a newer format.
    if (isTakenOver || isNewerFormat(metadata)) mirror.stopAfterTakeover(leg);
  }

  /**
   * Returns true if the superblock belongs to another mirror, or if an unrelated incarnation wrote
   * it with a higher sequence number than any that was in use when this incarnation started.
   */
  private isFromOtherHost({ mirrorUuid, run, sequence }: Superblock): boolean {
    const { identity } = this;
    if (mirrorUuid !== identity.mirrorUuid) return true;
    const isKnown = run === identity.run || identity.history.some((update) => update.run === run);
    return !isKnown && sequence > identity.sequence;
  }

  // Step 2.

  /**
   * Rewrites, in place and with FUA, the superblock copy that assembly read from each active leg.
   *
   * If the previous daemon was killed, that copy may exist only in a volatile cache. The first
   * update is about to overwrite the other copy, so a power failure could destroy both. The rewrite
   * uses identical bytes, so a crash cannot tear the copy. A flush would not be enough, because an
   * earlier or concurrent failed write may have dropped the cached data from writeback while reads
   * still return it (invariant D8: after a failed flush, a second flush proves nothing).
   *
   * Returns 0, or an errno if no in-sync leg accepted the write.
   */
  private *rewriteLoadedCopies(): Task<number> {
    if (this.loadedCopies.length === 0) return ERRNO.OK;
    const mirror = this.attachedMirror;
    const rewrites = mirror.legs.flatMap((leg) => {
      const { uuid, diskSectors, reAddCount } = leg;
      // Superblocks are stored at the end of the device. Skip a leg whose metadata moves because
      // the device has grown: the next update then overwrites neither of the old copies. Such a leg has
      // missed a growth of the mirror, so it is never in sync.
      const found = this.loadedCopies.find(
        ({ superblock }) => superblock.legUuid === uuid && superblock.deviceSectors === diskSectors,
      );
      // Skip a leg that has been re-added since assembly, because the superblock copy loaded at
      // assembly no longer applies to that leg.
      const needsRewrite = leg.storesMetadata && reAddCount === 0 && found !== undefined;
      return needsRewrite ? [{ leg, write: { device: leg.attachedDevice, ...found } }] : [];
    });
    const legs = rewrites.map(({ leg }) => leg);
    const writes = rewrites.map(({ write }) => write);
    const results = yield* runWrite(legs, writeSuperblocks(mirror.ioClient, writes));
    if (!results.some(isInSyncSuccess)) return this.handleTotalFailure(results);
    this.loadedCopies = [];
    this.failLegsWithErrors(results);
    return ERRNO.OK;
  }

  // Step 3.

  /**
   * Erases both superblock copies of each of the legs that is still active, one leg at a time, and
   * fails a leg on error. An old copy must not survive next to the new one, because it might have a
   * higher sequence number and win at assembly. If a leg's device has grown, the metadata at its
   * former end is zeroed too.
   */
  private *wipeLegs(legsToWipe: readonly Leg[]): Task {
    const { ioClient } = this.attachedMirror;
    for (const leg of legsToWipe) {
      if (!leg.storesMetadata) continue;
      const { attachedDevice: device, deviceSectors, metadata } = leg;
      leg.beginIo();
      let errno = getItem(yield* eraseSuperblocks(ioClient, [{ device, deviceSectors }]), 0);
      if (errno === ERRNO.OK && metadata.oldDeviceSectors > 0)
        errno = yield* this.wipeOldTrailer(leg);
      leg.finishIo();
      if (errno === ERRNO.OK) metadata.onWiped();
      else this.failLeg(leg, errno);
    }
  }

  /**
   * Zeroes the old checksums, bitmap and superblocks of a leg whose device grew while the leg was
   * inactive, because that range can become data when the mirror grows. The range may overlap the
   * leg's new checksums, which is harmless because a zero checksum means "unknown".
   */
  private *wipeOldTrailer(leg: Leg): Task<number> {
    const {
      ioClient,
      checksums,
      regions,
      regionSectors,
      sectors: dataSectors,
    } = this.attachedMirror;
    const trailer = locateTrailer(leg.metadata.oldDeviceSectors, regions);
    const checksumArea = locateChecksums(leg.metadata.oldDeviceSectors, {
      dataSectors,
      regionSectors,
    });
    // The old device may have been too small for the checksums of the current size.
    const metadataSector =
      checksums === null ? trailer.firstSector : (checksumArea?.firstSector ?? dataSectors);
    // Skip the part that already lies in the data area, because the resync overwrites that part.
    const firstSector = Math.max(metadataSector, dataSectors);
    const sectors = Math.max(0, trailer.firstSector + trailer.sectors - firstSector);
    const errno = yield* wipeRange(ioClient, leg.attachedDevice, { firstSector, sectors });
    if (errno === 0) leg.metadata.onOldTrailerWiped();
    return errno;
  }

  // Step 5.

  /**
   * Returns true for a resyncing leg that may still list itself as in-sync, and from which the mirror may
   * rightly be started, because the mirror has suspended I/O for that leg (../legs/fencing.ts).
   */
  private isReturning(leg: Leg): boolean {
    return leg.state === 'resyncing' && leg.metadata.mayStartAlone;
  }

  /**
   * Writes the update to the `returning` legs before any other leg. In the opposite order, the mirror could
   * be started from a returning leg after the in-sync legs had stored the update, by another host or after
   * another crash. The two superblocks would then look like a split brain.
   */
  private *writeReturningLegsFirst(
    returning: readonly LegAttachment[],
    common: CommonSuperblock,
  ): Task {
    const legs = filterStillAttached(returning);
    const writes = legs.map((leg) => ({
      device: leg.attachedDevice,
      copy: this.getOlderCopy(leg),
      superblock: buildLegSuperblock(common, leg),
    }));
    const results = yield* runWrite(legs, writeSuperblocks(this.attachedMirror.ioClient, writes));
    this.failLegsWithErrors(results);
  }

  // Step 6.

  private *writeFirstCopy(common: CommonSuperblock, encoded: EncodedUpdate): Task<LegResult[]> {
    assert(this.secondCopyWaiters === null, 'D1: both superblock copies are being written at once');
    assert(this.loadedCopies.length === 0, 'D1: the newer superblock copy may not be durable');
    assert(
      this.common === null || this.common.generation <= common.generation,
      'D1: the generation decreased',
    );
    this.common = common;
    const legs = encoded.targets.map(({ leg }) => leg);
    // A failure notice repeats this flag. Set it now, because even a write that fails may reach the leg.
    for (const leg of legs) this.getTracked(leg).hasChecksums = leg.declaresChecksums;
    return yield* this.overwriteOlderCopies(legs, encoded);
  }

  /**
   * Returns the result of a commit that does not count (see `isStoredByListedInSyncLeg`).
   * The result is `UPDATE_SUPERSEDED` if the cause is a change of leg states, and otherwise an errno.
   *
   * There are two such changes. Either all writes succeeded but the listed in-sync legs have failed
   * since, or the update was stored by a leg that has just been promoted from resyncing to in-sync.
   * In the second case the method fails the legs that returned an error. No data is lost, because
   * the promoted leg flushed all resynced data.
   */
  private handleUnstoredUpdate(results: readonly LegResult[]): number {
    if (results.length > 0 && results.every(isSuccess)) return UPDATE_SUPERSEDED;
    if (!results.some(isInSyncSuccess)) return this.handleTotalFailure(results);
    this.failLegsWithErrors(results);
    return UPDATE_SUPERSEDED;
  }

  /** Notes which legs now hold the update, and fails the others. */
  private recordStoredUpdate({ sequence }: CommonSuperblock, results: readonly LegResult[]): void {
    // Consume the sequence number only now, so that a failed attempt is retried with the same
    // number and overwrites the same copy. Assembly tells the attempts apart (`isSameAttempt`).
    assert(sequence === this.sequence + 1, 'another update was stored during a commit');
    this.sequence = sequence;
    for (const { leg, errno } of results) {
      if (errno !== ERRNO.OK) {
        this.failLeg(leg, errno);
        continue;
      }
      const tracked = this.getTracked(leg);
      tracked.lastUpdate = this.lastUpdate;
      tracked.copy = otherCopy(tracked.copy);
      leg.onSuperblockStored();
      const isRecordedResyncing = leg.state === 'resyncing' && tracked.state === 'resyncing';
      if (isRecordedResyncing) leg.metadata.ruleOutStartAlone();
    }
  }

  // Steps 7 and 8.

  /** Writes the second copies in the background. The next commit follows, or else the failure notices. */
  private startSecondCopy({ common, recipients }: CommitPlan, encoded: EncodedUpdate): void {
    const waiters: SecondCopyWaiters = { startCommit: null, onDrained: null };
    this.secondCopyWaiters = waiters;
    runTaskNow(this.writeSecondCopy(filterStillAttached(recipients), encoded), () => {
      this.secondCopyWaiters = null;
      if (waiters.startCommit !== null) waiters.startCommit();
      else this.failureNotices.publish(common);
      if (waiters.onDrained !== null) this.failureNotices.drain(waiters.onDrained);
    });
  }

  private *writeSecondCopy(legs: readonly Leg[], encoded: EncodedUpdate): Task {
    for (const leg of legs) {
      const { sequence } = this.getTracked(leg).lastUpdate;
      assert(sequence === this.sequence, 'D1: the second superblock copy precedes the first');
    }
    this.failLegsWithErrors(yield* this.overwriteOlderCopies(legs, encoded));
  }

  // Shared by the steps.

  /** Writes the update, with FUA, to `legs`, which must be among its targets. */
  private overwriteOlderCopies(
    legs: readonly Leg[],
    { bytes, targets }: EncodedUpdate,
  ): Task<LegResult[]> {
    const request = new DmIoRequest();
    request.op = REQ_OP.WRITE;
    request.flags = REQ_FLAG.FUA | REQ_FLAG.META;
    request.memory.setBytes(bytes, 0);
    for (const leg of legs) {
      const index = targets.findIndex((target) => target.leg === leg);
      const sector = locateSuperblocks(getItem(targets, index).deviceSectors)[
        this.getOlderCopy(leg)
      ];
      request.addRegion(leg.attachedDevice, sector, SUPERBLOCK_SECTORS, index * SUPERBLOCK_SECTORS);
    }
    return runWrite(legs, submitRequest(this.attachedMirror.ioClient, request));
  }

  private getOlderCopy(leg: Leg): SuperblockCopy {
    return otherCopy(this.getTracked(leg).copy);
  }

  /** Handles a write that no in-sync leg accepted, which fails no leg, and returns its errno. */
  private handleTotalFailure(results: readonly LegResult[]): number {
    const legs = results.map(({ leg }) => leg);
    const errnos = results.map(({ errno }) => errno);
    return handleMetadataWriteFailure(this.attachedMirror, legs, errnos);
  }

  private failLegsWithErrors(results: readonly LegResult[]): void {
    for (const { leg, errno } of results) if (errno !== ERRNO.OK) this.failLeg(leg, errno);
  }

  /** Ejects or evacuates the leg, so that the next update records it as failed. */
  private failLeg(leg: Leg, errno: number): void {
    this.attachedMirror.legErrors.handleMetadataError(leg, errno);
  }

  // Operations outside a commit.

  /**
   * Calls `done` when the background writes (second copies and writes to failed legs) have finished.
   * Their failure may have started another commit, for which the caller must then wait.
   */
  drain(done: () => void): void {
    if (this.secondCopyWaiters !== null) this.secondCopyWaiters.onDrained = done;
    else this.failureNotices.drain(done);
  }

  /**
   * Calls `done` when an inactive leg has received a superblock that lists it as inactive, or when
   * no such write will succeed or be attempted.
   */
  waitForFailureNotice(leg: Leg, done: () => void): void {
    this.failureNotices.waitForNotice(leg, done);
  }

  /**
   * Checks the remote legs for a takeover. This is called before each write to the write-intent
   * bitmap, so the check precedes the first client write after an idle period. Local legs are
   * skipped, because they are locked.
   *
   * `proceed` receives 0, or EIO after a takeover. If there is no leg to check, `proceed` is called
   * synchronously.
   */
  checkRemoteTakeover(proceed: (errno: number) => void): void {
    const legs = this.attachedMirror.legs.filter(
      (leg) => leg.device?.remote !== undefined && this.hasCurrentSuperblock(leg),
    );
    if (legs.length === 0) proceed(ERRNO.OK);
    else runTaskNow(this.checkTakeover(legs), proceed);
  }

  /**
   * Checks the superblock found on an inactive leg that is being re-added. Returns null if the leg
   * is unchanged since it became inactive, so that the bitmaps cover all that the leg has missed.
   * Otherwise returns the reason why the leg's contents cannot be trusted.
   */
  findFullResyncReason(leg: Leg, metadata: LegMetadata): string | null {
    const tracked = leg.uuid === null ? undefined : this.trackedLegs.get(leg.uuid);
    if (tracked === undefined) return 'the mirror has no record of this leg';
    if (metadata.kind === 'invalid') return metadata.reason;
    if (metadata.kind === 'none') return 'it has no dmiod superblock';
    const { mirrorUuid, legUuid, generation } = metadata.superblock;
    if (mirrorUuid !== this.identity.mirrorUuid)
      return `it belongs to another mirror (UUID ${mirrorUuid})`;
    if (legUuid !== leg.uuid) return `it is a different leg (UUID ${legUuid})`;
    if (!this.hasCompatibleGeometry(metadata.superblock)) return 'the mirror has shrunk without it';
    const { lastUpdate } = tracked;
    const isExpected = this.isExpectedUpdate(metadata.superblock, lastUpdate);
    const lineage = this.getLineage(legUuid);
    if (!isExpected && (lineage === null || !hasNotDiverged(metadata.superblock, lineage))) {
      return (
        `its superblock (generation ${generation}) is not the last one written to ` +
        'it: the leg was rolled back or assembled separately'
      );
    }
    // Do not trust a leg that received data in this incarnation but no superblock, because an image
    // taken before those writes would have the same superblock.
    if (leg.hasBeenWritten && lastUpdate.run !== this.identity.run) {
      return 'its superblock predates the last writes to it, so dmiod cannot tell whether the leg was rolled back to an older copy';
    }
    if (generation < tracked.clearedWhenLeft)
      return 'the write-intent bitmap no longer covers all writes since the leg left the mirror';
    return null;
  }

  /**
   * Records where the metadata of a re-added leg is, and which superblock copy the next update must
   * overwrite. `findFullResyncReason` must have returned null for this metadata.
   */
  adoptSuperblock(leg: Leg, metadata: LegMetadata): void {
    assert(metadata.kind === 'superblock', 'a re-added leg has no superblock to adopt');
    const tracked = this.getTracked(leg);
    const isExpected = this.isExpectedUpdate(metadata.superblock, tracked.lastUpdate);
    // If the leg holds an unexpected update with a sequence number above this mirror's, assembly
    // could prefer that update to the next one, so the next update must overwrite that copy. If the
    // leg is more than one update ahead, the other copy may be ahead too, so both are erased.
    const updatesAhead = isExpected ? 0 : metadata.superblock.sequence - this.sequence;
    tracked.copy = updatesAhead > 0 ? otherCopy(metadata.copy) : metadata.copy;
    if (updatesAhead > 1) leg.metadata.requireWipe();
    leg.placeMetadata(metadata.superblock.deviceSectors);
    if (metadata.superblock.dataSectors < this.attachedMirror.sectors)
      leg.metadata.onGrowthMissed();
  }

  /**
   * Returns true if a leg whose last known update is `lastUpdate` can hold `found` without having been
   * rolled back or assembled separately.
   *
   * `found` may be newer than `lastUpdate`, for two reasons. A write that was reported as failed may have
   * reached the leg anyway. Also, `lastUpdate` may come from the leg table of the update from which this
   * incarnation started. That table was built before the update was written, so the leg may hold that update too.
   */
  private isExpectedUpdate(found: UpdateId, lastUpdate: UpdateId): boolean {
    const isFromThisIncarnation = found.run === this.identity.run;
    if (found.run !== lastUpdate.run) return isFromThisIncarnation;
    if (found.sequence <= lastUpdate.sequence) return found.sequence === lastUpdate.sequence;
    const [parent] = this.identity.history;
    return (
      isFromThisIncarnation || (found.run === parent?.run && found.sequence <= parent.sequence)
    );
  }

  /**
   * Returns true if the superblock has the mirror's region size, and at most its data size. A growth
   * records the added regions as out of sync, whereas a shrink forgets the regions that it cuts off.
   */
  private hasCompatibleGeometry({ dataSectors, regionSectors }: Superblock): boolean {
    return (
      dataSectors <= this.attachedMirror.sectors &&
      regionSectors === this.attachedMirror.regionSectors
    );
  }

  private getTracked(leg: Leg): TrackedLeg {
    const tracked = this.trackedLegs.get(getUuid(leg));
    assert(tracked !== undefined, 'a superblock for a leg that no update has listed');
    return tracked;
  }

  private get attachedMirror(): SuperblockContext {
    assert(this.mirror !== null, 'the superblock store is not attached to a mirror');
    return this.mirror;
  }
}

function getUuid({ uuid }: Leg): string {
  assert(uuid !== null, 'a leg with superblocks has no UUID');
  return uuid;
}

/** Uses a new buffer, because a write that timed out may still read the last one (invariant D5). */
function encodeUpdate(common: CommonSuperblock, legs: readonly Leg[]): EncodedUpdate {
  const bytes = new Uint8Array(legs.length * SUPERBLOCK_BYTES);
  for (const [i, leg] of legs.entries())
    encodeSuperblock(buildLegSuperblock(common, leg), bytes, i * SUPERBLOCK_BYTES);
  return { bytes, targets: legs.map((leg) => ({ leg, deviceSectors: leg.deviceSectors })) };
}

/** Runs a write that returns one errno for each of `legs`, and keeps their devices open meanwhile. */
function* runWrite(legs: readonly Leg[], write: Task<readonly number[]>): Task<LegResult[]> {
  for (const leg of legs) {
    assert(leg.storesMetadata, 'I7: a failed leg receives a superblock that lists it as active');
    leg.beginIo();
  }
  const errnos = yield* write;
  for (const leg of legs) leg.finishIo();
  return legs.map((leg, i) => ({ leg, errno: getItem(errnos, i) }));
}

function isSuccess({ errno }: LegResult): boolean {
  return errno === ERRNO.OK;
}

function isInSyncSuccess(result: LegResult): boolean {
  return isSuccess(result) && result.leg.state === 'in-sync';
}

/**
 * Returns true if the update is on a leg that is in-sync both now and in the update. A leg that was
 * promoted since does not count, because an assembly that finds this update treats it as resyncing.
 */
function isStoredByListedInSyncLeg(
  common: CommonSuperblock,
  results: readonly LegResult[],
): boolean {
  return results.filter(isInSyncSuccess).some(({ leg }) => {
    const entry = findLegEntry(common, leg.uuid);
    assert(entry !== undefined, 'a leg stored an update that does not list it');
    return entry.state === 'in-sync';
  });
}
