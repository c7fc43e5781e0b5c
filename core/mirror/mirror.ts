/*
 * The RAID 1 device: holds the state of a mirror, connects its components, and routes client
 * requests to them. README.md gives an overview, and invariants.md defines the numbered invariants.
 *
 * `updateQueue.requestUpdate` starts a superblock update, for which write acknowledgments then wait.
 * After `requestBarrierUpdate`, reads wait too. `first` and `last` are inclusive region numbers, and
 * a slot is the permanent number of a leg.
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
import { selectReadLeg, RoundRobinCursor } from './legs/read-policy.ts';
import { PendingFlushErrors } from './io/pending-flush-errors.ts';
import { FlushRouter } from './io/flush.ts';
import { BadBlockList } from './bad-blocks.ts';
import { SkippedBlocks } from './legs/last-copy.ts';
import { PeerLossGate } from './legs/fencing.ts';
import { SuperblockUpdateQueue } from './superblock/update-queue.ts';
import { LegErrorHandler } from './legs/errors.ts';
import { LegHeartbeat, listLegsIfAllUnreachable } from './legs/heartbeat.ts';
import { LegTransitions } from './legs/transitions.ts';
import { LegIoAccounting } from './legs/io-accounting.ts';
import { DEFAULT_LEG_TIMEOUT_MS, MAX_LEGS, Leg } from './legs/leg.ts';
import { MirrorLifecycle } from './lifecycle.ts';
import { WritebackErrors, markLostWrites } from './writeback-errors.ts';
import type { MirrorOptions } from './options.ts';
import type { MirrorSettings } from './settings.ts';
import { PendingWrites } from './bitmap/pending-writes.ts';
import { MirrorRead } from './io/read.ts';
import { toLegRecord, type SuperblockUpdate } from './superblock/update.ts';
import { isEqual } from './background/compare-bytes.ts';
import { Resync } from './resync/resync.ts';
import { RegionStates } from './region-states.ts';
import { RegionBitset } from './bitset.ts';
import { DirtyLog } from './bitmap/write-intent.ts';
import { RequestPool } from './io/request-pool.ts';
import { ResyncThrottle } from './background/throttle.ts';
import { Scrub } from './scrub/scrub.ts';
import { SlowLegMonitor } from './legs/slow-legs.ts';

import { CHECKSUM_BLOCK_SECTORS } from './checksums/block-checksum.ts';
import { Checksums, type ChecksumTrust } from './checksums/checksums.ts';
import { isBlockAligned, AlignedReader } from './checksums/aligned-read.ts';
import { chooseUnitCacheBytes, createUnitCacheMemory } from './checksums/unit-cache.ts';
import { MirrorWrite } from './io/write.ts';
import type { StateUnwritable, TakenOver } from '../base/reasons.ts';
import type { MirrorEventData } from '../base/events.ts';
import type { CacheCounts } from '../base/status.ts';
import { Zeroing } from './zeroing/zeroing.ts';
import { countUnwritten } from './background/zero-map.ts';

/**
 * The limit for each of three counts: bios in flight on the legs, client reads in progress, and
 * client writes in progress. Further requests wait in a queue. The limit also bounds the cost of
 * the range lock, which compares an overlapping request with all others.
 */
const MAX_IN_FLIGHT = 4096;
const PREALLOCATED_BIOS = 64;
/** The size of the checksum cache of a mirror that is given none. */
const DEFAULT_CACHE_BYTES = chooseUnitCacheBytes(2 ** 34);
/** How long the status reports `no-space` after a write failed with ENOSPC. */
const NO_SPACE_REPORT_MS = 600_000;

/** A mirror of 1 to 64 legs. Each component sees only a part of this class, which state.ts declares. */
export class MirrorDevice {
  // The environment and the configuration.

  readonly name: string;
  readonly loop: Loop;
  readonly clock: Clock;
  readonly allocate: AllocateBytes;
  readonly compareBytes: CompareBytes;
  readonly log: Log;
  /** The options that can change at run time. */
  settings: MirrorSettings;
  private readonly options: MirrorOptions;

  // The geometry.

  sectors: number;
  /** The sector at which the snapshot store begins, or 0 if the mirror has none. */
  originSectors: number;
  regions: number;
  readonly regionSectors: number;
  /** The logical block size. */
  readonly blockSectors: number;
  private currentLimits: QueueLimits;

  // The legs, and the components that watch and change them.

  readonly legs: Leg[];
  /** Legs that were taken off `legs`, but whose removal has not committed yet. */
  readonly removingLegs: Leg[] = [];
  /** Legs whose removal has committed, but whose devices still have requests in flight. */
  readonly drainingLegs: Leg[] = [];
  /** Decides what an I/O error means for a leg. */
  readonly legErrors: LegErrorHandler = new LegErrorHandler(this);
  /** Ejects, demotes and promotes legs. */
  readonly transitions: LegTransitions = new LegTransitions(this);
  readonly heartbeat: LegHeartbeat = new LegHeartbeat(this);
  readonly slowLegs: SlowLegMonitor;
  /** Suspends I/O while another host could start the mirror from a lost leg. */
  readonly peerLossGate: PeerLossGate;
  /** Sees every bio to a leg, for the statistics and the leg timeout. */
  private readonly accounting: LegIoAccounting;

  // The path of a client request.

  readonly reads: RequestPool<MirrorRead>;
  readonly writes: RequestPool<MirrorWrite>;
  private readonly flushes: FlushRouter;
  /** Widens a read to whole checksum blocks, so that the read can be verified. */
  private readonly alignedReader: AlignedReader;
  private readonly readCursor = new RoundRobinCursor();
  readonly rangeLock = new RangeLock();
  readonly ioClient: DmIoClient;

  // What is known about the data.

  /** Which regions are out of sync, inconsistent or unflushed. */
  readonly regionStates: RegionStates;
  /** The number of writes in progress in each region. */
  pendingWrites: PendingWrites;
  /** The blocks of which no leg has a good copy. The superblock stores this list. */
  readonly badBlocks: BadBlockList;
  /** The blocks that the resync could not read, but that are not listed as bad. */
  readonly skippedBlocks = new SkippedBlocks();
  /** Which clients have yet to learn that a flush failed on all in-sync legs. */
  readonly writebackErrors = new WritebackErrors();
  /** The flushes that have failed on one leg, and are still in flight on others. */
  readonly pendingFlushErrors: PendingFlushErrors;

  // The metadata.

  readonly updateQueue: SuperblockUpdateQueue;
  /** The write-intent bitmap, which is persistent unless the mirror is read-only. */
  readonly dirtyLog: DirtyLog;
  checksums: Checksums | null;
  /** Outlives `checksums`, which a resize replaces. */
  readonly checksumCacheCounts: CacheCounts = { hits: 0, misses: 0 };

  // Background work.

  readonly resync: Resync;
  readonly scrub: Scrub;
  readonly zeroing: Zeroing;
  readonly throttle: ResyncThrottle;
  /** Suspends, resumes, grows and stops the mirror. */
  readonly lifecycle: MirrorLifecycle;

  // The health of the mirror as a whole.

  /** The evidence that another host has taken over the legs, or null if none has. */
  takeoverMessage: TakenOver | null = null;
  /** True if the most recent write or flush failed on every in-sync leg. */
  private areWritesFailing = false;
  private lastNoSpaceMs = -Infinity;
  private lastEventNr = 0;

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
    this.ioClient = new DmIoClient(options.loop, PREALLOCATED_BIOS, MAX_IN_FLIGHT);
    // The mirror recovers from a failed flush, so a device need not keep failing later ones.
    this.ioClient.syncFlags = REQ_FLAG.CLEAR_ERROR;
    this.pendingFlushErrors = new PendingFlushErrors(options.loop);
    this.accounting = new LegIoAccounting(this);
    this.ioClient.observer = this.accounting;
    this.lifecycle = new MirrorLifecycle(this, options.superblockStore, this.accounting);
    this.pendingWrites = new PendingWrites(this.regions);

    this.updateQueue = new SuperblockUpdateQueue(
      options.loop,
      options.superblockStore,
      options,
      () => this.buildUpdate(),
      (update) => this.transitions.onCommitted(update),
    );
    this.badBlocks = new BadBlockList(options.badBlocks ?? [], () =>
      this.updateQueue.requestUpdate(),
    );
    this.dirtyLog = new DirtyLog(this, options.dirtyLog ?? null);
    this.ioClient.readMask = this.dirtyLog.unzeroed;
    this.peerLossGate = new PeerLossGate(this, options);
    const suspect = new RegionBitset(this.regions);
    this.dirtyLog.addInitialDirtyTo(suspect);
    this.checksums = this.createChecksums(options.keepsChecksums === true, {
      dirtyRegions: suspect,
      coveredSectors: options.checksumCoveredSectors ?? 0,
    });
    this.flushes = new FlushRouter(this);
    this.throttle = new ResyncThrottle(
      options.clock,
      options.clientLoad ?? new Float64Array(0),
      options.resyncRate,
    );
    const isZeroing = options.dirtyLog?.unzeroed !== undefined;
    this.zeroing = new Zeroing(this, isZeroing, options.isZeroingTooSlow);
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

  // Starting and stopping.

  /** Marks what the legs have missed and, after an unclean stop, where they may differ. */
  private markInitialRegions(): void {
    assert(this.findFirstInSyncLeg() !== null, 'the mirror has no in-sync leg');
    assert(
      this.legs.every((leg) => !leg.isActive || leg.device !== null),
      'an active leg has no device',
    );
    const { regionStates, options } = this;
    for (const [i, leg] of this.legs.entries())
      regionStates.onLegAssembled(leg, getItem(options.legs, i).outOfSync);
    if (options.isClean) return;
    const dirty = new RegionBitset(this.regions);
    this.dirtyLog.addInitialDirtyTo(dirty);
    if (this.limits.readOnly) {
      regionStates.onUncleanReadOnlyStart(dirty);
      return;
    }
    regionStates.onUncleanStart(dirty);
    if (options.hasLostWrites === true) markLostWrites(this, ERRNO.EIO);
  }

  /**
   * Requests a superblock update that records the current leg states under a new generation, and
   * starts the background tasks, including any resync. Reads and writes wait for that update.
   */
  start(): void {
    this.updateQueue.advanceGeneration();
    this.peerLossGate.update();
    // If the previous daemon left writes that no leg could flush, the superblock must keep saying so.
    this.writebackErrors.persistLostFlag(this);
    // Until this update is stored, an assembly after a crash could trust a leg that is now missing or
    // resyncing, and return other data than a client has read.
    this.updateQueue.requestBarrierUpdate();
    this.dirtyLog.start();
    this.checksums?.start();
    this.heartbeat.arm();
    this.resync.kick();
    this.scrub.onMirrorStarted();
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
   * Returns true if a leg may still execute a request that timed out. Call this only on a quiesced
   * mirror, where no other request is in flight.
   */
  hasAbandonedIo(): boolean {
    return this.listBusyLegs().length > 0;
  }

  /** Returns the legs for which `hasAbandonedIo` holds. The other legs of a stopped mirror can be closed. */
  listBusyLegs(): readonly Leg[] {
    const inFlight = [...this.legs, ...this.removingLegs].filter((leg) => leg.inFlight > 0);
    return [...inFlight, ...this.drainingLegs];
  }

  // Client requests.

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
      this.flushes.submit(bio);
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

  /** Returns true for a DISCARD that could leave the legs different, or covers only unwritten regions. */
  isNoopDiscard(bio: Bio): boolean {
    if (bio.op !== REQ_OP.DISCARD) return false;
    // mkfs discards the whole device, which must not make every region count as written.
    const first = this.sectorToRegion(bio.sector);
    const count = this.sectorToRegion(bio.sector + bio.sectors - 1) - first + 1;
    return !this.passesDiscards || countUnwritten(this, first, count) === count;
  }

  /** True if DISCARD reaches the legs. Unlike `limits`, this notices a leg that stops offering DISCARD. */
  get passesDiscards(): boolean {
    return this.legs.every(acceptsDiscards);
  }

  /**
   * Returns the checksums with which to verify a read, or null. A read that selects one leg
   * (REQ_FLAG.COPY) is never verified. Any other read of a bad block is, because the block may have
   * become readable.
   */
  getReadVerifier({ flags, sector, sectors }: Bio): Checksums | null {
    const isVerified =
      this.settings.verifyReads === true ||
      (flags & REQ_FLAG.VERIFY) !== 0 ||
      this.badBlocks.overlaps(sector, sectors);
    return isVerified && (flags & REQ_FLAG.COPY) === 0 ? this.checksums : null;
  }

  /**
   * Returns the read policy's choice among the legs with a current copy of the regions, or null.
   * Legs whose slot is nonzero in `tried` are skipped.
   */
  chooseReadLeg(
    first: number,
    last: number,
    tried: Uint8Array,
    streamLeg: Leg | null = null,
  ): Leg | null {
    const { legs, settings, readCursor } = this;
    return selectReadLeg(legs, settings.readPolicy, readCursor, first, last, tried, streamLeg);
  }

  /**
   * Returns the in-sync leg of the best rank whose slot is zero in `tried`, or null. Out-of-sync bits are
   * ignored. On an in-sync leg such a bit records a read error or a failed repair, so the readable part of
   * the region is still correct. A leg that misses an acknowledged write does not stay in sync.
   */
  chooseFallbackLeg(tried: Uint8Array): Leg | null {
    let best: Leg | null = null;
    for (const leg of this.legs) {
      if (leg.state !== 'in-sync' || tried[leg.slot] !== 0) continue;
      if (best === null || leg.rank < best.rank) best = leg;
    }
    return best;
  }

  /** Flushes all active legs. `done` receives 0 or an errno. */
  flush(done: (errno: number) => void): void {
    this.flushes.flush(done);
  }

  /**
   * Returns true if a client, a command or a change of the leg states may be waiting for a stalled leg.
   * Reads can use another leg, so a read counts only if it has lasted since the previous call.
   */
  pollWaiters(): boolean {
    return (
      this.reads.pollStalled() ||
      this.areClientsWriting ||
      this.updateQueue.blocksWrites ||
      this.heartbeat.commandProbes > 0 ||
      this.lifecycle.isInTransition
    );
  }

  get areClientsWriting(): boolean {
    return this.writes.inUse > 0 || this.flushes.hasClientFlush;
  }

  // Geometry.

  /**
   * The queue limits. They change when the legs change, except for the logical block size, which
   * stays fixed because clients have already received it.
   */
  get limits(): QueueLimits {
    return this.currentLimits;
  }

  /** Recomputes `limits` after the legs have changed. */
  updateLimits(): void {
    const { logicalBlockSize } = this.currentLimits;
    this.currentLimits = { ...computeMirrorLimits(this.legs), logicalBlockSize };
  }

  sectorToRegion(sector: number): number {
    return Math.floor(sector / this.regionSectors);
  }

  sectorsToRegionEnd(sector: number): number {
    return this.regionSectors - (sector % this.regionSectors);
  }

  /** Returns the length of a region. The last one can be shorter than the others. */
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

  // Legs and regions.

  findFirstInSyncLeg(): Leg | null {
    for (const leg of this.legs) {
      if (leg.state === 'in-sync') return leg;
    }
    return null;
  }

  findLegByDevice(device: BlockDevice): Leg | null {
    for (const leg of this.legs) if (leg.device === device) return leg;
    for (const leg of this.removingLegs) if (leg.device === device) return leg;
    return this.drainingLegs.find((leg) => leg.device === device) ?? null;
  }

  /** Returns the leg that will be removed once `leg` is in sync, or null. */
  findReplacedLeg(leg: Leg): Leg | null {
    return this.legs.find(({ slot }) => slot === leg.replaces) ?? null;
  }

  getLegTimeoutMs(legName: string): number {
    return this.settings.legTimeoutMs?.(legName) ?? DEFAULT_LEG_TIMEOUT_MS;
  }

  /**
   * Writes all checksums and the whole bitmap to the legs and flushes them, so that fully resynced
   * legs can be promoted. `done` receives 0 or an errno.
   */
  preparePromotion(done: (errno: number) => void): void {
    const writeBitmap = (): void => {
      this.dirtyLog.rewriteAll((errno) => {
        if (errno === 0) this.flushes.flushForPromotion(done);
        else done(errno);
      });
    };
    if (this.checksums === null) writeBitmap();
    else this.checksums.preparePromotion((errno) => (errno === 0 ? writeBitmap() : done(errno)));
  }

  /** Records that a failed write may have left the legs different, so that the regions are rewritten. */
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

  // The superblock.

  /** Returns the mirror's current state, as the next superblock update records it. */
  buildUpdate(): SuperblockUpdate {
    assert(
      this.zeroing.isRecorded || this.dirtyLog.unzeroed.sectors === 0,
      'zeroing rule 7: a superblock omits the flag although space is unzeroed',
    );
    return {
      generation: this.updateQueue.generation,
      clean: this.updateQueue.isClean,
      lost: this.regionStates.hasLostWrites(),
      ...(this.zeroing.isRecorded && { isZeroing: true }),
      originSectors: this.originSectors,
      legs: this.legs.map((leg) => toLegRecord(leg, this.findReplacedLeg(leg))),
      scrub: this.scrub.getCheckpoint(),
      optionCodes: this.settings.optionCodes,
      ...(this.checksums !== null && { checksumCoveredSectors: this.checksums.coveredSectors }),
      ...(this.badBlocks.ranges.length > 0 && { badBlocks: this.badBlocks.ranges }),
      blockBytes: this.options.blockBytes,
    };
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

  /**
   * Requests an update after metadata has moved. It is a barrier, because marks in the new bitmap
   * count only once the superblocks lead to that bitmap. The new generation tells assembly that a
   * leg without the update may have another layout.
   */
  onLayoutChanged(): void {
    this.updateQueue.advanceGeneration();
    this.updateQueue.requestBarrierUpdate();
  }

  // Changing a running mirror.

  /**
   * Replaces the settings of the running mirror. A new leg timeout also applies to the requests in
   * flight, and a new value of an option in the superblock requests an update. A component that reads `settings`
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
   * Gives the mirror a larger size, and requests the update that records it. All I/O must be paused
   * and durable, and the new bitmap must be in place (grow.ts). The added regions are zero on all legs
   * up to the region `firstUnzeroed`, and count as never written. They are dirty only so that a leg that
   * misses the growth receives them.
   */
  switchSize(sectors: number, originSectors = this.originSectors, firstUnzeroed = Infinity): void {
    assert(sectors >= this.sectors, 'a growth makes the mirror smaller');
    const trust = this.checksums?.trust;
    const hadPartialBlock = this.sectors % CHECKSUM_BLOCK_SECTORS !== 0;
    const wasCovered = trust?.coveredSectors === this.sectors;
    const firstAdded = this.sectorToRegion(this.sectors);
    this.setSize(sectors, originSectors);
    for (const leg of this.legs.filter(({ isActive }) => !isActive)) {
      this.regionStates.onGrowthMissed(leg, firstAdded);
      leg.metadata.onGrowthMissed();
    }
    this.dirtyLog.resize(firstAdded);
    this.dirtyLog.unzeroed.resize(sectors, firstUnzeroed);
    if (firstUnzeroed < this.regions) this.zeroing.isRecorded = true;
    if (trust !== undefined) {
      trust.dirtyRegions.resize(this.regions);
      // An incomplete block has no checksum.
      if (hadPartialBlock) trust.dirtyRegions.setRange(firstAdded, firstAdded);
      // The added space has not been written, so the scan that computes missing checksums can skip it.
      this.replaceChecksums(true, wasCovered ? { ...trust, coveredSectors: sectors } : trust);
    }
    this.updateQueue.markUnclean();
    this.onLayoutChanged();
  }

  /** Like `switchSize`, but for a smaller size (shrink.ts). Forgets all about the sectors that are cut off. */
  switchToSmallerSize(sectors: number, originSectors: number): void {
    const { regions: oldRegions, sectors: oldSectors } = this;
    const trust = this.checksums?.trust;
    this.setSize(sectors, originSectors);
    if (this.regions < oldRegions) this.dirtyLog.resize(this.regions);
    this.dirtyLog.unzeroed.resize(sectors, Infinity);
    this.skippedBlocks.clearRange(this.regions, oldRegions);
    for (const { health } of this.legs) health.onShrunk(this.regions);
    this.scrub.onShrunk();
    if (trust !== undefined) {
      trust.dirtyRegions.resize(this.regions);
      this.replaceChecksums(true, trust);
    }
    // The removal can start an update at once, and legs with different sizes must differ in generation.
    this.updateQueue.advanceGeneration();
    this.badBlocks.remove(sectors - (sectors % CHECKSUM_BLOCK_SECTORS), oldSectors);
    this.onLayoutChanged();
    this.dirtyLog.scheduleCleaner();
  }

  private setSize(sectors: number, originSectors: number): void {
    this.sectors = sectors;
    this.originSectors = originSectors;
    this.regions = Math.ceil(sectors / this.regionSectors);
    this.pendingWrites = new PendingWrites(this.regions);
    this.regionStates.onResized(this.regions);
    this.resync.resize(this.regions);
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

  /** Checksums require metadata on the legs, and regions at least as large as a checksum block. */
  get canKeepChecksums(): boolean {
    return this.options.dirtyLog !== undefined && this.regionSectors >= CHECKSUM_BLOCK_SECTORS;
  }

  /** Creates new checksums, and drops the pooled objects that refer to the old ones. */
  private replaceChecksums(isEnabled: boolean, trust: ChecksumTrust): void {
    this.checksums = this.createChecksums(isEnabled, trust);
    this.checksums?.start();
    this.resync.resetWorkers();
    this.scrub.resetWorkers();
    this.writes.clear();
  }

  /** Returns the checksums, or null if they are off. `trust` says where the stored ones are current. */
  private createChecksums(isEnabled: boolean, trust: ChecksumTrust): Checksums | null {
    // If the mirror cannot or should not keep checksums, clear `hasChecksums` on every leg, so that
    // the next superblock update marks any stored checksums as invalid.
    if (!isEnabled || !this.canKeepChecksums) {
      for (const leg of this.legs) leg.invalidateChecksums();
      return null;
    }
    const { checksumCache = createUnitCacheMemory(DEFAULT_CACHE_BYTES), checksumLimits } =
      this.options;
    return new Checksums(this, { ...trust, ...checksumLimits, cacheMemory: checksumCache });
  }

  // Health and events.

  /**
   * True if the mirror cannot serve I/O: the last write or flush failed on all in-sync legs,
   * another host has taken over, or no in-sync leg is reachable.
   */
  get isBroken(): boolean {
    if (this.areWritesFailing || this.takeoverMessage !== null) return true;
    return listLegsIfAllUnreachable(this).length > 0;
  }

  /**
   * Records that a write or flush failed on every in-sync leg, and schedules a periodic test of the
   * legs. `isOutOfSpace` is true if the only cause was ENOSPC.
   */
  markBroken(isOutOfSpace = false): void {
    if (isOutOfSpace) this.lastNoSpaceMs = this.clock.nowMs();
    if (!this.areWritesFailing)
      this.log.error({ device: this.name }, 'writes are failing on all legs');
    this.areWritesFailing = true;
    this.dirtyLog.scheduleProbe();
  }

  /** Records that a write or flush has succeeded. */
  clearBroken(): void {
    this.areWritesFailing = false;
  }

  /** True if the legs must be tested periodically, to find out when they accept writes again. */
  get needsProbe(): boolean {
    return this.areWritesFailing && this.takeoverMessage === null;
  }

  /**
   * True for NO_SPACE_REPORT_MS after a write failed with ENOSPC. A successful write does not reset
   * the condition, because a full filesystem still accepts writes to blocks that are already
   * allocated.
   */
  get isOutOfSpace(): boolean {
    return this.clock.nowMs() - this.lastNoSpaceMs < NO_SPACE_REPORT_MS;
  }

  /**
   * The reason why the mirror state file (the superblock copy that is kept apart from the legs)
   * cannot be written, or null if there is no such error.
   */
  get storeError(): StateUnwritable | null {
    return this.options.superblockStore.stateFileError ?? null;
  }

  emit(event: MirrorEventData): void {
    this.lastEventNr += 1;
    this.options.onEvent?.({ eventNr: this.lastEventNr, ...event });
  }

  /** The number of the latest event. */
  get eventNr(): number {
    return this.lastEventNr;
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

/** Returns false if the leg's device cannot discard, or may return other data than zeros afterward. */
export function acceptsDiscards({ device }: Leg): boolean {
  return device === null || (device.limits.maxDiscardSectors > 0 && device.limits.discardZeroes);
}
