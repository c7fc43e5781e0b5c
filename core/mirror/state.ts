import type { AllocateBytes, Clock, Log } from '../base/ports.ts';
import type { Bio, BioVec } from '../block/bio.ts';
import type { BlockDevice } from '../block/device.ts';
import type { QueueLimits } from '../block/limits.ts';
import type { Loop } from '../block/loop.ts';
import type { RangeLock } from '../block/range-lock.ts';
import type { DmIoClient } from '../dm-io/client.ts';
import type { FailedSyncs } from './io/pending-flush-errors.ts';
import type { Gaps } from './legs/bad-blocks.ts';
import type { Commits } from './superblock/update-queue.ts';
import type { Leg, LegErrorKind } from './legs/leg.ts';
import type { LostWrites } from './io/writeback-errors.ts';
import type { PendingWrites } from './bitmap/pending-writes.ts';
import type { RegionBits } from './bitmap/bitset.ts';
import type { RegionMarks } from './bitmap/dirty-state.ts';
import type { RequestRecord } from './io/request-pool.ts';
import type { ResyncThrottle } from './resync/throttle.ts';
import type { LegReason, TakenOver } from '../base/reasons.ts';
import type { MirrorEventData } from '../base/events.ts';

/**
 * What there is of a mirror: passive. Whatever works on a mirror takes it from here, and imports nothing that works
 * above it; only mirror.ts, which has all of them, fills it in.
 */
interface State {
  readonly name: string;
  readonly loop: Loop;
  readonly clock: Clock;
  readonly memory: AllocateBytes;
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
  readonly leaving: Leg[];
  /** Off the list durably; their devices have not ended all they were given. */
  readonly departing: Leg[];
  readonly client: DmIoClient;
  readonly lock: RangeLock;
  readonly pending: PendingWrites;
  readonly commits: Commits;
  /** How fast resync and scrub may go. */
  readonly throttle: ResyncThrottle;
  /**
   * Regions where members may differ, each holding a valid state that nobody was told of: a write
   * was under way when an earlier run ended, or its client saw an error. Such a region is made equal
   * before it is read. Where it is not in doubt, any member's bytes are the truth.
   */
  readonly doubt: RegionBits;
  readonly gapped: Gaps;
  /** Regions written since the flush under way, or the last one, was sent. */
  readonly unflushed: RegionBits;
  /** How many writes of clients that is. */
  unflushedWrites: number;
  /** Regions the flush under way covers. */
  readonly covered: RegionBits;
  /** What clients are owed: also by a set that takes the place of another. */
  readonly lostWrites: LostWrites;
  /** Failed flushes and writes with FUA that the set has not acted on yet. */
  readonly failedSyncs: FailedSyncs;
  /** No bit of the region log was cleared since this generation (D1). */
  readonly clearedGeneration: number;
  /** Another host has started the set: nothing is read or written here any more. Null: none has. */
  readonly otherHost: TakenOver | null;

  regionOf(sector: number): number;
  sectorsToRegionEnd(sector: number): number;
  /** All have `regionSectors` but the last, which may be short. */
  sectorsOfRegion(region: number): number;
  /** Half of a piece that no leg could read, in whole blocks. */
  halfOf(sectors: number): number;
  /** Legs do not agree on what a DISCARD leaves: it is a hint, and done by doing nothing (I17). */
  isIdleDiscard(bio: Bio): boolean;
  /** Some member shows what it may not keep: what clients were told of is not durable. */
  hasLost(): boolean;
  timeoutOf(leg: string): number;
  /** A client's FLUSH has to wait for this leg. */
  mustFlush(leg: Leg): boolean;
  /** The leg of a device, also one that is leaving; null: it is of no leg. */
  legOf(device: BlockDevice): Leg | null;
  /** The leg that leaves when `leg` is in sync; null when there is none. */
  replacedBy(leg: Leg): Leg | null;
}

/** The calls that go upwards: who works on a mirror asks for them, and does not know who does them. */
interface Works {
  readonly resync: Healing;
  readonly dirtyLog: DirtyLog;
  /** Null: none are kept. */
  readonly checksums: Sums | null;
  /** The same, where clients' reads are checked. */
  readonly readChecks: Sums | null;
  readonly legErrors: Faults;
  readonly reach: {
    late(leg: Leg, reason: LegReason): void;
    lost(leg: Leg, reason: LegReason): void;
    pause(): void;
    tryRead(leg: Leg, sector: number, done: (errno: number) => void): boolean;
  };
  readonly slowLegs: { watch(isRead: boolean): void; stop(): void };
  readonly scrub: { takeVote(leg: Leg): void };
  readonly reads: { ended(read: RequestRecord): void };
  readonly writes: { ended(write: RequestRecord): void };

  chooseLeg(first: number, last: number, tried: Uint8Array): Leg | null;
  /** Outside of regions in doubt every member holds the truth, where it can be read at all. */
  lastResort(tried: Uint8Array): Leg | null;

  /** True: the record says that writes may be under way, so data may go out. */
  isDirtyDurably(): boolean;
  noteSuccess(): void;
  noteBroken(isFull?: boolean): void;
  /** The latest write or flush failed on all legs, so the legs are tested periodically (bitmap/idle-timer.ts). */
  readonly needsProbe: boolean;
  /** Members may differ here, and nobody has been told what they hold. */
  putInDoubt(first: number, last: number): void;
  /** One member cannot differ; but what it shows must be what it keeps. */
  forgetLoneDoubt(): void;

  flush(done: (errno: number) => void): void;
  swapUnflushed(): void;
  noteUnflushed(first: number, last: number): void;
  /** Every leg there is has been given all of the region with FUA. */
  forgetUnflushed(region: number): void;

  /** False: it is the last member, and stays. `isFailure`: said to whoever listens. */
  expel(leg: Leg, reason: LegReason, isFailure?: boolean): boolean;
  /** A member lacks something from now on, but alone can read some region (I10): it is filled like a new one. */
  demote(leg: Leg): void;
  /** A joining leg that lacks nothing gets the log too, and all of it is made durable. */
  prepareAdmission(done: (errno: number) => void): void;
  admit(leg: Leg): void;
  noteHealed(leg: Leg): void;
  /** Legs have come, gone, or changed their place: what follows from that, and the record. */
  legsChanged(): void;
  /** Bits of the log are about to be cleared: every leg gets a new generation first. */
  raiseGeneration(done: (errno: number) => void): void;
  stopForOtherHost(leg: Leg): void;
  emit(event: MirrorEventData): void;
}

/** A mirror, for whoever works on it. */
export interface Mirror extends State, Works {}

/** Copies of what legs lack (resync.ts). */
interface Healing {
  readonly isRunning: boolean;
  /** Some member shows what it may not keep: it is written once more, the source too. */
  isLost(region: number): boolean;
  pieceBytes(compares: boolean): number;
  /** Something may need healing. */
  kick(): void;
  /** When no region of the waiter's is in doubt any more, or one of them cannot be settled, it is told. */
  settle(reader: SettleWaiter): void;
  /** A flush has failed on every member: what copies have written may be lost. */
  spoilAll(): void;
  retryLater(): void;
  tryAgain(): void;
}

/** A request that needs regions settled first; it holds no claim meanwhile. */
export interface SettleWaiter {
  readonly firstRegion: number;
  readonly lastRegion: number;
  /** From the loop: no region is in doubt any more, or (errno) one of them cannot be settled. */
  settled(errno: number): void;
}

/** Which regions may differ after a crash (bitmap/write-intent.ts). */
interface DirtyLog {
  readonly marks: RegionMarks;
  /** It lies on the legs, with what each of them lacks and their superblocks. */
  readonly isOnLegs: boolean;
  /** It remembers what each leg lacks. */
  readonly keepsLacks: boolean;
  /** `waiter.marked` is called when its regions are, never from inside this call. */
  mark(waiter: MarkWaiter): void;
  readsZeros(region: number): boolean;
  /** The cleaner has something to do that no write has told it of. */
  arm(): void;
  /** The lack bits of these legs go to disk: a superblock will say that they count. */
  writeLacks(slots: readonly number[], done: (errno: number) => void): void;
  /** Why a device has no place for the log, as a sentence; null: it has, or needs none. */
  legProblem(device: Pick<BlockDevice, 'sectors' | 'limits'>): string | null;
}

/** Legs that were read, each into memory of its own (resync/compare.ts). */
export interface ComparedLegs {
  readonly legs: readonly Leg[];
  /** By place in `legs`: how its read ended. */
  readonly errors: readonly number[];
  readonly sector: number;
  readonly sectors: number;
  bytesOf(place: number): Uint8Array;
  areEqualIn(from: number, end: number): boolean;
}

/** Who is right where legs differ (checksums/arbiter.ts). */
export interface Judge {
  /** Reads the sums; the caller's claim is held till it has asked for all that it wants to know. */
  start(legs: ComparedLegs, done: () => void): void;
  /** The place of the leg that is right in this block of 4 KiB; -1: nobody knows. */
  rightAt(block: number): number;
  learn(areWitnesses: boolean): boolean;
}

/** Who has to know the sums on the legs. */
export interface SumsWaiter {
  /** From the loop. */
  sumsLoaded(): void;
}

/** What the data's blocks should be (checksums/checksums.ts). */
interface Sums {
  /** The cleaner has something to do for sums alone. */
  readonly isDue: boolean;
  /** A write is on its way. */
  written(bio: Bio): void;
  /** Blocks between these sectors that are not what their sums say; UNREAD: `load` them first. */
  wrongIn(vecs: readonly BioVec[], from: number, sector: number, sectors: number): number;
  /** Of these the sector of the first. */
  readonly firstWrong: number;
  /** This leg has shown them. */
  blame(leg: Leg): void;
  /** The leg was given the region anew. */
  healed(leg: Leg, region: number): void;
  load(sector: number, sectors: number, waiter: SumsWaiter): void;
  /** Nobody knows any more what should be there. */
  forget(sector: number, sectors: number): void;
  /** The region is in doubt, or lost. */
  forgetRegion(region: number): void;
  /** All could be read. What several legs agree on is what the mirror holds. */
  compared(legs: ComparedLegs): void;
  /** Some leg has sums that count. */
  readonly isKept: boolean;
  /** Some legs were made without room for them. */
  hasRoom(leg: Leg): boolean;
  makeJudge(): Judge;
  /** The same of legs that are equal, where no sum is known; the judge has read the sums. */
  learn(judge: Judge, legs: ComparedLegs): void;
  /** The region must not be cleaned yet. */
  isPending(region: number): boolean;
  /** The sums of idle regions go to the legs; then comes a flush, then `flushed`. */
  save(isIdle: (region: number) => boolean, done: () => void): void;
  flushed(): void;
  /** A sync has failed on all in-sync legs, which may have dropped checksums as well as data. */
  handleFailedSync(): void;
}

/** A write that waits until its regions are marked. */
export interface MarkWaiter {
  readonly firstRegion: number;
  readonly lastRegion: number;
  /** 0: data may go out. Else the errno of the log. */
  marked(errno: number): void;
}

/** What an error of a leg means for the leg (legs/errors.ts). */
interface Faults {
  failLeg(leg: Leg, kind: LegErrorKind, errno: number): boolean;
  failWriter(leg: Leg, fault: WriteFault): boolean;
  timeOut(leg: Leg, reason: LegReason): boolean;
  distrust(leg: Leg): void;
  noteReadError(leg: Leg, sector: number, sectors: number, errno: number): void;
  noteAnswered(sector: number, sectors: number): void;
  noteRead(sector: number, sectors: number): void;
  noteEmptied(leg: Leg): void;
}

export interface WriteFault {
  readonly kind: LegErrorKind;
  readonly errno: number;
  /** The error may be that of a sync: then what was not flushed before may be lost, too. */
  readonly isSync: boolean;
  /** These regions may hold anything now; left out: it was a flush. */
  readonly regions?: { readonly first: number; readonly last: number };
}
