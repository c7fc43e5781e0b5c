import { assert } from '../base/assert.ts';
import { ERRNO } from '../base/errno.ts';
import type { AllocateBytes, Clock, Log } from '../base/ports.ts';
import { isPowerOfTwo, SECTOR_SIZE } from '../base/units.ts';
import type { Bio } from '../block/bio.ts';
import type { BlockDevice } from '../block/device.ts';
import type { QueueLimits } from '../block/limits.ts';
import type { Loop } from '../block/loop.ts';
import { REQ_FLAG, REQ_OP } from '../block/op.ts';
import { RangeLock } from '../block/range-lock.ts';
import { DmIoClient } from '../dm-io/client.ts';
import { selectReadLeg, RoundRobinCursor } from './io/read-policy.ts';
import { listLegsIfAllUnreachable } from './resync/copy-source.ts';
import { PendingFlushErrors } from './io/pending-flush-errors.ts';
import { FlushQueue } from './io/flush.ts';
import { BadBlocks } from './legs/bad-blocks.ts';
import { PeerLossGate } from './legs/fencing.ts';
import { SuperblockUpdateQueue } from './superblock/update-queue.ts';
import {
  finishPromotions,
  finishAbortedAdds,
  finishReplacements,
  commitPromotions,
} from './legs/membership.ts';
import { LegErrorHandler } from './legs/errors.ts';
import { LegHeartbeat } from './legs/heartbeat.ts';
import { LegIoAccounting } from './legs/io-accounting.ts';
import { DEFAULT_LEG_TIMEOUT_MS, MAX_LEGS, type Leg, type LegState } from './legs/leg.ts';
import { MirrorLifecycle } from './lifecycle.ts';
import { WritebackErrors, markLostWrites } from './io/writeback-errors.ts';
import type { MirrorOptions } from './options.ts';
import { PendingWrites } from './bitmap/pending-writes.ts';
import { MirrorRead } from './io/read.ts';
import type { SuperblockUpdate } from './superblock/update.ts';
import { Resync } from './resync/resync.ts';
import { RegionBitset } from './bitmap/bitset.ts';
import { DirtyLog } from './bitmap/write-intent.ts';
import { RequestPool } from './io/request-pool.ts';
import { ResyncThrottle } from './resync/throttle.ts';
import { Scrub } from './scrub/scrub.ts';
import { SlowLegMonitor } from './legs/slow-legs.ts';
import { createLeg, initOutOfSync, computeMirrorLimits, toLegRecord } from './mirror-init.ts';
import type { Mirror } from './state.ts';
import { CHECKSUM_BLOCK_SECTORS } from './checksums/block-checksum.ts';
import { Checksums } from './checksums/checksums.ts';
import { isBlockAligned, AlignedReader } from './checksums/aligned-read.ts';
import type { LegMetadata } from './format/superblock.ts';
import { MirrorWrite } from './io/write.ts';
import type { LegReason, StateFileUnwritable, TakenOver } from '../base/reasons.ts';
import type { MirrorEventData } from '../base/events.ts';

/** Bios on the legs, and reads and writes that take part; more wait. Who overlaps others is compared with each. */
const MAX_IN_FLIGHT = 4096;
/** So long people are told that a write found no room. */
const NO_SPACE_REPORT_MS = 600_000;

/**
 * A mirror: up to 64 legs, one truth. This class is the state and its transitions; the ways of a
 * request are MirrorRead, MirrorWrite and FlushQueue, healing is Resync, what errors do to a leg is
 * LegErrors, legs come and go in legs/membership.ts, the set itself by Lifecycle. README.md states the laws.
 */
export class MirrorDevice implements Mirror {
  readonly name: string;
  readonly loop: Loop;
  readonly clock: Clock;
  readonly allocate: AllocateBytes;
  readonly log: Log;
  readonly sectors: number;
  readonly regionSectors: number;
  readonly regions: number;
  readonly legs: Leg[];
  readonly removingLegs: Leg[] = [];
  readonly drainingLegs: Leg[] = [];
  readonly ioClient: DmIoClient;
  readonly rangeLock = new RangeLock();
  readonly pendingWrites: PendingWrites;
  readonly updateQueue: SuperblockUpdateQueue;
  readonly peerLossGate: PeerLossGate;
  readonly throttle: ResyncThrottle;
  readonly resync: Resync;
  /** Dirty regions that outlive a crash; of a `core` set none. */
  readonly dirtyLog: DirtyLog;
  readonly checksums: Checksums | null;
  readonly readVerifier: Checksums | null;
  readonly scrub: Scrub;
  readonly reads: RequestPool<MirrorRead>;
  private readonly alignedReader: AlignedReader;
  readonly writes: RequestPool<MirrorWrite>;
  readonly blockSectors: number;
  readonly inconsistent: RegionBitset;
  readonly badBlocks = new BadBlocks();
  unflushed: RegionBitset;
  unflushedWrites = 0;
  flushingRegions: RegionBitset;
  writebackErrors = new WritebackErrors();
  readonly pendingFlushErrors: PendingFlushErrors;
  readonly legErrors: LegErrorHandler = new LegErrorHandler(this);
  readonly heartbeat: LegHeartbeat = new LegHeartbeat(this);
  readonly slowLegs: SlowLegMonitor;
  readonly lifecycle: MirrorLifecycle;
  private currentLimits: QueueLimits;
  private readonly options: MirrorOptions;
  private readonly flushQueue: FlushQueue;
  /** Of clients, while legs are being filled. */
  private readonly inSyncFlushQueue: FlushQueue;
  /** Legs that are being filled are about to count: from now on clients' flushes go there, too. */
  private isPromoting = false;
  private readonly readCursor: RoundRobinCursor;
  clearedGeneration: number;
  private generation: number;
  private lastEventNr = 0;
  /** False from the first write on, until the set is stopped. */
  private clean: boolean;
  private lastCommitted: SuperblockUpdate | null = null;
  /** The durable record says that writes may be under way. */
  private isDirtyOnDisk = false;
  /** The last member failed the latest write or flush. */
  private broken = false;
  private lastNoSpaceMs = -Infinity;
  takeoverMessage: TakenOver | null = null;

  constructor(options: MirrorOptions) {
    assert(options.legs.length >= 1 && options.legs.length <= MAX_LEGS, 'a mirror has 1..64 legs');
    assert(isPowerOfTwo(options.regionSectors), 'the region size is not a power of two');
    assert(options.sectors > 0, 'a mirror without sectors');
    this.options = options;
    this.slowLegs = new SlowLegMonitor(this, options.avoidsSlowLegs ?? true, options.slowLeg);
    this.name = options.name;
    this.loop = options.loop;
    this.clock = options.clock;
    this.allocate = options.allocate ?? ((bytes) => new Uint8Array(bytes));
    this.log = options.log;
    this.sectors = options.sectors;
    this.regionSectors = options.regionSectors;
    this.regions = Math.ceil(options.sectors / options.regionSectors);
    this.generation = options.generation;
    this.clearedGeneration = options.clearedGeneration ?? options.generation;
    this.clean = options.isClean;
    this.lastEventNr = options.eventNr ?? 0;
    this.legs = options.legs.map((leg, index) => createLeg(leg, index, this.regions));
    for (const leg of this.legs) leg.timeoutMs = this.getLegTimeoutMs(leg.name);
    this.currentLimits = computeMirrorLimits(this.legs);
    this.blockSectors = this.limits.logicalBlockSize / SECTOR_SIZE;
    this.inconsistent = new RegionBitset(this.regions);
    this.ioClient = new DmIoClient(options.loop, 64, MAX_IN_FLIGHT);
    this.ioClient.syncFlags = REQ_FLAG.CLEAR_ERROR;
    this.pendingFlushErrors = new PendingFlushErrors(options.loop);
    const accounting = new LegIoAccounting(this);
    this.ioClient.observer = accounting;
    this.lifecycle = new MirrorLifecycle(this, options.superblockStore, accounting);
    this.pendingWrites = new PendingWrites(this.regions);
    this.unflushed = new RegionBitset(this.regions);
    this.flushingRegions = new RegionBitset(this.regions);
    this.readCursor = new RoundRobinCursor();
    this.updateQueue = new SuperblockUpdateQueue(
      options.loop,
      options.superblockStore,
      () => {
        const update = this.buildUpdate();
        // Should the attempt fail, it may be durable all the same: from here on nobody relies on "dirty".
        if (update.clean) this.isDirtyOnDisk = false;
        return update;
      },
      (update) => {
        this.isDirtyOnDisk = !update.clean;
        this.lastCommitted = update;
        finishAbortedAdds(this, update);
        finishPromotions(this, update);
        this.finishReplacementsIfRunning();
      },
    );
    this.dirtyLog = new DirtyLog(this, options.dirtyLog ?? null);
    this.peerLossGate = new PeerLossGate(this, options);
    this.checksums = this.createChecksums();
    this.readVerifier = options.verifyReads === true ? this.checksums : null;
    this.flushQueue = new FlushQueue(this, true);
    this.inSyncFlushQueue = new FlushQueue(this, false);
    this.throttle = new ResyncThrottle(
      options.clock,
      options.clientStats ?? null,
      options.resyncRate,
    );
    this.resync = new Resync(this, this.throttle);
    const wallClockMs = options.wallClockMs ?? (() => 0);
    this.scrub = new Scrub(this, this.throttle, wallClockMs, options.scrubCheckpoint ?? null);
    this.reads = new RequestPool(MAX_IN_FLIGHT, () => new MirrorRead(this));
    this.alignedReader = new AlignedReader(this, (bio) => this.reads.submit(bio));
    this.writes = new RequestPool(MAX_IN_FLIGHT, () => new MirrorWrite(this));
    this.markInitialRegions();
    options.superblockStore.attach?.(this);
    options.dirtyLog?.store.attach?.(this);
  }

  private createChecksums(): Checksums | null {
    const isEnabled =
      this.options.keepsChecksums ?? this.legs.some(({ hasChecksums }) => hasChecksums);
    // Of a set that does not keep them its next superblock says so.
    if (!isEnabled || !this.dirtyLog.isOnLegs || this.regionSectors < CHECKSUM_BLOCK_SECTORS) {
      for (const leg of this.legs) leg.hasChecksums = false;
      return null;
    }
    const dirtyRegions = new RegionBitset(this.regions);
    this.dirtyLog.addInitialDirtyTo(dirtyRegions);
    return new Checksums(this, dirtyRegions);
  }

  /** Records who is in sync as of now, and begins to heal who is not. */
  start(): void {
    this.generation += 1;
    this.peerLossGate.update();
    this.writebackErrors.persistLostFlag(this);
    // A leg that is out may have been in by what it says itself: after a crash it must not be believed.
    const hasMissingLeg = this.legs.some((leg) => leg.state === 'missing');
    if (hasMissingLeg || this.dirtyLog.store !== null) this.updateQueue.requestBarrierUpdate();
    else this.updateQueue.requestUpdate();
    this.dirtyLog.start();
    this.heartbeat.arm();
    this.resync.kick();
  }

  /** DISCARD and its like follow the legs; the block size is what clients were told. */
  get limits(): QueueLimits {
    return this.currentLimits;
  }

  get eventNr(): number {
    return this.lastEventNr;
  }

  get isBroken(): boolean {
    if (this.broken || this.takeoverMessage !== null) return true;
    return this.findFirstInSyncLeg() === null || listLegsIfAllUnreachable(this).length > 0;
  }

  /** The legs are its from now on: clients get EIO, and nothing that is still under way here is written. */
  stopAfterTakeover(leg: Leg, detail: string | null = null): void {
    if (this.takeoverMessage !== null) return;
    this.takeoverMessage = { code: 'taken-over', leg: leg.name, detail };
    this.ioClient.writeErrno = ERRNO.EIO;
    this.peerLossGate.shutdown();
    this.emit({ kind: 'device-failed', leg: leg.name, cause: this.takeoverMessage });
  }

  map(bio: Bio): void {
    if (this.takeoverMessage !== null) {
      bio.error = ERRNO.EIO;
      this.loop.defer(bio);
    } else if (bio.op === REQ_OP.FLUSH) {
      (this.hasResyncingLeg() ? this.inSyncFlushQueue : this.flushQueue).add(bio);
    } else if (bio.sectors === 0 || this.isNoopDiscard(bio)) {
      bio.error = 0;
      this.loop.defer(bio);
    } else if (bio.op === REQ_OP.READ) {
      if (this.readVerifier !== null && !isBlockAligned(bio)) this.alignedReader.submit(bio);
      else this.reads.submit(bio);
    } else {
      this.writes.submit(bio);
    }
  }

  sectorToRegion(sector: number): number {
    return Math.floor(sector / this.regionSectors);
  }

  sectorsToRegionEnd(sector: number): number {
    return this.regionSectors - (sector % this.regionSectors);
  }

  /** Sectors of a region: all have `regionSectors` but the last, which may be short. */
  getRegionSectors(region: number): number {
    return Math.min(this.regionSectors, this.sectors - region * this.regionSectors);
  }

  /** Blocks that have a sum stay whole as long as that can be. */
  halveLength(sectors: number): number {
    const unitSectors =
      sectors > CHECKSUM_BLOCK_SECTORS
        ? Math.max(CHECKSUM_BLOCK_SECTORS, this.blockSectors)
        : this.blockSectors;
    return Math.max(1, Math.floor(sectors / unitSectors / 2)) * unitSectors;
  }

  findFirstInSyncLeg(): Leg | null {
    for (const leg of this.legs) {
      if (leg.state === 'in-sync' && leg.device !== null) return leg;
    }
    return null;
  }

  chooseReadLeg(first: number, last: number, tried: Uint8Array): Leg | null {
    return selectReadLeg(this.legs, this.options.readPolicy, this.readCursor, first, last, tried);
  }

  chooseFallbackLeg(tried: Uint8Array): Leg | null {
    for (const leg of this.legs) {
      if (leg.state === 'in-sync' && tried[leg.slot] === 0) return leg;
    }
    return null;
  }

  ensureMarkedDirty(): boolean {
    if (this.clean) {
      this.clean = false;
      this.updateQueue.requestUpdate();
    }
    if (this.isDirtyOnDisk) return true;
    if (!this.updateQueue.blocksWrites) this.updateQueue.requestUpdate();
    return false;
  }

  /** Quiet, and the members are equal: the next record says so, until something is written. */
  markClean(): void {
    this.clean = true;
  }

  clearBroken(): void {
    this.broken = false;
  }

  /** `isFull`: for lack of room alone. */
  markBroken(isOutOfSpace = false): void {
    if (isOutOfSpace) this.lastNoSpaceMs = this.clock.nowMs();
    if (!this.broken) this.log.error({ device: this.name }, 'writes are failing on all legs');
    this.broken = true;
    this.dirtyLog.scheduleProbe();
  }

  get needsProbe(): boolean {
    return this.broken && this.takeoverMessage === null;
  }

  /** It may well take the next write, if that has its room already; so people are told for a while. */
  get isOutOfSpace(): boolean {
    return this.clock.nowMs() - this.lastNoSpaceMs < NO_SPACE_REPORT_MS;
  }

  swapUnflushed(): void {
    const previous = this.flushingRegions;
    this.flushingRegions = this.unflushed;
    this.unflushed = previous;
    this.unflushedWrites = 0;
  }

  markUnflushed(first: number, last: number): void {
    this.unflushed.setRange(first, last);
    this.dirtyLog.onUnflushedWrite();
  }

  clearUnflushed(region: number): void {
    this.unflushed.clear(region);
    this.flushingRegions.clear(region);
  }

  flush(done: (errno: number) => void): void {
    this.flushQueue.flush(done);
  }

  private hasResyncingLeg(): boolean {
    for (const leg of this.legs) if (leg.state === 'resyncing') return true;
    return false;
  }

  /** Not where a leg is being filled, unless it may be the only one that has something. */
  mustFlush(leg: Leg): boolean {
    if (leg.state === 'in-sync' || this.isPromoting) return true;
    for (const { state, outOfSync } of this.legs) {
      if (state === 'in-sync' && outOfSync.count > 0) return true;
    }
    return false;
  }

  preparePromotion(done: (errno: number) => void): void {
    this.dirtyLog.rewriteAll((errno) => {
      if (errno === 0) this.flushForPromotion(done);
      else done(errno);
    });
  }

  /**
   * Twice: the first flush may take a slow disk minutes, and clients' flushes go on without it. What they have made
   * durable meanwhile is so on the new legs after the second.
   */
  private flushForPromotion(done: (errno: number) => void): void {
    this.flush((errno) => {
      if (errno !== 0) {
        done(errno);
        return;
      }
      this.isPromoting = true;
      this.flush((secondErrno) => {
        done(secondErrno);
        this.isPromoting = false;
      });
    });
  }

  /**
   * Bits of the log are about to be cleared: first every leg gets a new generation, then that is the
   * cleared one. A leg without it comes from before, and may lack what was cleared (D1).
   */
  advanceClearedGeneration(done: (errno: number) => void): void {
    if (!this.dirtyLog.isOnLegs) {
      // No leg comes back by what the log says, so no leg has to be told apart.
      this.loop.defer({ complete: () => done(ERRNO.OK) });
      return;
    }
    this.generation += 1;
    const newGeneration = this.generation;
    const onGenerationCommitted = (errno: number): void => {
      if (errno !== 0) {
        done(errno);
        return;
      }
      this.clearedGeneration = newGeneration;
      this.updateQueue.requestBackgroundUpdate({ requiredVersion: 0, onCommitted: done });
    };
    this.updateQueue.requestBackgroundUpdate({
      requiredVersion: 0,
      onCommitted: onGenerationCommitted,
    });
  }

  /** Of a quiet set: some leg may still carry out what it was given up on for. */
  hasAbandonedIo(): boolean {
    return this.legs.some(({ inFlight }) => inFlight > 0) || this.drainingLegs.length > 0;
  }

  /** The end is near: also the last good leg is given up after its device's time-out. */
  stopWaitingForLegs(): void {
    this.peerLossGate.shutdown();
    for (const { device } of [...this.legs, ...this.removingLegs, ...this.drainingLegs]) {
      if (device?.remote !== undefined) device.remote.isTimeoutDeferred = false;
    }
  }

  getLegTimeoutMs(legName: string): number {
    return this.options.legTimeoutMs?.(legName) ?? DEFAULT_LEG_TIMEOUT_MS;
  }

  findLegByDevice(device: BlockDevice): Leg | null {
    for (const leg of this.legs) if (leg.device === device) return leg;
    for (const leg of this.removingLegs) if (leg.device === device) return leg;
    return this.drainingLegs.find((leg) => leg.device === device) ?? null;
  }

  onLegsChanged(): void {
    const { logicalBlockSize } = this.currentLimits;
    this.currentLimits = { ...computeMirrorLimits(this.legs), logicalBlockSize };
    this.generation += 1;
    this.peerLossGate.update();
    this.updateQueue.requestUpdate();
    this.dirtyLog.scheduleCleaner();
    this.heartbeat.arm();
  }

  /** What it remembers cannot be written, and what comes of it; null: it can. */
  get storeError(): StateFileUnwritable | null {
    return this.options.superblockStore.errorMessage ?? null;
  }

  /** Why a leg that is out may hold anything but what it held; null: it is as it left. */
  checkReturningLeg(leg: Leg, metadata: LegMetadata): string | null {
    return this.options.superblockStore.checkReturningLeg?.(leg, metadata) ?? null;
  }

  isNoopDiscard(bio: Bio): boolean {
    return bio.op === REQ_OP.DISCARD && this.currentLimits.maxDiscardSectors === 0;
  }

  /** A joining leg has everything now, and it is flushed. */
  promoteToInSync(leg: Leg): void {
    assert(leg.state === 'resyncing', 'only a resyncing leg can become in sync');
    assert(leg.outOfSync.count === 0, 'a leg with out-of-sync regions cannot become in sync');
    leg.state = 'in-sync';
    this.peerLossGate.onLegInSync(leg);
    // It can be read everywhere: so they can be repaired now, and it may be the one that has something (I10).
    this.badBlocks.clearAll();
    for (const { outOfSync, unreadableRegions } of this.legs) {
      outOfSync.addAll(unreadableRegions);
      unreadableRegions.clearAll();
    }
    this.generation += 1;
    leg.promotionGeneration = this.generation;
    this.updateQueue.requestUpdate();
    this.dirtyLog.scheduleCleaner();
    this.markRecovered(leg);
    commitPromotions(this);
  }

  markRecovered(leg: Leg): void {
    leg.reason = null;
    leg.worstError = null;
    leg.lastErrno = 0;
    if (leg.promotionGeneration === 0) this.emit({ kind: 'leg-in-sync', leg: leg.name });
    this.finishReplacementsIfRunning();
  }

  private finishReplacementsIfRunning(): void {
    if (this.lastCommitted !== null && !this.lifecycle.isStopping)
      finishReplacements(this, this.lastCommitted);
  }

  emit(event: MirrorEventData): void {
    this.lastEventNr += 1;
    this.options.onEvent?.({ eventNr: this.lastEventNr, ...event });
  }

  findReplacedLeg(leg: Leg): Leg | null {
    return this.legs.find(({ slot }) => slot === leg.replaces) ?? null;
  }

  ejectLeg(leg: Leg, reason: LegReason, isFailure = true): boolean {
    assert(leg.isActive, 'cannot fail a leg that is not active');
    const hasOtherInSyncLeg = this.legs.some(
      (other) => other !== leg && other.state === 'in-sync' && other.device !== null,
    );
    if (leg.state === 'in-sync' && !hasOtherInSyncLeg) return false;
    leg.reason = reason;
    leg.clearedWhenLeft = this.clearedGeneration;
    // Nobody will flush what it was given lately (D8).
    leg.outOfSync.addAll(this.unflushed);
    leg.outOfSync.addAll(this.flushingRegions);
    if (leg.isTruncated) leg.requireFullResync();
    this.downgradeLeg(leg, 'failed');
    if (isFailure) this.emit({ kind: 'leg-failed', leg: leg.name, cause: reason, isKept: false });
    this.resync.kick();
    return true;
  }

  /**
   * A member that lacks something from now on, but alone can read some region (I10): it is filled like one that has
   * come, and a restart must not believe it.
   */
  demoteToResyncing(leg: Leg): void {
    const logFields = { device: this.name, leg: leg.name, reason: leg.reason?.code ?? '' };
    this.log.warn(
      logFields,
      'keeping the failing leg, because some regions are readable only from this leg',
    );
    this.downgradeLeg(leg, 'resyncing');
    this.resync.kick();
  }

  /** What is in doubt, or lost on it, nobody settles on a leg that is no member. */
  private downgradeLeg(leg: Leg, state: LegState): void {
    const wasInSync = leg.state === 'in-sync';
    leg.state = state;
    leg.hasChecksums = false;
    this.scrub.revokeVote(leg);
    leg.promotionGeneration = 0;
    leg.outOfSync.addAll(this.inconsistent);
    leg.outOfSync.addAll(leg.lostWrites);
    leg.lostWrites.clearAll();
    this.generation += 1;
    this.clearInconsistentIfSingleLeg();
    this.peerLossGate.update();
    if (wasInSync) this.updateQueue.requestBarrierUpdate();
    else this.updateQueue.requestUpdate();
    this.dirtyLog.scheduleCleaner();
  }

  markInconsistent(first: number, last: number): void {
    for (const leg of this.legs) {
      if (leg.state === 'resyncing') leg.outOfSync.setRange(first, last);
    }
    if (this.hasMultipleInSyncLegs()) this.inconsistent.setRange(first, last);
    this.resync.invalidateCopies(first, last);
  }

  hasLostWrites(): boolean {
    return this.legs.some(({ lostWrites }) => lostWrites.count > 0);
  }

  clearInconsistentIfSingleLeg(): void {
    if (!this.resync.needsInitialFlush && !this.hasMultipleInSyncLegs())
      this.inconsistent.clearAll();
  }

  private hasMultipleInSyncLegs(): boolean {
    let inSyncCount = 0;
    for (const leg of this.legs) if (leg.state === 'in-sync') inSyncCount += 1;
    return inSyncCount > 1;
  }

  private markInitialRegions(): void {
    assert(this.findFirstInSyncLeg() !== null, 'the mirror has no in-sync leg');
    for (const [i, leg] of this.legs.entries()) initOutOfSync(leg, this.options.legs[i]?.outOfSync);
    if (this.options.isClean) return;
    // Of one member too: what the last run wrote may not have been flushed.
    if (this.options.dirtyLog === undefined) this.inconsistent.setAll();
    else this.dirtyLog.addInitialDirtyTo(this.inconsistent);
    if (this.options.hasLostWrites === true) markLostWrites(this, ERRNO.EIO);
  }

  /** What the journal keeps: who is in sync as of now. */
  buildUpdate(): SuperblockUpdate {
    return {
      generation: this.generation,
      clean: this.clean,
      lost: this.hasLostWrites(),
      legs: this.legs.map((leg) => toLegRecord(leg, this.findReplacedLeg(leg))),
      scrub: this.scrub.getCheckpoint(),
    };
  }
}
