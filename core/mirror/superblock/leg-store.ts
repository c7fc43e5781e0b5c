import { assert } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import type { BlockDevice } from '../../block/device.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import { isActiveState, type Leg, type LegState } from '../legs/leg.ts';
import {
  SUPERBLOCK_BYTES,
  SUPERBLOCK_SECTORS,
  locateSuperblocks,
  locateTrailer,
} from '../format/layout.ts';
import { toLegMetadata, readSuperblocks } from '../format/read.ts';
import { FailureNotices } from './mark-faulty.ts';
import {
  eraseSuperblocks,
  getRegionErrnos,
  NO_UPDATE,
  wipeRange,
  writeSuperblocks,
} from '../format/write.ts';
import { BitmapBarrier } from './bitmap-barrier.ts';
import { buildLineage, hasNotDiverged, type LegLineage } from '../assemble/lineage.ts';
import { handleMetadataWriteFailure } from './write-failed.ts';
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
import type { Mirror } from '../state.ts';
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
} from '../format/superblock.ts';

/** A superblock that a start has found, and which copy it is. */
interface LoadedSuperblock {
  readonly superblock: Superblock;
  readonly copy: SuperblockCopy;
}

/** What the recorder knows of a leg beside what the set knows. */
export interface InitialLegInfo {
  readonly entry: LegEntry;
  /** The last superblock that is on it for certain, and the copy it is in. */
  readonly lastUpdate: UpdateId;
  readonly copy: SuperblockCopy;
  /** Its own, as it was found; null: it was not there, or carried none. */
  readonly onDisk: LoadedSuperblock | null;
}

interface TrackedLeg {
  state: LegState;
  changedGeneration: number;
  clearedWhenLeft: number;
  lastUpdate: UpdateId;
  copy: SuperblockCopy;
  hasSums: boolean;
}

/** A leg in one of its lives. */
interface LegAttachment {
  readonly leg: Leg;
  readonly reAddCount: number;
}

function toAttachment(leg: Leg): LegAttachment {
  return { leg, reAddCount: leg.reAddCount };
}

/**
 * A leg that has left since will be said to be out by the next record. One that has come back as well is
 * another to this one, which would say that it lacks what it lacked then.
 */
function filterStillAttached(recipients: readonly LegAttachment[]): Leg[] {
  return recipients.flatMap(({ leg, reAddCount }) =>
    leg.isActive && leg.device !== null && leg.reAddCount === reAddCount ? [leg] : [],
  );
}

/**
 * Keeps the record in the superblocks of the legs: each attempt is one dm-io write to all legs that
 * stay, each over its older copy. It is durable when a member has it and every leg that has not is
 * out of the set; then no leg that is believed again has missed it. After that, if all have it, the other
 * copy gets the same, so that one copy that rots takes nothing with it (I16).
 */
export class LegSuperblockStore implements SuperblockStore, DmIoOwner {
  private readonly identity: MirrorIdentity;
  private readonly request = new DmIoRequest();
  /** What a start has found, until it is written once more. */
  private loadedCopies: readonly LoadedSuperblock[];
  private readonly trackedLegs = new Map<string, TrackedLeg>();
  private readonly failureNotices = new FailureNotices(this.trackedLegs);
  private readonly bitmapBarrier = new BitmapBarrier();
  /** What the write under way says, or the last one said. */
  private common: CommonSuperblock | null = null;
  private mirror: Mirror | null = null;
  private sequence: number;
  private bytes = new Uint8Array(0);
  private targets: Leg[] = [];
  /** Those of whom the record was made. */
  private recipients: readonly LegAttachment[] = [];
  private done: (errno: number) => void = () => undefined;
  /** The write under way is that of the second copies; a record waits until they are done. */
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
      const location = { lastUpdate, copy, hasSums: onDisk?.superblock.hasChecksums === true };
      this.trackedLegs.set(entry.uuid, { state, changedGeneration, clearedWhenLeft, ...location });
    }
  }

  attach(mirror: Mirror): void {
    this.mirror = mirror;
    this.failureNotices.attach(mirror);
  }

  /** The last superblock that a member has taken. */
  get lastUpdate(): UpdateId {
    return { run: this.identity.run, sequence: this.sequence };
  }

  /** The same as a whole, when a record has gone well; null: none has. */
  get lastWritten(): CommonSuperblock | null {
    return this.common;
  }

  /** What a leg that is out may come from; null: nobody knows the leg. */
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

  commit(update: SuperblockUpdate, done: (errno: number) => void): void {
    this.done = done;
    this.failureNotices.pause();
    const begin = this.prepareCommit(update);
    if (this.isWritingSecondCopy) this.queuedCommit = begin;
    else begin();
  }

  /** Fixes what the record says; to be called when nothing is under way. */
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
      ({ leg }) => leg.mayStartAlone && leg.state === 'resyncing',
    );
    const { clearedGeneration } = mirror;
    const writeUpdate = (): void => {
      const updateFields = { sequence: this.sequence + 1, clearedGeneration, legs: entries };
      const common = buildCommonSuperblock(this.identity, mirror, update, updateFields);
      this.writeReturningLegsFirst(returning, common, () =>
        this.writeFirstCopy(recipients, common),
      );
    };
    const foreignLegs = recipients.flatMap(({ leg }) => (leg.needsFullResync ? [leg] : []));
    const begin = (): void => {
      this.rewriteLoadedCopies((errno) => {
        if (errno !== 0) this.done(errno);
        else
          this.wipeForeignLegs(foreignLegs, () => {
            this.bitmapBarrier.write(mirror, pendingBitmaps, (bitmapErrno) => {
              if (bitmapErrno === 0) writeUpdate();
              else this.done(bitmapErrno);
            });
          });
      });
    };
    return () => {
      const legs = recipients.flatMap(({ leg }) => (this.hasCurrentSuperblock(leg) ? [leg] : []));
      this.checkTakeover(legs, (errno) => (errno === ERRNO.OK ? begin() : this.done(errno)));
    };
  }

  /**
   * What was read at the start may have been in a volatile cache only, since the daemon before was
   * killed; and the copy beside it is about to be written over. A cut of the power could take both.
   *
   * So it is written once more with FUA, over itself: the same bytes, so no crash can tear them. A flush
   * would prove nothing: a write with FUA that failed before it, or beside it, may have taken the cache
   * with it (D8), while what is shown stays.
   *
   * `done` gets 0, or an errno when no member could keep it.
   */
  private rewriteLoadedCopies(done: (errno: number) => void): void {
    if (this.loadedCopies.length === 0) {
      done(ERRNO.OK);
      return;
    }
    const mirror = this.attachedMirror;
    const rewrites = mirror.legs.flatMap((leg) => {
      const { device, uuid, deviceSectors, reAddCount } = leg;
      // One that lies where the leg was shorter is not written over: the next goes to another place.
      const found = this.loadedCopies.find(
        ({ superblock }) =>
          superblock.legUuid === uuid && superblock.deviceSectors === deviceSectors,
      );
      // A leg that was added again since has nothing of the kind.
      const needsRewrite =
        leg.isActive && reAddCount === 0 && device !== null && found !== undefined;
      return needsRewrite ? [{ leg, write: { device, ...found } }] : [];
    });
    const legs = rewrites.map(({ leg }) => leg);
    for (const leg of legs) leg.beginIo();
    const writes = rewrites.map(({ write }) => write);
    writeSuperblocks(mirror.ioClient, writes, (errnos) => {
      for (const leg of legs) leg.finishIo();
      if (!legs.some(({ state }, i) => state === 'in-sync' && errnos[i] === ERRNO.OK)) {
        done(handleMetadataWriteFailure(mirror, legs, errnos));
        return;
      }
      this.loadedCopies = [];
      for (const [i, leg] of legs.entries()) {
        const errno = errnos[i] ?? ERRNO.EIO;
        if (errno !== ERRNO.OK) this.failLeg(leg, errno);
      }
      done(ERRNO.OK);
    });
  }

  /**
   * Before the map is written, and so before the first write after a pause: has another host started the set? A leg
   * of this machine is locked, and not asked. With none to ask `goOn` is called from inside.
   */
  checkRemoteTakeover(proceed: (errno: number) => void): void {
    const legs = this.attachedMirror.legs.filter(
      (leg) => leg.device?.remote !== undefined && this.hasCurrentSuperblock(leg),
    );
    if (legs.length === 0) proceed(ERRNO.OK);
    else this.checkTakeover(legs, proceed);
  }

  /** Before it has taken one of ours a leg may show what a run before was about to write when it ended. */
  private hasCurrentSuperblock({ isActive, needsFullResync, device, uuid }: Leg): boolean {
    const isCurrentIncarnation =
      this.trackedLegs.get(uuid ?? '')?.lastUpdate.run === this.identity.run;
    return isActive && device !== null && !needsFullResync && isCurrentIncarnation;
  }

  /**
   * The legs may be on a server that another host has, too, and their locks hold on one host only. So each leg is
   * read before its superblock is written over: who finds that another daemon has started the set writes no more.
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
      readSuperblocks(mirror.ioClient, { device, deviceSectors }, (copies) => {
        leg.finishIo();
        const metadata = toLegMetadata(copies);
        if (metadata.kind === 'superblock' && this.isFromOtherHost(metadata.superblock)) {
          mirror.stopAfterTakeover(leg);
        }
        remaining -= 1;
        if (remaining === 0) onChecked();
      });
    }
  }

  /** Written since this run began, and neither by it nor by one that it goes back to. */
  private isFromOtherHost({ mirrorUuid, run, sequence }: Superblock): boolean {
    const { identity } = this;
    if (mirrorUuid !== identity.mirrorUuid) return true;
    const isKnown = run === identity.run || identity.history.some((update) => update.run === run);
    return !isKnown && sequence > identity.sequence;
  }

  /**
   * A leg that is new, or may be another than it was: what it carries must not be found beside ours,
   * and might have a higher sequence.
   */
  private wipeForeignLegs(foreignLegs: readonly Leg[], done: () => void): void {
    const [leg, ...remainingLegs] = foreignLegs;
    if (leg === undefined) {
      done();
      return;
    }
    if (!leg.isActive || leg.device === null) {
      this.wipeForeignLegs(remainingLegs, done);
      return;
    }
    const { device, deviceSectors } = leg;
    leg.beginIo();
    eraseSuperblocks(this.attachedMirror.ioClient, [{ device, deviceSectors }], (errno) => {
      if (errno === 0 && leg.oldDeviceSectors > 0)
        this.wipeOldTrailer(leg, device, remainingLegs, done);
      else this.onWiped(leg, errno, remainingLegs, done);
    });
  }

  private onWiped(leg: Leg, errno: number, remainingLegs: readonly Leg[], done: () => void): void {
    leg.finishIo();
    if (errno !== 0) this.failLeg(leg, errno);
    else leg.needsFullResync = false;
    this.wipeForeignLegs(remainingLegs, done);
  }

  /** It has grown while it was out: behind the data, where its metadata was, there may be data one day. */
  private wipeOldTrailer(
    leg: Leg,
    device: BlockDevice,
    remainingLegs: readonly Leg[],
    done: () => void,
  ): void {
    const { ioClient, regions, sectors: dataSectors } = this.attachedMirror;
    const trailer = locateTrailer(leg.oldDeviceSectors, regions);
    // What of it lies in the data by now is written over with the rest of it.
    const firstSector = Math.max(trailer.firstSector, dataSectors);
    const sectors = Math.max(0, trailer.firstSector + trailer.sectors - firstSector);
    wipeRange(ioClient, device, { firstSector, sectors }, (errno) => {
      if (errno === 0) leg.oldDeviceSectors = 0;
      this.onWiped(leg, errno, remainingLegs, done);
    });
  }

  /**
   * What a leg carries that is out and comes back. It is as it left if that is the last superblock it
   * was given for certain; then it lacks what is known. null: so it is.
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
    // What failed on the leg, for what we know, may have come to it all the same; and the table that
    // named its last superblock may itself have been its last.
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
    // Put back to before it was filled it would carry the same.
    if (leg.hasBeenWritten && lastUpdate.run !== this.identity.run) {
      return 'it received writes but no superblock update, so a rollback cannot be ruled out';
    }
    if (generation < tracked.clearedWhenLeft)
      return 'the write-intent bitmap no longer covers all writes since the leg left the mirror';
    // Beside our next superblock one that is ahead would be taken for the newer: it is the one to be written over.
    // Of one that is further ahead the other copy may be so, too: both are wiped.
    const updatesAhead = isExpected ? 0 : sequence - this.sequence;
    tracked.copy = updatesAhead > 0 ? otherCopy(metadata.copy) : metadata.copy;
    if (updatesAhead > 1) leg.needsFullResync = true;
    leg.deviceSectors = metadata.superblock.deviceSectors;
    return null;
  }

  /** Else its metadata lies where there may be data now. */
  private hasSameGeometry({ dataSectors, regionSectors }: Superblock): boolean {
    return (
      dataSectors === this.attachedMirror.sectors &&
      regionSectors === this.attachedMirror.regionSectors
    );
  }

  private buildLegEntry(leg: Leg, record: LegRecord | undefined, generation: number): LegEntry {
    assert(
      record !== undefined && leg.uuid !== null,
      'a leg of a native mirror has no state or no UUID',
    );
    const tracked = this.getOrTrackLeg(leg.uuid, record.state, generation);
    const wasActive = isActiveState(tracked.state);
    if (record.state !== tracked.state) {
      tracked.changedGeneration = generation;
    }
    // One that could not be written in this life of it has left long ago, and comes back as it left then.
    const becameInactive = wasActive && !isActiveState(record.state) && !leg.isUnwrittenSinceReAdd;
    if (becameInactive) tracked.clearedWhenLeft = leg.clearedWhenLeft;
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
        clearedWhenLeft: this.attachedMirror.clearedGeneration,
        lastUpdate: NO_UPDATE,
        copy: 'b',
        hasSums: false,
      };
      this.trackedLegs.set(uuid, tracked);
    }
    return tracked;
  }

  /**
   * Legs that were waited for (legs/fencing.ts) hear that they are no members before the members do. Else another host might
   * start from one, and find on ours a superblock that cannot be told from one of a life apart.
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
    writeSuperblocks(this.attachedMirror.ioClient, writes, (errnos) => {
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
    const length = this.targets.length * SUPERBLOCK_BYTES;
    if (this.bytes.length < length || request.hasAbandonedIo) this.bytes = new Uint8Array(length);
    request.hasAbandonedIo = false;
    request.clearRegions();
    request.memory.setBytes(this.bytes, 0);
    for (const [i, leg] of this.targets.entries()) {
      const { device, uuid, hasChecksums } = leg;
      if (device === null || uuid === null) continue;
      const tracked = this.trackedLegs.get(uuid);
      if (tracked !== undefined) tracked.hasSums = hasChecksums;
      encodeSuperblock(buildLegSuperblock(common, leg), this.bytes, i * SUPERBLOCK_BYTES);
      this.addTarget(leg, i);
      leg.beginIo();
    }
    this.attachedMirror.ioClient.submit(request);
  }

  /** The i-th superblock of the memory goes to the leg's copy that is not the newest. */
  private addTarget({ device, uuid, deviceSectors }: Leg, i: number): void {
    if (device === null || uuid === null) return;
    const { a, b } = locateSuperblocks(deviceSectors);
    const sector = this.trackedLegs.get(uuid)?.copy === 'a' ? b : a;
    this.request.addRegion(device, sector, SUPERBLOCK_SECTORS, i * SUPERBLOCK_SECTORS);
  }

  dmIoDone(request: DmIoRequest): void {
    for (const leg of this.targets) leg.finishIo();
    if (this.isWritingSecondCopy) this.onSecondCopyDone(request);
    else this.onFirstCopyDone(request);
  }

  private onFirstCopyDone(request: DmIoRequest): void {
    // A member also by this very superblock: who became one since is none to a start that finds it.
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
    // Only now is the number taken: an attempt that nobody has may be made again over itself.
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
      const isRecordedResyncing = leg.state === 'resyncing' && tracked.state === 'resyncing';
      if (isRecordedResyncing) leg.mayStartAlone = false;
      tracked.copy = otherCopy(tracked.copy);
    }
    // Both copies of one leg say that all had the first: else the next record follows at once.
    if (request.errorBits.isEmpty && this.targets.length === this.recipients.length)
      this.writeSecondCopy();
    else if (this.common !== null) this.failureNotices.publish(this.common);
    this.done(ERRNO.OK);
  }

  /**
   * No member by this superblock took it. False: nothing else has changed. True: they have left, or another one has
   * joined and took it: then nothing is lost, as he flushed all that he was filled with, and it is written anew.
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

  /** In sync, and called so by what was written. */
  private isListedInSync({ state, uuid }: Leg): boolean {
    if (state !== 'in-sync' || this.common === null) return false;
    return findLegEntry(this.common, uuid)?.state === 'in-sync';
  }

  /** The same bytes once more, to the other copy of each leg that stays. */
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
    // A leg that is put out asks for another record: not before all have been looked at, as that takes the request.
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

  drain(done: () => void): void {
    if (this.isWritingSecondCopy) this.onDrained = done;
    else this.failureNotices.drain(done);
  }

  /** `done` when the leg, which is out, has been told so, or will not be. */
  waitForFailureNotice(leg: Leg, done: () => void): void {
    this.failureNotices.waitForNotice(leg, done);
  }

  private failLeg(leg: Leg, errno: number): void {
    if (leg.isActive) this.attachedMirror.legErrors.failLeg(leg, 'write', errno);
  }

  private get attachedMirror(): Mirror {
    assert(this.mirror !== null, 'the superblock recorder is not attached to a mirror');
    return this.mirror;
  }
}
