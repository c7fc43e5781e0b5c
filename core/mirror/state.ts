/*
 * The interfaces through which the components of a RAID 1 mirror use its state and call each other.
 *
 * `MirrorDevice` (mirror.ts) owns all components and passes itself to each of them. A component
 * sees only its context, such as `ReadContext`, which combines a few roles with the members that
 * few other components need. The contexts show what each component can do: for example, the read
 * path cannot eject a leg, and only the resync can promote one. The components depend on this file
 * instead of on mirror.ts or on each other, which keeps the imports free of cycles.
 */

import type { AllocateBytes, Clock, CompareBytes, Log } from '../base/ports.ts';
import type { Bio, BioVec } from '../block/bio.ts';
import type { BlockDevice } from '../block/device.ts';
import type { QueueLimits } from '../block/limits.ts';
import type { Loop } from '../block/loop.ts';
import type { RangeLock } from '../block/range-lock.ts';
import type { DmIoClient } from '../dm-io/client.ts';
import type { PendingFlushErrors } from './io/pending-flush-errors.ts';
import type { BadBlockList } from './bad-blocks.ts';
import type { SkippedBlocks } from './legs/last-copy.ts';
import type { SuperblockUpdateQueue } from './superblock/update-queue.ts';
import type { Leg, LegErrorKind } from './legs/leg.ts';
import type { WritebackErrors } from './writeback-errors.ts';
import type { ReadonlyRegionBitset } from './bitset.ts';
import type { PendingWrites } from './bitmap/pending-writes.ts';
import type { RegionStates } from './region-states.ts';
import type { RegionDirtyState } from './bitmap/dirty-state.ts';
import type { UnzeroedMap } from './bitmap/unzeroed-map.ts';
import type { ZeroingProgress } from './zeroing/policy.ts';
import type { PooledRequest } from './io/request-pool.ts';
import type { ResyncThrottle } from './background/throttle.ts';
import type { TransferPlan } from './background/transfer-plan.ts';
import type { LegReason, TakenOver } from '../base/reasons.ts';
import type { MirrorEventData } from '../base/events.ts';
import type { CacheCounts } from '../base/status.ts';
import type { SectorRange } from './format/layout.ts';
import type { MirrorSettings } from './settings.ts';

// The roles.

/** The mirror's environment, its legs, and the means to send I/O to them and report errors. */
export interface MirrorBase {
  /** The current run-time options. `dmio set` replaces the object, so do not keep a reference. */
  readonly settings: MirrorSettings;
  readonly name: string;
  readonly loop: Loop;
  readonly clock: Clock;
  readonly allocate: AllocateBytes;
  readonly compareBytes: CompareBytes;
  readonly log: Log;
  /**
   * Only legs/membership.ts adds and removes entries. The list can change while a request waits, but
   * not while the request's code is running.
   */
  readonly legs: Leg[];
  readonly regionStates: RegionStates;
  readonly ioClient: DmIoClient;
  readonly legErrors: LegErrorOps;
  emit(event: MirrorEventData): void;
}

/** The size of the mirror and its division into regions and blocks. The size can change. */
interface Geometry {
  readonly sectors: number;
  readonly regionSectors: number;
  readonly regions: number;
  /**
   * The logical block size in sectors, which is the smallest unit in which a failed read is
   * retried.
   */
  readonly blockSectors: number;
  readonly limits: QueueLimits;
  sectorToRegion(sector: number): number;
  sectorsToRegionEnd(sector: number): number;
  getRegionSectors(region: number): number;
  halveLength(sectors: number): number;
}

interface RegionAccess {
  /** Serializes overlapping client requests and resync copies. */
  readonly rangeLock: RangeLock;
  readonly pendingWrites: PendingWrites;
  readonly badBlocks: BadBlockList;
  readonly skippedBlocks: SkippedBlocks;
  readonly resync: ResyncOps;
}

interface FlushState {
  /** Tracks which clients still have to be notified of lost writes. */
  readonly writebackErrors: WritebackErrors;
  /** Flushes all active legs. `done` receives 0 or an errno. */
  flush(done: (errno: number) => void): void;
  clearBroken(): void;
  markBroken(isOutOfSpace?: boolean): void;
}

interface Metadata {
  readonly updateQueue: SuperblockUpdateQueue;
  readonly dirtyLog: DirtyLogOps;
  /** The operations on the mirror's data checksums, or null if the mirror stores no checksums. */
  readonly checksums: ChecksumOps | null;
}

interface ReadRouting {
  /**
   * Returns the leg that the read policy selects among those with a current copy of the regions, or
   * null. Legs whose slot is nonzero in `tried` are skipped. `streamLeg` comes from `findStreamLeg`.
   */
  chooseReadLeg(first: number, last: number, tried: Uint8Array, streamLeg?: Leg | null): Leg | null;
  /**
   * Returns any in-sync leg whose slot is zero in `tried`, or null. Even an in-sync leg with a read
   * error in the region is correct wherever reads still succeed.
   */
  chooseFallbackLeg(tried: Uint8Array): Leg | null;
}

/** Takes legs out of service. Only the modules in legs/ have this role. */
interface LegChanges {
  readonly transitions: Omit<LegTransitionOps, 'promoteToInSync'>;
}

// The contexts, one for each component.

export interface ReadContext extends MirrorBase, Geometry, RegionAccess, ReadRouting {
  readonly updateQueue: SuperblockUpdateQueue;
  /** Returns the mirror's checksums if this read is to be verified, and otherwise null. */
  getReadVerifier(bio: Bio): ChecksumOps | null;
  readonly reads: { release(read: PooledRequest): void };
}

export interface WriteContext extends MirrorBase, Geometry, RegionAccess, FlushState, Metadata {
  readonly writes: { release(write: PooledRequest): void };
  readonly zeroing: ZeroingOps;
  /**
   * Returns true for a DISCARD of unwritten regions, and for one that could leave the legs different
   * (invariant I17). Ignoring a DISCARD is allowed because the command is only a hint.
   */
  isNoopDiscard(bio: Bio): boolean;
  /**
   * Records that the legs may differ in these regions, and that no client has been promised either
   * version.
   */
  markInconsistent(first: number, last: number): void;
}

export interface FlushContext extends MirrorBase, FlushState {
  readonly checksums: ChecksumOps | null;
  readonly dirtyLog: Pick<DirtyLogOps, 'onClientSync'>;
  readonly updateQueue: SuperblockUpdateQueue;
  readonly pendingFlushErrors: PendingFlushErrors;
}

export type LegErrorContext = MirrorBase &
  Geometry &
  RegionAccess &
  FlushState &
  Metadata &
  LegChanges & { readonly scrub: { readonly required: { onCorruption(leg: Leg): number } } };

/** For the modules in legs/ that watch the I/O of the legs for timeouts, outages and slowness. */
export interface LegMonitorContext extends MirrorBase, Geometry, RegionAccess, LegChanges {
  readonly heartbeat: {
    readonly beats: number;
    commandProbes: number;
    onTimeout(leg: Leg, reason: LegReason): void;
    markUnreachable(leg: Leg, reason: LegReason): void;
    pause(): void;
    probeRead(leg: Leg, sector: number, done: (errno: number) => void): boolean;
  };
  /** Detects slow legs (legs/slow-legs.ts). `onSubmit` starts its timer when a bio is submitted. */
  readonly slowLegs: { onSubmit(): void; stop(): void };
  readonly pendingFlushErrors: PendingFlushErrors;
  /** Returns true if more than background work may be waiting for a stalled leg. */
  pollWaiters(): boolean;
  /** Returns the leg that uses `device`, including a leg that is being removed, or null. */
  findLegByDevice(device: BlockDevice): Leg | null;
}

export interface MembershipContext
  extends MirrorBase, Geometry, RegionAccess, Metadata, LegChanges {
  /**
   * Legs that were taken off `legs`, but whose removal has not committed yet. Their slot numbers
   * are still reserved.
   */
  readonly removingLegs: Leg[];
  /** Legs whose removal has committed, but whose devices still have requests in flight. */
  readonly drainingLegs: Leg[];
  getLegTimeoutMs(legName: string): number;
  /** Returns the leg that will be removed once `leg` is in sync, or null. */
  findReplacedLeg(leg: Leg): Leg | null;
}

export interface LegTransitionContext extends MembershipContext {
  readonly peerLossGate: { update(): void; onLegInSync(leg: Leg): void };
  readonly heartbeat: { arm(): void };
  readonly scrub: { revokeVote(leg: Leg): void; readonly required: { kick(): void } };
  readonly lifecycle: { readonly isStopping: boolean };
  findFirstInSyncLeg(): Leg | null;
  clearInconsistentIfSingleLeg(): void;
  updateLimits(): void;
}

export interface RepairContext extends MirrorBase, Geometry, RegionAccess, FlushState, Metadata {
  readonly throttle: ResyncThrottle;
}

/** For the resync (resync/), which is the only component that promotes legs. */
export interface ResyncContext extends RepairContext, ReadRouting {
  /** The sector at which the snapshot store begins, or 0 if the mirror has none. */
  readonly originSectors: number;
  /** True while no in-sync leg works. */
  readonly isBroken: boolean;
  /**
   * A scrub can repair a mismatch from the majority of the legs. After `revokeVote`, the leg no
   * longer counts toward that majority.
   */
  readonly scrub: { revokeVote(leg: Leg): void };
  readonly zeroing: ZeroingOps;
  clearInconsistentIfSingleLeg(): void;
  /**
   * Writes the whole bitmap to the legs and flushes them, so that fully resynced legs can be
   * promoted.
   */
  preparePromotion(done: (errno: number) => void): void;
  readonly transitions: Pick<LegTransitionOps, 'promoteToInSync' | 'markRecovered'>;
}

export interface ZeroingContext extends RepairContext {
  readonly originSectors: number;
  readonly takeoverMessage: TakenOver | null;
  /** bitmap/write-intent.ts documents these methods. */
  readonly dirtyLog: DirtyLogOps & {
    markZeroed(region: number, code: number): void;
    writeQueued(): void;
    rewriteAll(done: (errno: number) => void): void;
  };
}

export interface BitmapContext extends MirrorBase, Geometry, RegionAccess, FlushState, Metadata {
  /**
   * True while the latest write or flush has failed on all in-sync legs, unless another host has
   * taken over. The legs are then tested periodically (bitmap/idle-timer.ts).
   */
  readonly needsProbe: boolean;
}

export interface BitmapStoreContext extends MirrorBase, RegionAccess, FlushState {
  readonly removingLegs: Leg[];
  readonly updateQueue: Pick<SuperblockUpdateQueue, 'blocksReads'>;
}

export interface SuperblockContext extends MirrorBase, Geometry, Metadata {
  /**
   * Set once another host has taken over the mirror, after which this host serves no more I/O.
   * Otherwise null.
   */
  readonly takeoverMessage: TakenOver | null;
  /** Stops all I/O because `leg` shows that another host has taken over the mirror. */
  stopAfterTakeover(leg: Leg): void;
}

export type ChecksumContext = RepairContext;

/** For the owner of the checksums (checksums/checksums.ts) and its writeback. */
export interface ChecksumOwnerContext extends ChecksumContext {
  readonly checksumCacheCounts: CacheCounts;
  /** True while a client's write or flush is in progress. */
  readonly areClientsWriting: boolean;
  readonly dirtyLog: DirtyLogOps & { readonly areaPolicy: { readonly isOverLimit: boolean } };
}

// The operations of the components.

/** legs/transitions.ts documents these methods. */
interface LegTransitionOps {
  ejectLeg(leg: Leg, reason: LegReason): boolean;
  keepFailingLeg(leg: Leg, event: 'demote' | 'evacuate'): void;
  beginDeparture(leg: Leg): void;
  promoteToInSync(leg: Leg): void;
  markRecovered(leg: Leg): void;
  onLegsChanged(): void;
}

interface ResyncOps {
  readonly isRunning: boolean;
  /**
   * Returns the size of one resync or scrub I/O. The size may be smaller if `isComparing` is true,
   * because a comparison needs a buffer for each leg.
   */
  getChunkBytes(isComparing: boolean): number;
  /** Returns that size together with the number of regions to process at once. */
  planTransfers(isComparing: boolean): TransferPlan;
  kick(): void;
  /**
   * Resyncs the waiter's inconsistent regions ahead of all others, and then calls
   * `waiter.onResynced`.
   */
  resyncOnDemand(waiter: ResyncWaiter): void;
  /**
   * Prevents the copies in progress from marking their regions as resynced, for example because a
   * failed flush may have dropped what they wrote.
   */
  invalidateAllCopies(): void;
  retryLater(): void;
  retryNow(): void;
}

/**
 * A request that waits for inconsistent regions to be resynced. The request must not hold its range
 * lock while it waits, because the resync needs that range.
 */
export interface ResyncWaiter {
  readonly firstRegion: number;
  readonly lastRegion: number;
  /**
   * Called from the event loop with 0 when all regions are consistent, or with an errno if one
   * cannot be resynced.
   */
  onResynced(errno: number): void;
}

interface ZeroingOps {
  /** Returns true if a command should leave the rest of its zeroing to the background. */
  isTooSlow(progress: ZeroingProgress): boolean;
  /** Starts whatever work is due. Call this when legs have become in-sync or have been removed. */
  kick(): void;
  /** Zeroes the waiter's range ahead of all other space, and then calls `waiter.onZeroed`. */
  zeroOnDemand(waiter: ZeroingWaiter): void;
  /** zeroing/blank-regions.ts documents this. */
  readonly blankRegions: { onWrite(bio: Bio, first: number, last: number): boolean };
  /** Declares the never-written regions that resyncing legs still need as unzeroed. */
  takeOverUnwritten(): void;
  /** Clears the out-of-sync bits of resyncing legs for the regions that have no zeroed part. */
  relieveResyncingLegs(): void;
}

/** A write that waits for its range to be zeroed. The write may keep its range lock. */
export interface ZeroingWaiter {
  readonly lockRequest: { readonly start: number; readonly end: number };
  /** The WRITE or WRITE_ZEROES, if it covers the whole range, so that the zeroing may store its content. */
  readonly payload: Bio | null;
  /**
   * Called from the event loop with 0 or an errno. After 0, the waiter must check the range again.
   * @param stored null unless the range now holds the `payload`
   */
  onZeroed(errno: number, stored: StoredPayload | null): void;
}

export interface StoredPayload {
  /** True as long as the data is durable on every active leg. */
  readonly isOnActiveLegs: boolean;
}

interface DirtyLogOps {
  readonly dirtyState: RegionDirtyState;
  readonly unzeroed: UnzeroedMap;
  /** False for a read-only mirror, which stores no metadata. */
  readonly isPersistent: boolean;
  markDirty(waiter: DirtyBitWaiter): void;
  scheduleCleaner(): void;
  onClientSync(): void;
  /**
   * Returns true if the region is known to be all zeros on every in-sync leg, so that a resync
   * needs no source.
   */
  readsZeros(region: number): boolean;
  /** True if the legs were zeroed when the mirror was created. */
  readonly zeroed: boolean;
  /**
   * Durably stores the out-of-sync bitmaps of the legs with these slot numbers. This must precede a
   * superblock update that lists such a leg as resyncing, because a resync after a crash would
   * otherwise use an outdated bitmap and skip regions.
   */
  writeOutOfSyncBitmaps(slots: readonly number[], done: (errno: number) => void): void;
  /**
   * Returns a message that explains why the device cannot hold the metadata, or null if the device
   * is suitable.
   */
  validateLegDevice(device: Pick<BlockDevice, 'sectors' | 'limits'>): string | null;
}

/** The same range as read from several legs, each into its own buffer (background/compare.ts). */
export interface ComparedLegs {
  readonly areEqual: boolean;
  readonly legs: readonly Leg[];
  /** The result of each read (0 or an errno), in the order of `legs`. */
  readonly errors: readonly number[];
  readonly sector: number;
  readonly sectors: number;
  getBuffer(legIndex: number): Uint8Array;
  isRangeEqual(from: number, end: number): boolean;
}

/** Uses checksums to decide which leg is correct when legs differ (checksums/arbiter.ts). */
export interface Arbiter {
  /**
   * Loads the checksums of the compared range. The caller must hold the range lock until its last
   * call to the arbiter.
   */
  start(legs: ComparedLegs, done: () => void): void;
  /**
   * Returns the index in `legs` of a leg with correct data for this 4 KiB block, or -1 if that is
   * unknown.
   */
  findCorrectLeg(block: number): number;
  /** Returns the blocks that have a trusted checksum, which no leg that could be read matches. */
  listCorruptBlocks(): number[];
  /** Returns true if the block that contains `sector` has a trusted checksum or is listed as bad. */
  hasChecksum(sector: number): boolean;
  /** Returns true if the block has a conflict, or is listed as bad and has no checksum. */
  isUndecidable(block: number): boolean;
  /**
   * Updates the checksums after all legs were read, and returns true if any checksum changed.
   * If the legs store conflicting checksums for a block, the one that matches the data is kept. A
   * missing checksum is computed only if `areIndependent` is true, which means that the legs are
   * not resync copies of each other.
   */
  learn(areIndependent: boolean): boolean;
}

export interface ChecksumWaiter {
  /** Called from the event loop. */
  onChecksumsLoaded(): void;
}

export interface ChecksumSpaceWaiter {
  /** Called from the event loop. The table may be full again, so the waiter must check. */
  onChecksumSpace(): void;
}

/** Computes the checksums of the blocks that a write covers in part (checksums/partial-write.ts). */
export interface PartialBlocks {
  /**
   * Reads and verifies those blocks. The caller must hold an exclusive range lock on the whole
   * blocks. Returns true if the waiter will be notified, or false if there is nothing to read.
   */
  prepare(bio: Bio): boolean;
  /** Records the new checksums, when the write has just been submitted. */
  commit(): void;
}

/**
 * Gives current checksums to a region whose checksums are missing or may be out of date, from data
 * that the resync reads anyway (checksums/settlement.ts). The chunks must be added in order, under
 * one range lock. For any other region, adding chunks has no effect.
 */
export interface Settlement {
  begin(region: number): void;
  /** Adds a chunk that is a hole on all in-sync legs. */
  addHole(sector: number, sectors: number): void;
  /** Adds a chunk for which all in-sync legs hold `bytes`. Its checksums must be loaded. */
  addData(bytes: Uint8Array, sector: number, sectors: number): void;
  /**
   * For each block in which the legs differ, copies the data of a leg that matches a checksum into
   * `merged`, and reports the legs that match none. Other blocks of `merged` are unchanged. All
   * reads must have succeeded, and the checksums must be loaded.
   */
  chooseBlocks(copies: ComparedLegs, merged: Uint8Array): void;
  /** Leaves the region to the background scanner. */
  abandon(): void;
  /** Marks the region as settled if all its chunks were added. */
  finish(): void;
}

interface ChecksumOps {
  /**
   * Returns false if there is memory for more checksums. Otherwise returns true, and notifies the
   * waiter when the writeback has made space.
   */
  waitForSpace(waiter: ChecksumSpaceWaiter): boolean;
  onWrite(bio: Bio, range: SectorRange): void;
  createPartialBlocks(waiter: ChecksumWaiter): PartialBlocks;
  createSettlement(): Settlement;
  countCorruptBlocks(
    vecs: readonly BioVec[],
    byteOffset: number,
    sector: number,
    sectors: number,
  ): number;
  /** Returns true if `bytes` starts with the correct data for the loaded block at `sector`. */
  matchesBlock(bytes: Uint8Array, sector: number): boolean;
  /** Returns true if no data can pass verification in the loaded block that contains `sector`. */
  isUndecidable(sector: number): boolean;
  /** Starts reading the checksums for data that `leg` supplies, unless they are in memory. */
  prefetch(leg: Leg, sector: number, sectors: number): void;
  /** Returns true if that read is in flight and not overdue, and notifies the waiter of a change. */
  waitForPrefetch(leg: Leg, sector: number, sectors: number, waiter: ChecksumWaiter): boolean;
  /**
   * Like `countCorruptBlocks`, but returns 0 as soon as a witness confirms the data of `source`
   * (checksums/prefetch.ts). `source` is null if several legs have supplied the data. After
   * CHECKSUMS_NOT_LOADED, the waiter is notified from the event loop and has to call this again.
   */
  verifyRead(
    source: Leg | null,
    vecs: readonly BioVec[],
    byteOffset: number,
    sector: number,
    sectors: number,
    waiter: ChecksumWaiter,
  ): number;
  /**
   * Returns how many sectors at the start of the range may read as zeros without contradicting a
   * checksum, or CHECKSUMS_NOT_LOADED if `load` has to be called first.
   */
  countEmptySectors(sector: number, sectors: number): number;
  /**
   * Narrows a loaded range by the blocks at both ends that are known to hold zeros. Its length becomes 0 if all
   * blocks do.
   */
  skipKnownZeros(range: { firstSector: number; sectors: number }): void;
  readonly firstCorruptSector: number;
  /** Attributes the corrupt blocks that the last `countCorruptBlocks` call found to this leg. */
  recordCorruptBlocks(leg: Leg): void;
  /** Lists those blocks as bad, after they have failed verification on every leg. */
  listCorruptBlocksAsBad(): void;
  /** Lists the block that contains `sector` as bad. Returns false if that is not possible. */
  listAsBad(sector: number): boolean;
  /** Counts a failed read of a range of the leg's checksum area, and has the range rewritten. */
  onUnreadable(leg: Leg, range: SectorRange, errno: number): void;
  onRegionRepaired(leg: Leg, region: number): void;
  /** Reads the checksums of the range from the legs, and then notifies the waiter. */
  load(sector: number, sectors: number, waiter: ChecksumWaiter): void;
  invalidate(sector: number, sectors: number): void;
  /**
   * Records that the checksums of a region may be out of date, because the region is inconsistent
   * or has lost writes.
   */
  distrust(region: number): void;
  /** Makes the scanner look for regions that the resync has left without current checksums. */
  kick(): void;
  /** Returns true if a resyncing leg has durably received all checksums, or cannot store any. */
  isReadyForPromotion(leg: Leg): boolean;
  onPromoted(leg: Leg): void;
  listOutdatedRegions(): ReadonlyRegionBitset | null;
  /** Makes a scrub that starts now read the checksums from the legs, even those that are cached. */
  onScrubStarted(): void;
  createArbiter(): Arbiter;
  /**
   * Fills in unknown checksums from legs that compared equal. The caller must first have loaded the
   * checksums with `arbiter.start(legs)`.
   */
  learn(arbiter: Arbiter, legs: ComparedLegs): void;
  /** Returns true if some checksums of the region exist only in memory. */
  hasUnwritten(region: number): boolean;
  /**
   * Returns true if the legs may not durably hold the current checksums of the region, which must
   * therefore stay dirty. A flush alone may not change the result.
   */
  hasUnsaved(region: number): boolean;
  /** Records the start of a flush of all legs. `onFlushed` follows if that flush succeeds. */
  onFlushStarted(): void;
  onFlushed(): void;
  /**
   * Handles a flush or FUA write that has failed on all in-sync legs, and may have dropped
   * checksums as well as data. The lost writes must have been marked already.
   */
  handleFailedSync(): void;
}

export interface DirtyBitWaiter {
  readonly firstRegion: number;
  readonly lastRegion: number;
  /** Called with 0 when the data may be written, or with the errno of the failed bitmap write. */
  onMarkedDirty(errno: number): void;
}

/**
 * Decides whether an error ejects a leg, and which regions need a resync. The methods with a
 * boolean result return true if the leg was ejected. legs/errors.ts has the details.
 */
interface LegErrorOps {
  handleWriteError(leg: Leg, fault: WriteFault): boolean;
  /** Like `handleWriteError`, for a metadata write. Does nothing if the leg is inactive. */
  handleMetadataError(leg: Leg, errno: number): void;
  /** Ejects the evacuating legs that no longer have the only readable copy of any region. */
  finishEvacuations(): void;
  handleTimeout(leg: Leg, reason: LegReason): boolean;
  /** Treats all unflushed writes as lost, after a flush has failed on every in-sync leg. */
  handleLostWrites(errno: number): void;
  markUnflushedOutOfSync(leg: Leg): void;
  handleReadError(leg: Leg, sector: number, sectors: number, errno: number): void;
  rewriteAfterReAdd(leg: Leg, sector: number, sectors: number, errno: number): void;
  leaveRepairsToScrub(): void;
  reportRepair(leg: Leg): void;
  handleUnreachableLegs(sector: number, sectors: number): void;
  recoverBadBlocks(source: Leg, sector: number, sectors: number): void;
  retrySkippedBlocks(sector: number, sectors: number): void;
  markTruncated(leg: Leg): void;
}

export interface WriteFault {
  readonly kind: LegErrorKind;
  readonly errno: number;
  /**
   * True for a flush or a FUA write, whose failure may also have dropped earlier unflushed writes.
   */
  readonly mayBeFlushError: boolean;
  /** The regions whose content is now undefined on the leg. Absent for a flush. */
  readonly regions?: { readonly first: number; readonly last: number };
  readonly isMetadata?: boolean;
}
