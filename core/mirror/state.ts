import type { AllocateBytes, Clock, Log } from '../base/ports.ts';
import type { Bio, BioVec } from '../block/bio.ts';
import type { BlockDevice } from '../block/device.ts';
import type { QueueLimits } from '../block/limits.ts';
import type { Loop } from '../block/loop.ts';
import type { RangeLock } from '../block/range-lock.ts';
import type { DmIoClient } from '../dm-io/client.ts';
import type { PendingFlushErrors } from './io/pending-flush-errors.ts';
import type { BadBlocks } from './legs/bad-blocks.ts';
import type { SuperblockUpdateQueue } from './superblock/update-queue.ts';
import type { Leg, LegErrorKind } from './legs/leg.ts';
import type { WritebackErrors } from './io/writeback-errors.ts';
import type { PendingWrites } from './bitmap/pending-writes.ts';
import type { RegionBitset } from './bitmap/bitset.ts';
import type { RegionDirtyState } from './bitmap/dirty-state.ts';
import type { PooledRequest } from './io/request-pool.ts';
import type { ResyncThrottle } from './resync/throttle.ts';
import type { LegReason, TakenOver } from '../base/reasons.ts';
import type { MirrorEventData } from '../base/events.ts';

/**
 * What there is of a mirror: passive. Whatever works on a mirror takes it from here, and imports nothing that works
 * above it; only mirror.ts, which has all of them, fills it in.
 */
interface MirrorFields {
  readonly name: string;
  readonly loop: Loop;
  readonly clock: Clock;
  readonly allocate: AllocateBytes;
  readonly log: Log;
  readonly sectors: number;
  readonly regionSectors: number;
  readonly regions: number;
  /** Logical block of the set, in sectors: the shortest piece of a read. */
  readonly blockSectors: number;
  readonly limits: QueueLimits;
  /** In the order of the table. Only legs/membership.ts adds and removes, between requests. */
  readonly legs: Leg[];
  /** Off the list, but not durably: their slots are not free yet. */
  readonly removingLegs: Leg[];
  /** Off the list durably; their devices have not ended all they were given. */
  readonly drainingLegs: Leg[];
  readonly ioClient: DmIoClient;
  readonly rangeLock: RangeLock;
  readonly pendingWrites: PendingWrites;
  readonly updateQueue: SuperblockUpdateQueue;
  /** How fast resync and scrub may go. */
  readonly throttle: ResyncThrottle;
  /**
   * Regions where members may differ, each holding a valid state that nobody was told of: a write
   * was under way when an earlier run ended, or its client saw an error. Such a region is made equal
   * before it is read. Where it is not in doubt, any member's bytes are the truth.
   */
  readonly inconsistent: RegionBitset;
  readonly badBlocks: BadBlocks;
  /** Regions written since the flush under way, or the last one, was sent. */
  readonly unflushed: RegionBitset;
  /** How many writes of clients that is. */
  unflushedWrites: number;
  /** Regions the flush under way covers. */
  readonly flushingRegions: RegionBitset;
  /** What clients are owed: also by a set that takes the place of another. */
  readonly writebackErrors: WritebackErrors;
  /** Failed flushes and writes with FUA that the set has not acted on yet. */
  readonly pendingFlushErrors: PendingFlushErrors;
  /** No bit of the region log was cleared since this generation (D1). */
  readonly clearedGeneration: number;
  /** Another host has started the set: nothing is read or written here any more. Null: none has. */
  readonly takeoverMessage: TakenOver | null;

  sectorToRegion(sector: number): number;
  sectorsToRegionEnd(sector: number): number;
  /** All have `regionSectors` but the last, which may be short. */
  getRegionSectors(region: number): number;
  /** Half of a piece that no leg could read, in whole blocks. */
  halveLength(sectors: number): number;
  /** Legs do not agree on what a DISCARD leaves: it is a hint, and done by doing nothing (I17). */
  isNoopDiscard(bio: Bio): boolean;
  /** Some member shows what it may not keep: what clients were told of is not durable. */
  hasLostWrites(): boolean;
  getLegTimeoutMs(legName: string): number;
  /** A client's FLUSH has to wait for this leg. */
  mustFlush(leg: Leg): boolean;
  /** The leg of a device, also one that is leaving; null: it is of no leg. */
  findLegByDevice(device: BlockDevice): Leg | null;
  /** The leg that leaves when `leg` is in sync; null when there is none. */
  findReplacedLeg(leg: Leg): Leg | null;
}

/** The calls that go upwards: who works on a mirror asks for them, and does not know who does them. */
interface MirrorOps {
  readonly resync: ResyncOps;
  readonly dirtyLog: DirtyLogOps;
  /** Null: none are kept. */
  readonly checksums: ChecksumOps | null;
  /** The same, where clients' reads are checked. */
  readonly readVerifier: ChecksumOps | null;
  readonly legErrors: LegErrorOps;
  readonly heartbeat: {
    onTimeout(leg: Leg, reason: LegReason): void;
    markUnreachable(leg: Leg, reason: LegReason): void;
    pause(): void;
    probeRead(leg: Leg, sector: number, done: (errno: number) => void): boolean;
  };
  readonly slowLegs: { onSubmit(isRead: boolean): void; stop(): void };
  readonly scrub: { revokeVote(leg: Leg): void };
  readonly reads: { release(read: PooledRequest): void };
  readonly writes: { release(write: PooledRequest): void };

  chooseReadLeg(first: number, last: number, tried: Uint8Array): Leg | null;
  /** Outside of regions in doubt every member holds the truth, where it can be read at all. */
  chooseFallbackLeg(tried: Uint8Array): Leg | null;

  /** True: the record says that writes may be under way, so data may go out. */
  ensureMarkedDirty(): boolean;
  clearBroken(): void;
  markBroken(isOutOfSpace?: boolean): void;
  /** The latest write or flush failed on all legs, so the legs are tested periodically (bitmap/idle-timer.ts). */
  readonly needsProbe: boolean;
  /** Members may differ here, and nobody has been told what they hold. */
  markInconsistent(first: number, last: number): void;
  /** One member cannot differ; but what it shows must be what it keeps. */
  clearInconsistentIfSingleLeg(): void;

  flush(done: (errno: number) => void): void;
  swapUnflushed(): void;
  markUnflushed(first: number, last: number): void;
  /** Every leg there is has been given all of the region with FUA. */
  clearUnflushed(region: number): void;

  /** False: it is the last member, and stays. `isFailure`: said to whoever listens. */
  ejectLeg(leg: Leg, reason: LegReason, isFailure?: boolean): boolean;
  /** A member lacks something from now on, but alone can read some region (I10): it is filled like a new one. */
  demoteToResyncing(leg: Leg): void;
  /** A joining leg that lacks nothing gets the log too, and all of it is made durable. */
  preparePromotion(done: (errno: number) => void): void;
  promoteToInSync(leg: Leg): void;
  markRecovered(leg: Leg): void;
  /** Legs have come, gone, or changed their place: what follows from that, and the record. */
  onLegsChanged(): void;
  /** Bits of the log are about to be cleared: every leg gets a new generation first. */
  advanceClearedGeneration(done: (errno: number) => void): void;
  stopAfterTakeover(leg: Leg): void;
  emit(event: MirrorEventData): void;
}

/** A mirror, for whoever works on it. */
export interface Mirror extends MirrorFields, MirrorOps {}

/** Copies of what legs lack (resync.ts). */
interface ResyncOps {
  readonly isRunning: boolean;
  /** Some member shows what it may not keep: it is written once more, the source too. */
  hasLostWritesIn(region: number): boolean;
  getChunkBytes(isComparing: boolean): number;
  /** Something may need healing. */
  kick(): void;
  /** When no region of the waiter's is in doubt any more, or one of them cannot be settled, it is told. */
  resyncOnDemand(waiter: ResyncWaiter): void;
  /** A flush has failed on every member: what copies have written may be lost. */
  invalidateAllCopies(): void;
  retryLater(): void;
  retryNow(): void;
}

/** A request that needs regions settled first; it holds no claim meanwhile. */
export interface ResyncWaiter {
  readonly firstRegion: number;
  readonly lastRegion: number;
  /** From the loop: no region is in doubt any more, or (errno) one of them cannot be settled. */
  onResynced(errno: number): void;
}

/** Which regions may differ after a crash (bitmap/write-intent.ts). */
interface DirtyLogOps {
  readonly dirtyState: RegionDirtyState;
  /** It lies on the legs, with what each of them lacks and their superblocks. */
  readonly isOnLegs: boolean;
  /** It remembers what each leg lacks. */
  readonly storesOutOfSync: boolean;
  /** `waiter.marked` is called when its regions are, never from inside this call. */
  markDirty(waiter: DirtyBitWaiter): void;
  readsZeros(region: number): boolean;
  /** The cleaner has something to do that no write has told it of. */
  scheduleCleaner(): void;
  /** The lack bits of these legs go to disk: a superblock will say that they count. */
  writeOutOfSyncBitmaps(slots: readonly number[], done: (errno: number) => void): void;
  /** Why a device has no place for the log, as a sentence; null: it has, or needs none. */
  validateLegDevice(device: Pick<BlockDevice, 'sectors' | 'limits'>): string | null;
}

/** Legs that were read, each into memory of its own (resync/compare.ts). */
export interface ComparedLegs {
  readonly legs: readonly Leg[];
  /** By place in `legs`: how its read ended. */
  readonly errors: readonly number[];
  readonly sector: number;
  readonly sectors: number;
  getBuffer(legIndex: number): Uint8Array;
  isRangeEqual(from: number, end: number): boolean;
}

/** Who is right where legs differ (checksums/arbiter.ts). */
export interface Arbiter {
  /** Reads the sums; the caller's claim is held till it has asked for all that it wants to know. */
  start(legs: ComparedLegs, done: () => void): void;
  /** The place of the leg that is right in this block of 4 KiB; -1: nobody knows. */
  findCorrectLeg(block: number): number;
  learn(areIndependent: boolean): boolean;
}

/** Who has to know the sums on the legs. */
export interface ChecksumWaiter {
  /** From the loop. */
  onChecksumsLoaded(): void;
}

/** What the data's blocks should be (checksums/checksums.ts). */
interface ChecksumOps {
  /** The cleaner has something to do for sums alone. */
  readonly hasWork: boolean;
  /** A write is on its way. */
  onWrite(bio: Bio): void;
  /** Blocks between these sectors that are not what their sums say; UNREAD: `load` them first. */
  countCorruptBlocks(
    vecs: readonly BioVec[],
    byteOffset: number,
    sector: number,
    sectors: number,
  ): number;
  /** Of these the sector of the first. */
  readonly firstCorruptSector: number;
  /** This leg has shown them. */
  recordCorruptBlocks(leg: Leg): void;
  /** The leg was given the region anew. */
  onRegionRepaired(leg: Leg, region: number): void;
  load(sector: number, sectors: number, waiter: ChecksumWaiter): void;
  /** Nobody knows any more what should be there. */
  invalidate(sector: number, sectors: number): void;
  /** The region is in doubt, or lost. */
  invalidateRegion(region: number): void;
  /** All could be read. What several legs agree on is what the mirror holds. */
  learnFromComparison(legs: ComparedLegs): void;
  /** Some leg has sums that count. */
  readonly isStoredOnAnyLeg: boolean;
  /** Some legs were made without room for them. */
  hasChecksumArea(leg: Leg): boolean;
  createArbiter(): Arbiter;
  /** The same of legs that are equal, where no sum is known; the judge has read the sums. */
  learn(arbiter: Arbiter, legs: ComparedLegs): void;
  /** The region must not be cleaned yet. */
  hasUnsaved(region: number): boolean;
  /** The sums of idle regions go to the legs; then comes a flush, then `flushed`. */
  save(isIdle: (region: number) => boolean, done: () => void): void;
  onFlushed(): void;
  /** A sync has failed on all in-sync legs, which may have dropped checksums as well as data. */
  handleFailedSync(): void;
}

/** A write that waits until its regions are marked. */
export interface DirtyBitWaiter {
  readonly firstRegion: number;
  readonly lastRegion: number;
  /** 0: data may go out. Else the errno of the log. */
  onMarkedDirty(errno: number): void;
}

/** What an error of a leg means for the leg (legs/errors.ts). */
interface LegErrorOps {
  failLeg(leg: Leg, kind: LegErrorKind, errno: number): boolean;
  handleWriteError(leg: Leg, fault: WriteFault): boolean;
  handleTimeout(leg: Leg, reason: LegReason): boolean;
  markUnflushedOutOfSync(leg: Leg): void;
  handleReadError(leg: Leg, sector: number, sectors: number, errno: number): void;
  handleUnreachableLegs(sector: number, sectors: number): void;
  retryBadBlocks(sector: number, sectors: number): void;
  markTruncated(leg: Leg): void;
}

export interface WriteFault {
  readonly kind: LegErrorKind;
  readonly errno: number;
  /** The error may be that of a sync: then what was not flushed before may be lost, too. */
  readonly mayBeFlushError: boolean;
  /** These regions may hold anything now; left out: it was a flush. */
  readonly regions?: { readonly first: number; readonly last: number };
}
