/*
 * Writes the superblock updates of a running RAID 1 mirror to its legs (native metadata), and
 * checks the superblock of a leg that is re-added. update-queue.ts calls `commit` for one update at
 * a time.
 *
 * TERMS
 *
 * - Each leg has two superblock copies, A and B. An update first overwrites the older copy, so that
 *   a torn write leaves the previous update intact.
 * - A foreign leg is a leg with unknown contents whose old superblocks have not been erased yet
 *   (`needsFullResync`).
 * - A takeover means that another host has assembled the same mirror.
 *
 * STEPS OF A COMMIT
 *
 * 1. Read the legs' superblocks, and stop if there was a takeover (`checkTakeover`).
 * 2. In the first commit only, make the superblocks found at assembly durable
 *    (`rewriteLoadedCopies`).
 * 3. Erase the superblocks of foreign legs (`wipeForeignLegs`).
 * 4. If a leg has just begun to resync or to need a full resync, store the bitmap of the regions
 *    that it has missed. With an outdated bitmap, a resync after a crash would skip regions
 *    (bitmap-barrier.ts).
 * 5. Write the update to re-added legs from which another host could start the mirror
 *    (`writeReturningLegsFirst`).
 * 6. Write the update to the older copy on all active legs, with FUA (`writeFirstCopy`). If an
 *    in-sync leg stored the update, fail every leg that did not, and report success.
 * 7. If all legs stored the update, write the other copy in the background (`writeSecondCopy`), so
 *    that one corrupt copy loses nothing. Because of this order, two equal copies on any leg prove
 *    to a later assembly that the update reached all active legs.
 * 8. Try to write the update to the failed legs too, so that they no longer list themselves as
 *    in-sync (mark-faulty.ts).
 *
 * Failing a leg in step 6 changes the leg states, so the update queue keeps its waiters blocked
 * until another update has recorded that failure (invariant D2 in ../invariants.md).
 */

import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import type { BlockDevice } from '../../block/device.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { runTaskNow, type Task } from '../../block/task.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import { isActiveState, type Leg, type LegState } from '../legs/leg.ts';
import {
  SUPERBLOCK_BYTES,
  SUPERBLOCK_SECTORS,
  locateChecksums,
  locateSuperblocks,
  locateTrailer,
} from '../format/layout.ts';
import { getRegionErrnos, toLegMetadata, readSuperblocks } from '../format/read.ts';
import { FailureNotices } from './mark-faulty.ts';
import { eraseSuperblocks, NO_UPDATE, wipeRange, writeSuperblocks } from '../format/write.ts';
import { BitmapBarrier } from './bitmap-barrier.ts';
import { buildLineage, hasNotDiverged, type LegLineage } from '../assemble/lineage.ts';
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
  isEvacuating?: boolean;
  changedGeneration: number;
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

function toAttachment(leg: Leg): LegAttachment {
  return { leg, reAddCount: leg.reAddCount };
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
    leg.storesMetadata && leg.device !== null && leg.reAddCount === reAddCount ? [leg] : [],
  );
}

/**
 * The superblock store for a mirror with native metadata. The header comment describes the steps of
 * a commit.
 */
export class LegSuperblockStore implements SuperblockStore, DmIoOwner {
  readonly identity: MirrorIdentity;
  private readonly request = new DmIoRequest();
  /**
   * The superblocks read at assembly. The list is emptied once `rewriteLoadedCopies` has succeeded.
   */
  private loadedCopies: readonly LoadedSuperblock[];
  private readonly trackedLegs = new Map<string, TrackedLeg>();
  private readonly failureNotices = new FailureNotices(this.trackedLegs);
  private readonly bitmapBarrier = new BitmapBarrier();
  /** The update that is being written, or else the one that was last attempted. */
  private common: CommonSuperblock | null = null;
  private mirror: SuperblockContext | null = null;
  /** The highest sequence number in use. The next update uses the following number. */
  private sequence: number;
  private bytes = new Uint8Array(0);
  /** The legs that `request` writes to, in the order of its destinations. */
  private targets: Leg[] = [];
  /** The device size in each superblock in `bytes`. A leg's own value can change meanwhile. */
  private targetEnds: readonly number[] = [];
  /** The legs that the current update lists as active. */
  private recipients: readonly LegAttachment[] = [];
  private done: (errno: number) => void = () => undefined;
  /**
   * True while the second copies are being written. A new commit waits in `queuedCommit` until they
   * are done.
   */
  private isWritingSecondCopy = false;
  private queuedCommit: (() => void) | null = null;
  private onDrained: (() => void) | null = null;

  constructor(identity: MirrorIdentity, initialLegs: readonly InitialLegInfo[]) {
    this.identity = identity;
    this.sequence = identity.sequence;
    this.request.owner = this;
    this.request.op = REQ_OP.WRITE;
    this.request.flags = REQ_FLAG.FUA | REQ_FLAG.META;
    this.loadedCopies = initialLegs.flatMap(({ onDisk }) => onDisk ?? []);
    for (const { entry, lastUpdate, copy, onDisk } of initialLegs) {
      const { state, changedGeneration, clearedWhenLeft } = entry;
      const location = { lastUpdate, copy, hasChecksums: onDisk?.superblock.hasChecksums === true };
      this.trackedLegs.set(entry.uuid, { state, changedGeneration, clearedWhenLeft, ...location });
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
   * The contents of the last update, or null before the first write. Valid only after a successful
   * commit.
   */
  get lastWritten(): CommonSuperblock | null {
    return this.common;
  }

  /**
   * Returns the data needed to decide whether an inactive leg has diverged, or null for an unknown
   * leg.
   */
  getLineage(legUuid: string): LegLineage | null {
    const tracked = this.trackedLegs.get(legUuid);
    if (tracked === undefined) return null;
    const getChangedGeneration = (uuid: string): number =>
      this.trackedLegs.get(uuid)?.changedGeneration ?? -1;
    return buildLineage(
      legUuid,
      tracked.lastUpdate,
      this.identity,
      this.attachedMirror.legs,
      getChangedGeneration,
    );
  }

  /**
   * Writes `update` to all active legs. `done` receives 0 if an in-sync leg stored the update,
   * `UPDATE_SUPERSEDED` if the leg states changed so that a new update is needed, or an errno.
   */
  commit(update: SuperblockUpdate, done: (errno: number) => void): void {
    this.done = done;
    this.failureNotices.pause();
    const begin = this.prepareCommit(update);
    if (this.isWritingSecondCopy) this.queuedCommit = begin;
    else begin();
  }

  /**
   * Captures the leg states for `update` now, and returns a function that performs the commit. Call
   * that function only when no superblock write of this store is in flight.
   */
  private prepareCommit(update: SuperblockUpdate): () => void {
    const mirror = this.attachedMirror;
    assert(
      update.legs.length === mirror.legs.length,
      'the recorded leg count differs from that of the mirror',
    );
    const legs = mirror.legs.map((leg, i) => ({ leg, record: update.legs[i] }));
    const entries = legs.map(({ leg, record }) =>
      this.buildLegEntry(leg, record, update.generation),
    );
    const pendingBitmaps = this.bitmapBarrier.findPendingLegs(mirror.legs);
    const recipients = legs.flatMap(({ leg, record }) =>
      isActiveState(record?.state) ? [toAttachment(leg)] : [],
    );
    const returning = recipients.filter(
      ({ leg }) => leg.metadata.mayStartAlone && leg.state === 'resyncing',
    );
    const { sectors, regionSectors } = mirror;
    const { clearedGeneration } = mirror.updateQueue;
    const writeUpdate = (): void => {
      const updateFields = { sequence: this.sequence + 1, clearedGeneration, legs: entries };
      const common = buildCommonSuperblock(
        this.identity,
        { sectors, regionSectors },
        update,
        updateFields,
      );
      this.writeReturningLegsFirst(returning, common, () =>
        this.writeFirstCopy(recipients, common),
      );
    };
    const foreignLegs = recipients.flatMap(({ leg }) =>
      leg.metadata.needsFullResync ? [leg] : [],
    );
    const begin = (): void =>
      runTaskNow(this.prepareLegs(foreignLegs), (errno) => {
        if (errno !== 0) this.done(errno);
        else
          this.bitmapBarrier.write(mirror, pendingBitmaps, (bitmapErrno) =>
            bitmapErrno === 0 ? writeUpdate() : this.done(bitmapErrno),
          );
      });
    return () => {
      const legs = recipients.flatMap(({ leg }) => (this.hasCurrentSuperblock(leg) ? [leg] : []));
      this.checkTakeover(legs, (errno) => (errno === ERRNO.OK ? begin() : this.done(errno)));
    };
  }

  /** Performs steps 2 and 3 of a commit, and returns 0 or an errno. */
  private *prepareLegs(foreignLegs: readonly Leg[]): Task<number> {
    const errno = yield* this.rewriteLoadedCopies();
    if (errno === 0) yield* this.wipeForeignLegs(foreignLegs);
    return errno;
  }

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
      const { device, uuid, deviceSectors, reAddCount } = leg;
      // Superblocks are stored at the end of the device. Skip a leg whose metadata moves because
      // the device has grown: the next update then overwrites neither of the old copies.
      const found = this.loadedCopies.find(
        ({ superblock }) =>
          superblock.legUuid === uuid && superblock.deviceSectors === deviceSectors,
      );
      // Skip a leg that has been re-added since assembly, because the superblock copy loaded at
      // assembly no longer applies to that leg.
      const needsRewrite =
        leg.storesMetadata && reAddCount === 0 && device !== null && found !== undefined;
      return needsRewrite ? [{ leg, write: { device, ...found } }] : [];
    });
    const legs = rewrites.map(({ leg }) => leg);
    for (const leg of legs) leg.beginIo();
    const writes = rewrites.map(({ write }) => write);
    const errnos = yield* writeSuperblocks(mirror.ioClient, writes);
    for (const leg of legs) leg.finishIo();
    if (!legs.some(({ state }, i) => state === 'in-sync' && errnos[i] === ERRNO.OK))
      return handleMetadataWriteFailure(mirror, legs, errnos);
    this.loadedCopies = [];
    for (const [i, leg] of legs.entries()) {
      const errno = errnos[i] ?? ERRNO.EIO;
      if (errno !== ERRNO.OK) this.failLeg(leg, errno);
    }
    return ERRNO.OK;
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
    else this.checkTakeover(legs, proceed);
  }

  /**
   * Returns true if the leg is active and has stored an update of this incarnation. Only such a leg
   * is checked for a takeover, because any other leg may still hold an update that an earlier
   * incarnation left unfinished.
   */
  private hasCurrentSuperblock({ isActive, metadata, device, uuid }: Leg): boolean {
    const isCurrentIncarnation =
      this.trackedLegs.get(uuid ?? '')?.lastUpdate.run === this.identity.run;
    return isActive && device !== null && !metadata.needsFullResync && isCurrentIncarnation;
  }

  /**
   * Reads the superblocks of `legs` and stops the mirror if another host wrote one of them. The
   * check is needed because two hosts can share a leg's server, while locks work on one host only.
   * A leg without a readable superblock passes the check.
   *
   * `proceed` is called asynchronously with 0, or with EIO if the mirror has been taken over.
   */
  private checkTakeover(legs: readonly Leg[], proceed: (errno: number) => void): void {
    const mirror = this.attachedMirror;
    let remaining = legs.length;
    const onChecked = (): void => proceed(mirror.takeoverMessage === null ? ERRNO.OK : ERRNO.EIO);
    if (remaining === 0) mirror.loop.defer({ complete: onChecked });
    for (const leg of legs) {
      const { device, deviceSectors } = leg;
      if (device === null) continue;
      leg.beginIo();
      runTaskNow(readSuperblocks(mirror.ioClient, { device, deviceSectors }), (copies) => {
        leg.finishIo();
        const metadata = toLegMetadata(copies);
        const isForeign =
          metadata.kind === 'superblock' && this.isFromOtherHost(metadata.superblock);
        if (isForeign || isNewerFormat(metadata)) mirror.stopAfterTakeover(leg);
        remaining -= 1;
        if (remaining === 0) onChecked();
      });
    }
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

  /**
   * Erases both superblock copies of each foreign leg that is still active, one leg at a time, and
   * fails a leg on error. An old copy must not survive next to the new one, because it might have a
   * higher sequence number and win at assembly. If a leg's device has grown, the metadata at its
   * former end is zeroed too.
   */
  private *wipeForeignLegs(foreignLegs: readonly Leg[]): Task {
    for (const leg of foreignLegs) {
      const { device, deviceSectors, metadata } = leg;
      if (!leg.storesMetadata || device === null) continue;
      leg.beginIo();
      const { ioClient } = this.attachedMirror;
      let [errno = ERRNO.EIO] = yield* eraseSuperblocks(ioClient, [{ device, deviceSectors }]);
      if (errno === 0 && metadata.oldDeviceSectors > 0)
        errno = yield* this.wipeOldTrailer(leg, device);
      leg.finishIo();
      if (errno === 0) metadata.onWiped();
      else this.failLeg(leg, errno);
    }
  }

  /**
   * Zeroes the old checksums, bitmap and superblocks of a leg whose device grew while the leg was
   * inactive, because that range can become data when the mirror grows. The range may overlap the
   * leg's new checksums, which is harmless because a zero checksum means "unknown".
   */
  private *wipeOldTrailer(leg: Leg, device: BlockDevice): Task<number> {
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
    const metadataSector =
      checksums === null ? trailer.firstSector : (checksumArea?.firstSector ?? 0);
    // Skip the part that already lies in the data area, because the resync overwrites that part.
    const firstSector = Math.max(metadataSector, dataSectors);
    const sectors = Math.max(0, trailer.firstSector + trailer.sectors - firstSector);
    const errno = yield* wipeRange(ioClient, device, { firstSector, sectors });
    if (errno === 0) leg.metadata.onOldTrailerWiped();
    return errno;
  }

  /**
   * Checks the superblock found on an inactive leg that is being re-added. Returns null if the leg
   * is unchanged since it became inactive, so that the bitmaps cover all that the leg has missed.
   * Otherwise returns the reason why the leg's contents cannot be trusted.
   *
   * On success, the method also records where the leg's metadata is and which copy the next update
   * must overwrite. Even then, the method may set `leg.needsFullResync`, so that both superblock
   * copies are erased first.
   */
  checkReturningLeg(leg: Leg, metadata: LegMetadata): string | null {
    const tracked = leg.uuid === null ? undefined : this.trackedLegs.get(leg.uuid);
    if (tracked === undefined) return 'the mirror has no record of this leg';
    if (metadata.kind === 'invalid') return metadata.reason;
    if (metadata.kind === 'none') return 'it has no dmiod superblock';
    const { mirrorUuid, legUuid, run, sequence, generation } = metadata.superblock;
    if (mirrorUuid !== this.identity.mirrorUuid)
      return `it belongs to another mirror (UUID ${mirrorUuid})`;
    if (legUuid !== leg.uuid) return `it is a different leg (UUID ${legUuid})`;
    if (!this.hasSameGeometry(metadata.superblock))
      return 'its superblock predates a resize of the mirror';
    const { lastUpdate } = tracked;
    // The leg may hold a newer update than `lastUpdate`, for two reasons. A write that was reported
    // as failed may have reached the leg anyway. Also, `lastUpdate` may come from the leg table of
    // the update from which this incarnation started. That table was built before the update was
    // written, so the leg may hold that update too.
    const [parent] = this.identity.history;
    const mayBeNewer =
      run === this.identity.run || (run === parent?.run && sequence <= parent.sequence);
    const isAtOrAfterLast = run === lastUpdate.run && sequence >= lastUpdate.sequence;
    const isFromThisIncarnation = run === this.identity.run && lastUpdate.run !== run;
    const isExpected =
      isFromThisIncarnation ||
      (isAtOrAfterLast && (sequence === lastUpdate.sequence || mayBeNewer));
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
    // If the leg holds an unexpected update with a sequence number above this mirror's, assembly
    // could prefer that update to the next one, so the next update must overwrite that copy. If the
    // leg is more than one update ahead, the other copy may be ahead too, so both are erased.
    const updatesAhead = isExpected ? 0 : sequence - this.sequence;
    tracked.copy = updatesAhead > 0 ? otherCopy(metadata.copy) : metadata.copy;
    if (updatesAhead > 1) leg.metadata.requireWipe();
    leg.placeMetadata(metadata.superblock.deviceSectors);
    return null;
  }

  /**
   * Returns true if the superblock has the mirror's current data size and region size. Otherwise
   * the leg's metadata may lie in what is now the data area.
   */
  private hasSameGeometry({ dataSectors, regionSectors }: Superblock): boolean {
    return (
      dataSectors === this.attachedMirror.sectors &&
      regionSectors === this.attachedMirror.regionSectors
    );
  }

  /**
   * Returns the leg's entry for the next leg table, and notes any state change in `trackedLegs`.
   * The entry's `changedGeneration` is the generation of that change. Its `clearedWhenLeft` is the
   * generation of the last clearing of write-intent bits before the leg became inactive.
   */
  private buildLegEntry(leg: Leg, record: LegRecord | undefined, generation: number): LegEntry {
    assert(
      record !== undefined && leg.uuid !== null,
      'a leg of a native mirror has no state or no UUID',
    );
    const tracked = this.getOrTrackLeg(leg.uuid, record.state, generation);
    const wasActive = isActiveState(tracked.state) || tracked.isEvacuating === true;
    if (record.state !== tracked.state) {
      tracked.changedGeneration = generation;
    }
    // A re-added leg that fails again before any write has succeeded still has the contents from
    // its earlier failure, so the leg keeps the earlier `clearedWhenLeft`.
    const becameInactive = wasActive && !isActiveState(record.state) && !leg.isUnwrittenSinceReAdd;
    if (becameInactive) tracked.clearedWhenLeft = leg.metadata.clearedWhenLeft;
    // An evacuating leg has not left yet. It receives data but no superblock, so once bits have been
    // cleared, the leg cannot be told apart from an older image of itself (invariant D1).
    if (leg.isEvacuating)
      tracked.clearedWhenLeft = this.attachedMirror.updateQueue.clearedGeneration;
    tracked.isEvacuating = leg.isEvacuating;
    tracked.state = record.state;
    const { changedGeneration, clearedWhenLeft, lastUpdate } = tracked;
    return {
      ...toLegEntryFields(record),
      uuid: leg.uuid,
      changedGeneration,
      clearedWhenLeft,
      last: lastUpdate,
    };
  }

  private getOrTrackLeg(uuid: string, state: LegState, generation: number): TrackedLeg {
    let tracked = this.trackedLegs.get(uuid);
    if (tracked === undefined) {
      tracked = {
        state,
        changedGeneration: generation,
        clearedWhenLeft: this.attachedMirror.updateQueue.clearedGeneration,
        lastUpdate: NO_UPDATE,
        copy: 'b',
        hasChecksums: false,
      };
      this.trackedLegs.set(uuid, tracked);
    }
    return tracked;
  }

  /**
   * Writes the update to the `returning` legs before any other leg. These are legs for which the
   * mirror suspended I/O (../legs/fencing.ts), because they still list themselves as in-sync and
   * another host could assemble the mirror from them.
   *
   * In the opposite order, another host could start from a returning leg after the in-sync legs had
   * stored the update, and the two superblocks would look like a split brain.
   *
   * If a returning leg fails, the commit ends with `UPDATE_SUPERSEDED` and `proceed` is not called.
   */
  private writeReturningLegsFirst(
    returning: readonly LegAttachment[],
    common: CommonSuperblock,
    proceed: () => void,
  ): void {
    if (returning.length === 0) {
      proceed();
      return;
    }
    const legs = filterStillAttached(returning);
    const writes = legs.flatMap((leg) => {
      const { device, uuid } = leg;
      if (device === null || uuid === null) return [];
      const copy = otherCopy(this.trackedLegs.get(uuid)?.copy ?? 'b');
      return [{ device, copy, superblock: buildLegSuperblock(common, leg) }];
    });
    for (const leg of legs) leg.beginIo();
    runTaskNow(writeSuperblocks(this.attachedMirror.ioClient, writes), (errnos) => {
      for (const [i, leg] of legs.entries()) {
        leg.finishIo();
        if (errnos[i] !== ERRNO.OK) this.failLeg(leg, errnos[i] ?? ERRNO.EIO);
      }
      if (filterStillAttached(returning).length === returning.length) proceed();
      else this.done(UPDATE_SUPERSEDED);
    });
  }

  private writeFirstCopy(recipients: readonly LegAttachment[], common: CommonSuperblock): void {
    const { request } = this;
    this.common = common;
    this.recipients = recipients;
    this.targets = filterStillAttached(this.recipients);
    this.targetEnds = this.targets.map(({ deviceSectors }) => deviceSectors);
    const length = this.targets.length * SUPERBLOCK_BYTES;
    if (this.bytes.length < length || request.hasAbandonedIo) this.bytes = new Uint8Array(length);
    request.hasAbandonedIo = false;
    request.clearRegions();
    request.memory.setBytes(this.bytes, 0);
    for (const [i, leg] of this.targets.entries()) {
      const { device, uuid, declaresChecksums } = leg;
      if (device === null || uuid === null) continue;
      const tracked = this.trackedLegs.get(uuid);
      if (tracked !== undefined) tracked.hasChecksums = declaresChecksums;
      encodeSuperblock(buildLegSuperblock(common, leg), this.bytes, i * SUPERBLOCK_BYTES);
      this.addTarget(leg, i);
      leg.beginIo();
    }
    this.attachedMirror.ioClient.submit(request);
  }

  private addTarget({ device, uuid }: Leg, i: number): void {
    if (device === null || uuid === null) return;
    const { a, b } = locateSuperblocks(this.targetEnds[i] ?? 0);
    const sector = this.trackedLegs.get(uuid)?.copy === 'a' ? b : a;
    this.request.addRegion(device, sector, SUPERBLOCK_SECTORS, i * SUPERBLOCK_SECTORS);
  }

  dmIoDone(request: DmIoRequest): void {
    for (const leg of this.targets) leg.finishIo();
    if (this.isWritingSecondCopy) this.onSecondCopyDone(request);
    else this.onFirstCopyDone(request);
  }

  private onFirstCopyDone(request: DmIoRequest): void {
    // The update itself must list the leg as in-sync. A leg that was promoted after the update was
    // prepared does not count, because an assembly that finds this update treats the leg as
    // resyncing.
    const inSyncLegSucceeded = this.targets.some(
      (leg, i) => this.isListedInSync(leg) && !request.errorBits.test(i),
    );
    if (!inSyncLegSucceeded) {
      this.done(
        this.checkSuperseded(request)
          ? UPDATE_SUPERSEDED
          : handleMetadataWriteFailure(this.attachedMirror, this.targets, getRegionErrnos(request)),
      );
      return;
    }
    // Consume the sequence number only now, so that a failed attempt is retried with the same
    // number and overwrites the same copy.
    this.sequence += 1;
    const { lastUpdate } = this;
    for (const [i, leg] of this.targets.entries()) {
      const tracked = this.trackedLegs.get(leg.uuid ?? '');
      assert(tracked !== undefined, 'superblock for an unknown leg');
      if (request.errorBits.test(i)) {
        this.failLeg(leg, request.regions[i]?.error ?? ERRNO.EIO);
        continue;
      }
      tracked.lastUpdate = lastUpdate;
      leg.onSuperblockStored();
      const isRecordedResyncing = leg.state === 'resyncing' && tracked.state === 'resyncing';
      if (isRecordedResyncing) leg.metadata.setMayStartAlone(false);
      tracked.copy = otherCopy(tracked.copy);
    }
    // Write the second copy only if all recipients stored the update, because two equal copies
    // serve as proof of that. If a recipient did not, the update that records that leg's failure
    // follows immediately.
    if (request.errorBits.isEmpty && this.targets.length === this.recipients.length)
      this.writeSecondCopy();
    else if (this.common !== null) this.failureNotices.publish(this.common);
    this.done(ERRNO.OK);
  }

  /**
   * Handles an update that was stored by no leg that is in-sync both now and in the update. Returns
   * true if the cause is a change of leg states, so that a new update is needed, and false if the
   * write really failed.
   *
   * There are two such changes. Either all writes succeeded but the listed in-sync legs have failed
   * since, or the update was stored by a leg that has just been promoted from resyncing to in-sync.
   * In the second case the method fails the legs that returned an error. No data is lost, because
   * the promoted leg flushed all resynced data.
   */
  private checkSuperseded({ errorBits, regions }: DmIoRequest): boolean {
    const { targets } = this;
    const hasStored = (leg: Leg, i: number): boolean =>
      leg.state === 'in-sync' && !errorBits.test(i);
    if (errorBits.isEmpty) return targets.length > 0;
    if (!targets.some(hasStored)) return false;
    for (const [i, leg] of targets.entries()) {
      if (errorBits.test(i)) this.failLeg(leg, regions[i]?.error ?? ERRNO.EIO);
    }
    return true;
  }

  private isListedInSync({ state, uuid }: Leg): boolean {
    if (state !== 'in-sync' || this.common === null) return false;
    return findLegEntry(this.common, uuid)?.state === 'in-sync';
  }

  private writeSecondCopy(): void {
    this.isWritingSecondCopy = true;
    this.request.clearRegions();
    const attached = filterStillAttached(this.recipients);
    const targets: Leg[] = [];
    for (const [i, leg] of this.targets.entries()) {
      if (!attached.includes(leg)) continue;
      targets.push(leg);
      this.addTarget(leg, i);
      leg.beginIo();
    }
    this.targets = targets;
    this.attachedMirror.ioClient.submit(this.request);
  }

  private onSecondCopyDone(request: DmIoRequest): void {
    // Failing a leg starts another commit, which reuses `request`. `isWritingSecondCopy` therefore
    // stays true until all results have been examined, so that the new commit is queued.
    for (const [i, leg] of this.targets.entries()) {
      if (request.errorBits.test(i)) this.failLeg(leg, request.regions[i]?.error ?? ERRNO.EIO);
    }
    this.isWritingSecondCopy = false;
    const { queuedCommit, onDrained } = this;
    this.queuedCommit = null;
    this.onDrained = null;
    if (queuedCommit !== null) queuedCommit();
    else if (this.common !== null) this.failureNotices.publish(this.common);
    if (onDrained !== null) this.failureNotices.drain(onDrained);
  }

  /**
   * Calls `done` when the background writes (second copies and writes to failed legs) have
   * finished.
   */
  drain(done: () => void): void {
    if (this.isWritingSecondCopy) this.onDrained = done;
    else this.failureNotices.drain(done);
  }

  /**
   * Calls `done` when an inactive leg has received a superblock that lists it as inactive, or when
   * no such write will succeed or be attempted.
   */
  waitForFailureNotice(leg: Leg, done: () => void): void {
    this.failureNotices.waitForNotice(leg, done);
  }

  /** Ejects or evacuates the leg, so that the next update records it as failed. */
  private failLeg(leg: Leg, errno: number): void {
    this.attachedMirror.legErrors.handleMetadataError(leg, errno);
  }

  private get attachedMirror(): SuperblockContext {
    assert(this.mirror !== null, 'the superblock store is not attached to a mirror');
    return this.mirror;
  }
}
