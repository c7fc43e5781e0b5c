/*
 * The RAID 1 device: holds the state of a mirror, connects its components, and implements the state
 * transitions of its legs. README.md gives an overview, and invariants.md defines the numbered
 * invariants.
 */

import { assert, getItem } from '../base/assert.ts';
import { ERRNO } from '../base/errno.ts';
import type { AllocateBytes, Clock, CompareBytes, Log } from '../base/ports.ts';
import { isPowerOfTwo, SECTOR_SIZE } from '../base/units.ts';
import type { Bio } from '../block/bio.ts';
import type { BlockDevice } from '../block/device.ts';
import { stackLimits, type QueueLimits } from '../block/limits.ts';
import type { Loop } from '../block/loop.ts';
import { REQ_FLAG, REQ_OP } from '../block/op.ts';
import { RangeLock } from '../block/range-lock.ts';
import { DmIoClient } from '../dm-io/client.ts';
import { selectReadLeg, RoundRobinCursor } from './io/read-policy.ts';
import { listLegsIfAllUnreachable } from './resync/copy-source.ts';
import { PendingFlushErrors } from './io/pending-flush-errors.ts';
import { FlushQueue } from './io/flush.ts';
import { BadBlockList } from './bad-blocks.ts';
import { SkippedBlocks } from './legs/last-copy.ts';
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
import { DEFAULT_LEG_TIMEOUT_MS, MAX_LEGS, Leg } from './legs/leg.ts';
import { MirrorLifecycle } from './lifecycle.ts';
import { WritebackErrors, markLostWrites } from './io/writeback-errors.ts';
import type { MirrorOptions } from './options.ts';
import type { MirrorSettings } from './settings.ts';
import { PendingWrites } from './bitmap/pending-writes.ts';
import { MirrorRead } from './io/read.ts';
import { toLegRecord, type SuperblockUpdate } from './superblock/update.ts';
import { isEqual } from './resync/compare-bytes.ts';
import { Resync } from './resync/resync.ts';
import { RegionStates } from './region-states.ts';
import { RegionBitset } from './bitmap/bitset.ts';
import { DirtyLog } from './bitmap/write-intent.ts';
import { RequestPool } from './io/request-pool.ts';
import { ResyncThrottle } from './resync/throttle.ts';
import { Scrub } from './scrub/scrub.ts';
import { SlowLegMonitor } from './legs/slow-legs.ts';

import { CHECKSUM_BLOCK_SECTORS } from './checksums/block-checksum.ts';
import { Checksums, type ChecksumTrust } from './checksums/checksums.ts';
import { isBlockAligned, AlignedReader } from './checksums/aligned-read.ts';
import { MirrorWrite } from './io/write.ts';
import type { LegReason, StateFileUnwritable, TakenOver } from '../base/reasons.ts';
import type { MirrorEventData } from '../base/events.ts';
import { countUnwritten } from './resync/zero-map.ts';

/**
 * The limit for each of three counts: bios in flight on the legs, client reads in progress, and
 * client writes in progress. Further requests wait in a queue. The limit also bounds the cost of
 * the range lock, which compares an overlapping request with all others.
 */
const MAX_IN_FLIGHT = 4096;
/** How long the status reports `no-space` after a write failed with ENOSPC. */
const NO_SPACE_REPORT_MS = 600_000;

/**
 * A mirror of 1 to 64 legs.
 *
 * Client requests enter through `map` and are handled by MirrorRead, MirrorWrite and FlushQueue.
 * Resync copies data between legs, LegErrorHandler decides what an I/O error means for a leg,
 * legs/membership.ts adds and removes legs, and MirrorLifecycle suspends and stops the mirror.
 * These components use this class through the interfaces in state.ts, which document the shared
 * fields.
 */
export class MirrorDevice {
  readonly name: string;
  readonly loop: Loop;
  readonly clock: Clock;
  readonly allocate: AllocateBytes;
  readonly compareBytes: CompareBytes;
  readonly log: Log;
  sectors: number;
  readonly regionSectors: number;
  regions: number;
  readonly legs: Leg[];
  readonly removingLegs: Leg[] = [];
  readonly drainingLegs: Leg[] = [];
  readonly ioClient: DmIoClient;
  readonly rangeLock = new RangeLock();
  pendingWrites: PendingWrites;
  readonly updateQueue: SuperblockUpdateQueue;
  readonly peerLossGate: PeerLossGate;
  readonly throttle: ResyncThrottle;
  readonly resync: Resync;
  /** The write-intent bitmap. Without `options.dirtyLog`, the bitmap exists only in memory. */
  readonly dirtyLog: DirtyLog;
  checksums: Checksums | null;
  readonly scrub: Scrub;
  readonly reads: RequestPool<MirrorRead>;
  private readonly alignedReader: AlignedReader;
  readonly writes: RequestPool<MirrorWrite>;
  readonly blockSectors: number;
  readonly regionStates: RegionStates;
  readonly badBlocks: BadBlockList;
  readonly skippedBlocks = new SkippedBlocks();
  readonly writebackErrors = new WritebackErrors();
  readonly pendingFlushErrors: PendingFlushErrors;
  readonly legErrors: LegErrorHandler = new LegErrorHandler(this);
  readonly heartbeat: LegHeartbeat = new LegHeartbeat(this);
  readonly slowLegs: SlowLegMonitor;
  readonly lifecycle: MirrorLifecycle;
  settings: MirrorSettings;
  private readonly accounting: LegIoAccounting;
  private currentLimits: QueueLimits;
  private readonly options: MirrorOptions;
  private readonly flushQueue: FlushQueue;
  /**
   * Handles client flushes while a leg is resyncing, so that clients need not wait for that leg.
   */
  private readonly inSyncFlushQueue: FlushQueue;
  /**
   * True during the last flush before resyncing legs are promoted. Client flushes then include
   * those legs.
   */
  private isPromoting = false;
  private readonly readCursor: RoundRobinCursor;
  /** The sector at which the snapshot store begins, or 0 if the mirror has none. */
  originSectors: number;
  private lastEventNr = 0;
  /** True if the most recent write or flush failed on every in-sync leg. */
  private broken = false;
  private lastNoSpaceMs = -Infinity;
  /**
   * The evidence that another host has taken over the legs, or null if none has.
   */
  takeoverMessage: TakenOver | null = null;

  constructor(options: MirrorOptions) {
    assert(options.legs.length >= 1 && options.legs.length <= MAX_LEGS, 'a mirror has 1..64 legs');
    assert(isPowerOfTwo(options.regionSectors), 'the region size is not a power of two');
    assert(options.sectors > 0, 'the mirror size must be positive');
    this.options = options;
    this.settings = options;
    this.slowLegs = new SlowLegMonitor(this, options.avoidsSlowLegs ?? true);
    this.name = options.name;
    this.loop = options.loop;
    this.clock = options.clock;
    this.allocate = options.allocate ?? ((bytes) => new Uint8Array(bytes));
    this.compareBytes = options.compareBytes ?? ((a, b) => (isEqual(a, b, 0, a.length) ? 0 : 1));
    this.log = options.log;
    this.sectors = options.sectors;
    this.originSectors = options.originSectors ?? 0;
    this.regionSectors = options.regionSectors;
    this.regions = Math.ceil(options.sectors / options.regionSectors);

    this.legs = options.legs.map((leg, index) => new Leg(leg, leg.slot ?? index, this.regions));
    for (const leg of this.legs) leg.setTimeoutMs(this.getLegTimeoutMs(leg.name));
    const limits = computeMirrorLimits(this.legs);
    const logicalBlockSize = Math.max(limits.logicalBlockSize, options.blockBytes ?? 0);
    this.currentLimits = { ...limits, logicalBlockSize };
    this.blockSectors = this.limits.logicalBlockSize / SECTOR_SIZE;
    this.regionStates = new RegionStates(this.legs, this.regions);
    this.ioClient = new DmIoClient(options.loop, 64, MAX_IN_FLIGHT);
    this.ioClient.syncFlags = REQ_FLAG.CLEAR_ERROR;
    this.pendingFlushErrors = new PendingFlushErrors(options.loop);
    this.accounting = new LegIoAccounting(this);
    this.ioClient.observer = this.accounting;
    this.lifecycle = new MirrorLifecycle(this, options.superblockStore, this.accounting);
    this.pendingWrites = new PendingWrites(this.regions);

    this.readCursor = new RoundRobinCursor();
    this.updateQueue = new SuperblockUpdateQueue(
      options.loop,
      options.superblockStore,
      options,
      () => this.buildUpdate(),
      (update) => this.onCommitted(update),
    );
    this.badBlocks = new BadBlockList(options.badBlocks ?? [], () =>
      this.updateQueue.requestUpdate(),
    );
    this.dirtyLog = new DirtyLog(this, options.dirtyLog ?? null);
    this.peerLossGate = new PeerLossGate(this, options);
    const suspect = new RegionBitset(this.regions);
    this.dirtyLog.addInitialDirtyTo(suspect);
    this.checksums = this.createChecksums(options.keepsChecksums === true, {
      dirtyRegions: suspect,
      coveredSectors: options.checksumCoveredSectors ?? 0,
    });
    this.flushQueue = new FlushQueue(this, true);
    this.inSyncFlushQueue = new FlushQueue(this, false);
    this.throttle = new ResyncThrottle(
      options.clock,
      options.clientLoad ?? new Float64Array(0),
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
    options.dirtyLog?.store?.attach(this);
  }

  private onCommitted(update: SuperblockUpdate): void {
    finishAbortedAdds(this, update);
    finishPromotions(this, update);
    this.finishReplacementsIfRunning();
  }

  /** Checksums require metadata on the legs, and regions at least as large as a checksum block. */
  get canKeepChecksums(): boolean {
    return this.options.dirtyLog !== undefined && this.regionSectors >= CHECKSUM_BLOCK_SECTORS;
  }

  private createChecksums(isEnabled: boolean, trust: ChecksumTrust): Checksums | null {
    // If the mirror cannot or should not keep checksums, clear `hasChecksums` on every leg, so that
    // the next superblock update marks any stored checksums as invalid.
    if (!isEnabled || !this.canKeepChecksums) {
      for (const leg of this.legs) leg.invalidateChecksums();
      return null;
    }
    return new Checksums(this, { ...trust, ...this.options.checksumLimits });
  }

  /**
   * Turns the checksums on or off. All I/O must be paused (`MirrorLifecycle.setChecksums`). No leg
   * has valid checksums while they are off, so new checksums start from a zeroed area.
   */
  switchChecksums(isEnabled: boolean): void {
    if (isEnabled === (this.checksums !== null)) return;
    const dirtyRegions = new RegionBitset(this.regions);
    this.replaceChecksums(isEnabled, { dirtyRegions, coveredSectors: 0 });
    this.updateQueue.requestUpdate();
  }

  /**
   * Gives the mirror a larger size, and requests the update that records it. All I/O must be paused
   * and durable, and the new bitmap must be in place (grow.ts). The added regions are treated like
   * regions that were dirty during a crash, because the legs can differ there.
   */
  switchSize(sectors: number, originSectors = this.originSectors): void {
    assert(sectors >= this.sectors, 'a running mirror cannot shrink');
    const trust = this.checksums?.trust;
    const hadPartialBlock = this.sectors % CHECKSUM_BLOCK_SECTORS !== 0;
    const wasCovered = trust?.coveredSectors === this.sectors;
    const firstAdded = this.sectorToRegion(this.sectors);
    const regions = Math.ceil(sectors / this.regionSectors);
    this.sectors = sectors;
    this.originSectors = originSectors;
    this.regions = regions;
    this.pendingWrites = new PendingWrites(regions);
    this.regionStates.onGrown(regions);
    this.resync.grow(regions);
    this.dirtyLog.grow(firstAdded);
    if (trust !== undefined) {
      trust.dirtyRegions.grow(regions);
      // An incomplete block has no checksum.
      if (hadPartialBlock) trust.dirtyRegions.setRange(firstAdded, firstAdded);
      this.replaceChecksums(true, wasCovered ? { ...trust, coveredSectors: sectors } : trust);
    }
    this.updateQueue.markUnclean();
    this.onLayoutChanged();
  }

  /**
   * Requests an update after metadata has moved. It is a barrier, because marks in the new bitmap
   * count only once the superblocks lead to that bitmap. The new generation makes a leg that misses
   * the update resync.
   */
  onLayoutChanged(): void {
    this.updateQueue.advanceGeneration();
    this.updateQueue.requestBarrierUpdate();
  }

  private replaceChecksums(isEnabled: boolean, trust: ChecksumTrust): void {
    this.checksums = this.createChecksums(isEnabled, trust);
    this.checksums?.start();
    this.resync.resetWorkers();
    this.scrub.resetWorkers();
    this.writes.clear();
  }

  /**
   * Requests a superblock update that records the current leg states under a new generation, and
   * starts the background tasks, including any resync. Writes wait for that update. Reads wait too
   * if a leg is missing or the bitmap is persistent.
   */
  start(): void {
    this.updateQueue.advanceGeneration();
    this.peerLossGate.update();
    this.writebackErrors.persistLostFlag(this);
    // If a leg is missing, make reads wait for the first superblock update too. The missing leg's
    // superblock may still list that leg as in-sync, so without the update an assembly after a
    // crash could trust that leg and return different data.
    const hasMissingLeg = this.legs.some((leg) => leg.state === 'missing');
    if (hasMissingLeg || this.dirtyLog.isPersistent) this.updateQueue.requestBarrierUpdate();
    else this.updateQueue.requestUpdate();
    this.dirtyLog.start();
    this.checksums?.start();
    this.heartbeat.arm();
    this.resync.kick();
    this.scrub.onMirrorStarted();
  }

  /**
   * Replaces the settings of the running mirror. A new leg timeout also applies to the requests in
   * flight, and a new safety option requests a superblock update. A component that reads `settings`
   * at each use needs no code here.
   */
  reconfigure(settings: MirrorSettings): void {
    const previous = this.settings;
    this.settings = settings;
    if (settings.onPeerLoss !== previous.onPeerLoss) this.peerLossGate.onPolicyChanged();
    if (settings.optionCodes?.join() !== previous.optionCodes?.join())
      this.updateQueue.requestUpdate();
    for (const leg of this.legs) leg.setTimeoutMs(this.getLegTimeoutMs(leg.name));
    this.accounting.timeoutMonitor.rearm();
    if (settings.resyncRate !== undefined) this.throttle.limits = settings.resyncRate;
  }

  /**
   * The queue limits. They change when the legs change, except for the logical block size, which
   * stays fixed because clients have already received it.
   */
  get limits(): QueueLimits {
    return this.currentLimits;
  }

  /**
   * Records a new start of the snapshot store in the superblock. `done` receives 0 when the update
   * is committed, or an errno, after which the superblock may hold either value.
   */
  commitOriginSectors(originSectors: number, done: (errno: number) => void): void {
    this.originSectors = originSectors;
    this.updateQueue.requestUpdate();
    this.updateQueue.wait({ requiredVersion: 0, onCommitted: done });
  }

  get eventNr(): number {
    return this.lastEventNr;
  }

  /**
   * True if the mirror cannot serve I/O: the last write or flush failed on all in-sync legs,
   * another host has taken over, or no in-sync leg is reachable.
   */
  get isBroken(): boolean {
    if (this.broken || this.takeoverMessage !== null) return true;
    return listLegsIfAllUnreachable(this).length > 0;
  }

  /**
   * Stops using the legs because `leg` shows that another host has taken over the mirror, and emits
   * `device-failed`. New client requests fail with EIO, and requests in progress issue no further
   * writes. Only the first call has an effect.
   */
  stopAfterTakeover(leg: Leg, detail: string | null = null): void {
    if (this.takeoverMessage !== null) return;
    this.takeoverMessage = { code: 'taken-over', leg: leg.name, detail };
    this.ioClient.writeErrno = ERRNO.EIO;
    this.peerLossGate.shutdown();
    this.emit({ kind: 'device-failed', leg: leg.name, cause: this.takeoverMessage });
  }

  /**
   * Accepts a client request and routes it to the read, write or flush path. An empty request and
   * an ignored DISCARD succeed without I/O, and every request fails with EIO after a takeover. The
   * bio always completes asynchronously, from the event loop.
   */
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
      if (this.getReadVerifier(bio) !== null && !isBlockAligned(bio))
        this.alignedReader.submit(bio);
      else this.reads.submit(bio);
    } else {
      this.writes.submit(bio);
    }
  }

  getReadVerifier({ flags, sector, sectors }: Bio): Checksums | null {
    const isVerified =
      this.settings.verifyReads === true ||
      (flags & REQ_FLAG.VERIFY) !== 0 ||
      this.badBlocks.overlaps(sector, sectors);
    return isVerified && (flags & REQ_FLAG.COPY) === 0 ? this.checksums : null;
  }

  sectorToRegion(sector: number): number {
    return Math.floor(sector / this.regionSectors);
  }

  sectorsToRegionEnd(sector: number): number {
    return this.regionSectors - (sector % this.regionSectors);
  }

  getRegionSectors(region: number): number {
    return Math.min(this.regionSectors, this.sectors - region * this.regionSectors);
  }

  /**
   * Returns about half of `sectors`, for retrying a failed read in smaller chunks. The result is a
   * multiple of the logical block size, and also of the checksum block size for as long as
   * possible, so that the chunks can be verified.
   */
  halveLength(sectors: number): number {
    const unitSectors =
      sectors > CHECKSUM_BLOCK_SECTORS
        ? Math.max(CHECKSUM_BLOCK_SECTORS, this.blockSectors)
        : this.blockSectors;
    return Math.max(1, Math.floor(sectors / unitSectors / 2)) * unitSectors;
  }

  findFirstInSyncLeg(): Leg | null {
    for (const leg of this.legs) {
      if (leg.state === 'in-sync') return leg;
    }
    return null;
  }

  chooseReadLeg(first: number, last: number, tried: Uint8Array): Leg | null {
    return selectReadLeg(this.legs, this.settings.readPolicy, this.readCursor, first, last, tried);
  }

  /**
   * Returns an in-sync leg whose slot is zero in `tried`, ignoring its out-of-sync bits, or null.
   * On an in-sync leg such a bit records a read error, so the readable part of the region is still
   * correct.
   */
  chooseFallbackLeg(tried: Uint8Array): Leg | null {
    for (const leg of this.legs) {
      if (leg.state === 'in-sync' && tried[leg.slot] === 0) return leg;
    }
    return null;
  }

  clearBroken(): void {
    this.broken = false;
  }

  /**
   * Records that a write or flush failed on every in-sync leg, and schedules a periodic test of the
   * legs. `isOutOfSpace` is true if the only cause was ENOSPC.
   */
  markBroken(isOutOfSpace = false): void {
    if (isOutOfSpace) this.lastNoSpaceMs = this.clock.nowMs();
    if (!this.broken) this.log.error({ device: this.name }, 'writes are failing on all legs');
    this.broken = true;
    this.dirtyLog.scheduleProbe();
  }

  get needsProbe(): boolean {
    return this.broken && this.takeoverMessage === null;
  }

  /**
   * True for NO_SPACE_REPORT_MS after a write failed with ENOSPC. A successful write does not reset
   * the condition, because a full filesystem still accepts writes to blocks that are already
   * allocated.
   */
  get isOutOfSpace(): boolean {
    return this.clock.nowMs() - this.lastNoSpaceMs < NO_SPACE_REPORT_MS;
  }

  flush(done: (errno: number) => void): void {
    this.flushQueue.flush(done);
  }

  private hasResyncingLeg(): boolean {
    for (const leg of this.legs) if (leg.state === 'resyncing') return true;
    return false;
  }

  /**
   * Returns true if a client flush must include this active leg. A resyncing leg is included in
   * only two cases: the leg is about to be promoted, or an in-sync leg has out-of-sync regions. In
   * the second case, the resyncing leg may hold the only good copy of those regions.
   */
  mustFlush(leg: Leg): boolean {
    if (leg.state === 'in-sync' || this.isPromoting) return true;
    for (const { state, outOfSync } of this.legs) {
      if (state === 'in-sync' && outOfSync.count > 0) return true;
    }
    return false;
  }

  /**
   * Writes all checksums and the whole bitmap to the legs and flushes them, so that fully resynced
   * legs can be promoted. `done` receives 0 or an errno.
   */
  preparePromotion(done: (errno: number) => void): void {
    const writeBitmap = (): void => {
      this.dirtyLog.rewriteAll((errno) => {
        if (errno === 0) this.flushForPromotion(done);
        else done(errno);
      });
    };
    if (this.checksums === null) writeBitmap();
    else this.checksums.preparePromotion((errno) => (errno === 0 ? writeBitmap() : done(errno)));
  }

  /**
   * Flushes all legs twice. The first flush can take minutes on a slow disk, so client flushes
   * continue to skip the resyncing legs. The second flush covers what clients wrote in the
   * meantime, and from its start client flushes include those legs.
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
   * Returns true if a leg may still execute a request that timed out. Call this only on a quiesced
   * mirror, where no other request is in flight.
   */
  hasAbandonedIo(): boolean {
    return this.listBusyLegs().length > 0;
  }

  /** Returns the legs for which `hasAbandonedIo` holds. A stopped mirror never uses its other legs again. */
  listBusyLegs(): readonly Leg[] {
    const inFlight = [...this.legs, ...this.removingLegs].filter((leg) => leg.inFlight > 0);
    return [...inFlight, ...this.drainingLegs];
  }

  /**
   * Prepares for shutdown by ending all unbounded waits. Requests that wait for a lost leg on
   * another host (`--on-peer-loss`) fail, and requests to a remote leg can time out even if that
   * leg is the last in-sync leg.
   */
  stopWaitingForLegs(): void {
    this.peerLossGate.shutdown();
    for (const { device } of [...this.legs, ...this.removingLegs, ...this.drainingLegs]) {
      if (device?.remote !== undefined) device.remote.isTimeoutDeferred = false;
    }
  }

  getLegTimeoutMs(legName: string): number {
    return this.settings.legTimeoutMs?.(legName) ?? DEFAULT_LEG_TIMEOUT_MS;
  }

  findLegByDevice(device: BlockDevice): Leg | null {
    for (const leg of this.legs) if (leg.device === device) return leg;
    for (const leg of this.removingLegs) if (leg.device === device) return leg;
    return this.drainingLegs.find((leg) => leg.device === device) ?? null;
  }

  /**
   * Recomputes the queue limits, suspends or resumes I/O according to `--on-peer-loss`, requests a
   * superblock update with a new generation, and schedules the cleaner and the heartbeat. Call this
   * after adding, re-adding or removing a leg, or after changing other persistent properties of a
   * leg.
   */
  onLegsChanged(): void {
    const { logicalBlockSize } = this.currentLimits;
    this.currentLimits = { ...computeMirrorLimits(this.legs), logicalBlockSize };
    this.updateQueue.advanceGeneration();
    this.peerLossGate.update();
    this.updateQueue.requestUpdate();
    this.dirtyLog.scheduleCleaner();
    this.heartbeat.arm();
  }

  /**
   * The reason why the mirror state file (the superblock copy that is kept apart from the legs)
   * cannot be written, or null if there is no such error.
   */
  get storeError(): StateFileUnwritable | null {
    return this.options.superblockStore.errorMessage ?? null;
  }

  isNoopDiscard(bio: Bio): boolean {
    if (bio.op !== REQ_OP.DISCARD) return false;
    // mkfs discards the whole device, which must not make every region count as written.
    const first = this.sectorToRegion(bio.sector);
    const count = this.sectorToRegion(bio.sector + bio.sectors - 1) - first + 1;
    return (
      this.currentLimits.maxDiscardSectors === 0 || countUnwritten(this, first, count) === count
    );
  }

  /**
   * Changes a fully resynced and flushed leg to in-sync, and requests a superblock update. The leg
   * is reported as in-sync only after that update has committed (`finishPromotions`). Regions that
   * other legs could not read are marked as out of sync on those legs, so that the resync repairs
   * them from this leg.
   */
  promoteToInSync(leg: Leg): void {
    assert(leg.outOfSync.count === 0, 'a leg with out-of-sync regions cannot become in sync');
    leg.transition('promote', this.updateQueue.advanceGeneration());
    this.checksums?.onPromoted(leg);
    this.peerLossGate.onLegInSync(leg);
    // Retry the skipped and the bad blocks, because the promoted leg may hold data that the others could not read.
    if (this.skippedBlocks.count > 0) this.loop.defer({ complete: () => this.resync.retryNow() });
    this.skippedBlocks.clearAll();
    for (const other of this.legs.filter((candidate) => candidate !== leg)) {
      for (const { firstSector, sectors } of this.checksums === null ? [] : this.badBlocks.ranges) {
        const last = this.sectorToRegion(firstSector + sectors - 1);
        this.regionStates.onLastCopyUnreadable(other, this.sectorToRegion(firstSector), last);
      }
    }
    this.regionStates.onLegPromoted();
    this.updateQueue.requestUpdate();
    this.dirtyLog.scheduleCleaner();
    this.markRecovered(leg);
    commitPromotions(this);
  }

  /**
   * Clears the error status of a leg and emits `leg-in-sync`. If the leg's promotion has not
   * committed yet, `finishPromotions` emits the event later. Also starts to remove a leg whose
   * replacement is in sync.
   */
  markRecovered(leg: Leg): void {
    leg.health.clearErrorStatus();
    this.scrub.required.kick();
    if (leg.membership.phase !== 'promoting') this.emit({ kind: 'leg-in-sync', leg: leg.name });
    this.finishReplacementsIfRunning();
  }

  private finishReplacementsIfRunning(): void {
    const { lastCommitted } = this.updateQueue;
    if (lastCommitted !== null && !this.lifecycle.isStopping)
      finishReplacements(this, lastCommitted);
  }

  emit(event: MirrorEventData): void {
    this.lastEventNr += 1;
    this.options.onEvent?.({ eventNr: this.lastEventNr, ...event });
  }

  findReplacedLeg(leg: Leg): Leg | null {
    return this.legs.find(({ slot }) => slot === leg.replaces) ?? null;
  }

  /**
   * Marks an active leg as failed and requests a superblock update. All unflushed regions become
   * out of sync on the leg, or the whole leg if its device was truncated. Returns false and changes
   * nothing if the leg is the last in-sync leg. The method does not check whether the leg has the
   * only good copy of some region.
   *
   * If the reason is an operator's command, the leg is recorded as failed manually, and client I/O
   * is not suspended to wait for the leg (legs/fencing.ts). A removal emits no `leg-failed` event.
   */
  ejectLeg(leg: Leg, reason: LegReason): boolean {
    assert(leg.isActive, 'cannot fail a leg that is not active');
    const hasOtherInSyncLeg = this.legs.some((other) => other !== leg && other.state === 'in-sync');
    if (leg.state === 'in-sync' && !hasOtherInSyncLeg) return false;
    const isRemoval = reason.code === 'being-removed';
    const isManual = isRemoval || reason.code === 'failed-manually';
    if (isManual) leg.metadata.ruleOutStartAlone();
    leg.health.onFailure(reason);
    this.regionStates.onCacheLost(leg);
    if (leg.health.isTruncated) this.regionStates.onContentUnknown(leg);
    const checksums = isRemoval && leg.hasChecksums ? this.checksums : null;
    leg.metadata.onEjected(
      this.updateQueue.clearedGeneration,
      checksums?.listOutdatedRegions() ?? null,
    );
    this.downgradeLeg(leg, isManual ? 'fail-manually' : 'fail');
    if (!isRemoval) this.emit({ kind: 'leg-failed', leg: leg.name, cause: reason, isKept: false });
    this.resync.kick();
    return true;
  }

  /**
   * Demotes or evacuates a leg, as an alternative to ejection. This is for a leg that has missed a
   * write but holds the only readable copy of some region (invariant I10). The leg continues to
   * serve that region, but a restart no longer trusts the leg as in-sync.
   */
  keepFailingLeg(leg: Leg, event: 'demote' | 'evacuate'): void {
    const logFields = { device: this.name, leg: leg.name, reason: leg.health.reason?.code ?? '' };
    this.log.warn(
      logFields,
      'keeping the failing leg, because some regions are readable only from this leg',
    );
    this.downgradeLeg(leg, event);
    this.resync.kick();
  }

  private downgradeLeg(leg: Leg, event: 'fail' | 'fail-manually' | 'demote' | 'evacuate'): void {
    const wasInSync = leg.state === 'in-sync';
    leg.transition(event);
    assert(
      this.findFirstInSyncLeg() !== null,
      'I10: the last in-sync leg was taken out of service',
    );
    leg.invalidateChecksums();
    this.scrub.revokeVote(leg);
    this.regionStates.onLegDowngraded(leg);
    this.updateQueue.advanceGeneration();
    this.clearInconsistentIfSingleLeg();
    this.peerLossGate.update();
    if (wasInSync) this.updateQueue.requestBarrierUpdate();
    else this.updateQueue.requestUpdate();
    this.dirtyLog.scheduleCleaner();
  }

  markInconsistent(first: number, last: number): void {
    this.regionStates.onLegsDiffer(first, last);
    this.resync.invalidateCopies(first, last);
  }

  /**
   * Clears all inconsistent regions if only one in-sync leg remains, because a single leg cannot
   * differ from itself. After an unclean stop the regions stay until a flush has made the leg's
   * cached data durable.
   */
  clearInconsistentIfSingleLeg(): void {
    if (!this.resync.needsInitialFlush) this.regionStates.resolveIfSingleLeg();
  }

  private markInitialRegions(): void {
    assert(this.findFirstInSyncLeg() !== null, 'the mirror has no in-sync leg');
    const { regionStates, options } = this;
    for (const [i, leg] of this.legs.entries())
      regionStates.onLegAssembled(leg, getItem(options.legs, i).outOfSync);
    if (options.isClean) return;
    const dirty = new RegionBitset(this.regions);
    this.dirtyLog.addInitialDirtyTo(dirty);
    regionStates.onUncleanStart(this.dirtyLog.isPersistent ? dirty : null);
    if (options.hasLostWrites === true) markLostWrites(this, ERRNO.EIO);
  }

  buildUpdate(): SuperblockUpdate {
    return {
      generation: this.updateQueue.generation,
      clean: this.updateQueue.isClean,
      lost: this.regionStates.hasLostWrites(),
      originSectors: this.originSectors,
      legs: this.legs.map((leg) => toLegRecord(leg, this.findReplacedLeg(leg))),
      scrub: this.scrub.getCheckpoint(),
      optionCodes: this.settings.optionCodes,
      ...(this.checksums !== null && { checksumCoveredSectors: this.checksums.coveredSectors }),
      ...(this.badBlocks.ranges.length > 0 && { badBlocks: this.badBlocks.ranges }),
      blockBytes: this.options.blockBytes,
    };
  }
}

/**
 * Returns the combined queue limits of all legs that have a device. DISCARD is disabled unless
 * every leg reads zeros after a discard, because the legs could otherwise differ (invariant I17:
 * all legs hold the same data after a discard).
 */
function computeMirrorLimits(legs: readonly Leg[]): QueueLimits {
  const deviceLimits = legs.flatMap((leg) => (leg.device === null ? [] : [leg.device.limits]));
  const limits = stackLimits(deviceLimits);
  return limits.discardZeroes ? limits : { ...limits, maxDiscardSectors: 0 };
}
