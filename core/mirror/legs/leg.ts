import { ERRNO, errnoName } from '../../base/errno.ts';
import { assert } from '../../base/assert.ts';
import { MAX_REGIONS } from '../../base/error-bits.ts';
import type { BlockDevice } from '../../block/device.ts';
import { REQ_OP, type ReqOp } from '../../block/op.ts';
import { IoStats } from '../../stats/io-stats.ts';
import { RegionBitset } from '../bitmap/bitset.ts';
import type { LegReason } from '../../base/reasons.ts';

/** How far a leg's word goes on some regions. */
const TRUST = {
  NONE: 0,
  /** It has failed to read some of them, and is right in the rest. */
  LAST_RESORT: 1,
  GOOD: 2,
} as const;
type TrustLevel = (typeof TRUST)[keyof typeof TRUST];

/** How a leg stands in its set (CONTRACT section 4): what the durable record remembers, not the region bits. */
export type LegState =
  /** A member: it holds every acknowledged write, and the truth may be taken from it. */
  | 'in-sync'
  /** It gets every write, but lacks what was there before it joined. */
  | 'resyncing'
  /** It gave an error, or was failed by hand; it gets nothing until it is added again. */
  | 'failed'
  /** Its device was not there at assembly. */
  | 'missing'
  /** There, but an earlier run recorded that it missed writes. */
  | 'stale';

/** Of the set: it gets every write. */
export function isActiveState(state: LegState | undefined): boolean {
  return state === 'in-sync' || state === 'resyncing';
}

/** What a leg did wrong; the kernel's letters R, D, F and S. */
export type LegErrorKind = 'read' | 'write' | 'flush' | 'resync' | 'timeout';

/** Counted, by kind. */
export interface ErrorCounts {
  readonly read: number;
  readonly write: number;
  readonly flush: number;
  readonly resync: number;
  /** Since the daemon started: not on record. */
  readonly timeout?: number;
}

/** As the kernel ranks its letters (facts/dm.md 3.8): F before D before S before R. */
const ERROR_SEVERITY: Readonly<Record<LegErrorKind, number>> = {
  read: 1,
  resync: 2,
  timeout: 3,
  write: 3,
  flush: 4,
};

/** Most legs of a set: the error bits of a dm-io request. */
export const MAX_LEGS = MAX_REGIONS;

/**
 * As the kernel's for a command of a disk, and for a request of nbd: below it the kernel may still be
 * trying itself, and above it the clients' own time-outs strike (30 s in Linux guests).
 */
export const DEFAULT_LEG_TIMEOUT_MS = 30_000;

/** What a leg holds is not what it was given: it ends before, or is another export (core/remote). */
export function isTruncatedErrno(errno: number): boolean {
  return errno === ERRNO.ENXIO || errno === ERRNO.ESTALE;
}

/** 0 says that nobody knows. */
const MIN_LATENCY_MS = 0.001;

/** Told when nothing is under way at a leg any more. */
export type LegIdleCallback = () => void;

/** A leg is one copy. */
export class Leg {
  /** Its number for life, 0..63, as people are told; free again when the leg is removed. */
  readonly slot: number;
  /** Who the leg is, wherever its device is found; null: nothing is remembered of the set. */
  uuid: string | null = null;
  /** What it lacks is known exactly enough for a copy of that alone (law D1). */
  canResyncFromBitmap = false;
  /**
   * It may hold anything: it lacks everything, durably, and when it is in the set again what it
   * carries of metadata is wiped before it gets ours. Of no meaning where the log knows no uuids.
   */
  needsFullResync = false;
  /**
   * It has answered some request of this life that it ends before, or is another export (core/remote): it does
   * not hold what it was given. Out of the set, now or later, it lacks everything.
   */
  isTruncated = false;
  /** As the user named it; a leg with a uuid may come back under another name. */
  name: string;
  /** First sector of the leg's part of its device. */
  readonly startSector: number;
  device: BlockDevice | null;
  state: LegState;
  /** Why the leg is not in sync; null while it is. */
  reason: LegReason | null = null;
  /** Of every bio the leg was sent, also by resync and scrub. */
  readonly stats = new IoStats();
  readonly errors = { read: 0, write: 0, flush: 0, resync: 0, timeout: 0 };
  /** The worst kind of error, for the kernel's status letter; null: none since it was in sync. */
  worstError: LegErrorKind | null = null;
  /** The errno of the last error. */
  lastErrno = 0;
  /** Regions that differ from the truth, or may: a superset at every instant (I8). */
  readonly outOfSync: RegionBitset;
  /** While it is out: the cleared generation when it left. What was cleared since, its section of the map says. */
  clearedWhenLeft = 0;
  /** How long its device was when its metadata was laid at the end: it may have grown since. */
  deviceSectors: number;
  /** It has been laid at another end before, where it is to be wiped; 0: no. */
  oldDeviceSectors = 0;
  /** Its checksums count (sums/README.md): its superblock says so, and it gets each that changes. */
  hasChecksums = false;
  /** Blocks that were not what their checksums say, and were written anew. */
  healedBlocks = 0;
  /** First sectors of those that are not written anew yet, however often they were read. */
  readonly corruptBlocks = new Set<number>();
  /** Of a member: regions that it shows and may not keep, as a flush has failed on all (io/writeback-errors.ts). */
  readonly lostWrites: RegionBitset;
  /** Regions of which it has shown other bytes than were written, until it is given them again. */
  readonly corruptRegions: RegionBitset;
  /** Of a member: regions of which it could not read all when no other leg was good for them (I10). */
  readonly unreadableRegions: RegionBitset;
  /**
   * A member that was given no copy of another leg since all were known to be equal: its bytes are evidence of their
   * own, so it counts when a scrub repairs by the majority.
   */
  hasVote: boolean;
  /** Read only where no other leg is good. */
  readonly writeMostly: boolean;
  /** An operator has taken it out: only an operator takes it in again. */
  failedByHand = false;
  /**
   * It may call itself in sync, and another host could start from it: the set does not go on without it (fencing.ts).
   * Until it has taken a superblock that says otherwise, or an operator has given it up.
   */
  mayStartAlone = false;
  /** Slot of the leg that leaves when this one is in sync; -1: none. */
  replaces = -1;
  /** A request that takes longer is not waited for; 0: each is. */
  timeoutMs = DEFAULT_LEG_TIMEOUT_MS;
  /** Its device's word (`BlockDevice.progress`) when it was asked last, and when that was; 0: never. */
  progress = 0;
  progressPolledMs = 0;
  /** When its disk was last seen to get on with what it has in its cache. */
  lastProgressMs = 0;
  /** Of a member: the generation that made it one, until that is on record; 0: it is, or the leg is none. */
  promotionGeneration = 0;
  /** How often it was added again: what was begun for it before was for an earlier life. */
  reAddCount = 0;
  /** Bytes it had taken when it was added again; -1: it was not. */
  private bytesWrittenAtReAdd = -1;
  /** Under way of leaving the set for good: nobody takes it in again. */
  isRemoving = false;
  /** It was added, and that could not be recorded: it leaves with the next record. */
  isAddAborted = false;
  /** It was out of reach, or silent for its time-out, and has answered nothing since. */
  isUnreachable = false;
  /** When it last ended a request by itself; and a read of a client. */
  lastResponseMs = -Infinity;
  lastClientReadMs = -Infinity;
  /** Of reads and writes. An array of numbers, as each number in a field of its own would be an object anew. */
  private readonly avgLatencyMs = new Float64Array(2);
  /** How long the oldest write there has been under way, when it was last looked. */
  oldestWriteAgeMs = 0;
  /** Others answer reads sooner (slow-legs.ts). */
  isSlow = false;
  /** Parts of requests that go on elsewhere, and failed here: what it shows is not believed (io/pending-flush-errors.ts). */
  pendingFlushErrors = 0;
  /** Reads under way, for the read policy. */
  pendingReads = 0;
  /** Read errors of the current hour; too many of them fail the leg. */
  recentReadErrors = 0;
  errorWindowStartMs = 0;
  private inFlightCount = 0;
  private idleCallbacks: LegIdleCallback[] = [];

  constructor(
    slot: number,
    name: string,
    startSector: number,
    device: BlockDevice | null,
    state: LegState,
    regions: number,
    writeMostly = false,
  ) {
    assert(slot >= 0 && slot < MAX_LEGS, 'a leg slot outside 0..63');
    this.slot = slot;
    this.writeMostly = writeMostly;
    this.name = name;
    this.startSector = startSector;
    this.device = null;
    if (device !== null) this.attachDevice(device);
    this.deviceSectors = device?.sectors ?? 0;
    this.state = state;
    this.hasVote = state === 'in-sync';
    this.outOfSync = new RegionBitset(regions);
    this.lostWrites = new RegionBitset(regions);
    this.corruptRegions = new RegionBitset(regions);
    this.unreadableRegions = new RegionBitset(regions);
  }

  /** From now on the set decides how long it is waited for. */
  attachDevice(device: BlockDevice): void {
    this.device = device;
    if (device.remote !== undefined) device.remote.isTimeoutDeferred = true;
  }

  /** Gets every write and flush: a write it misses is a failure of the leg. */
  get isActive(): boolean {
    return this.state === 'in-sync' || this.state === 'resyncing';
  }

  /** Joining, and it lacks nothing any more: a flush makes it a member. */
  get isReadyForPromotion(): boolean {
    return this.state === 'resyncing' && this.outOfSync.count === 0;
  }

  /** May answer reads of the regions first..last. */
  canRead(first: number, last: number): boolean {
    return this.isActive && !this.outOfSync.anyInRange(first, last);
  }

  /**
   * How far its word goes on the regions first..last. An answer is used only if it goes as far then as it did when the
   * leg was asked: meanwhile the leg may have left the set, or lost what it was given, and be back with what it held
   * before. Whoever asked does so again, as things stand.
   */
  getTrustLevel(first: number, last: number): TrustLevel {
    if (this.canRead(first, last)) return TRUST.GOOD;
    return this.state === 'in-sync' ? TRUST.LAST_RESORT : TRUST.NONE;
  }

  /** It is added again. */
  resetForReAdd(): void {
    this.reAddCount += 1;
    this.bytesWrittenAtReAdd = this.bytesWritten;
    this.avgLatencyMs.fill(0);
    this.isSlow = false;
  }

  /** No write has gone well since it was added again: it holds what it held while it was out. */
  get isUnwrittenSinceReAdd(): boolean {
    return this.bytesWritten === this.bytesWrittenAtReAdd;
  }

  /** Some write has gone well since the set was begun. */
  get hasBeenWritten(): boolean {
    return this.bytesWritten > 0;
  }

  /** Of writes of every kind, metadata too. */
  private get bytesWritten(): number {
    const { ops } = this.stats;
    return ops.reduce((sum, { bytes }, op) => sum + (op === REQ_OP.READ ? 0 : bytes), 0);
  }

  /** It may hold anything. */
  requireFullResync(): void {
    this.outOfSync.setAll();
    this.needsFullResync = true;
  }

  /** As people are told: a member is in sync only when it lacks nothing, and a restart would believe it, too. */
  get reportedState(): LegState {
    if (this.state !== 'in-sync') return this.state;
    const hasAllData = this.outOfSync.count === 0 && this.lostWrites.count === 0;
    return hasAllData && this.promotionGeneration === 0 ? 'in-sync' : 'resyncing';
  }

  /** Requests that have been sent to the device and have not ended: until 0 it must not be closed. */
  get inFlight(): number {
    return this.inFlightCount;
  }

  /** How long reads take there lately; 0: nobody knows. */
  get readMs(): number {
    return this.avgLatencyMs[REQ_OP.READ] ?? 0;
  }

  set readMs(ms: number) {
    this.avgLatencyMs[REQ_OP.READ] = ms;
  }

  get writeMs(): number {
    return this.avgLatencyMs[REQ_OP.WRITE] ?? 0;
  }

  set writeMs(ms: number) {
    this.avgLatencyMs[REQ_OP.WRITE] = ms;
  }

  /** Into a mean of the last sixteen or so. What takes very long for once counts as four of what was usual. */
  recordLatency(op: ReqOp, latencyMs: number): void {
    const averageMs = this.avgLatencyMs[op] ?? 0;
    if (averageMs === 0) this.avgLatencyMs[op] = Math.max(MIN_LATENCY_MS, latencyMs);
    else
      this.avgLatencyMs[op] = Math.max(
        MIN_LATENCY_MS,
        averageMs + (Math.min(latencyMs, 4 * averageMs) - averageMs) / 16,
      );
  }

  /** A request goes to the device. */
  beginIo(): void {
    this.inFlightCount += 1;
  }

  /** A request that went to the device has ended, on all the legs it went to. */
  finishIo(): void {
    assert(this.inFlightCount > 0, 'the request count of a leg would become negative');
    this.inFlightCount -= 1;
    if (this.inFlightCount === 0 && this.idleCallbacks.length > 0) this.notifyIdle();
  }

  /**
   * `idle` is called once, at once or when the last request has ended; only of a leg that is out. It
   * comes in the middle of things: note it, act from the loop.
   */
  whenIdle(callback: LegIdleCallback): void {
    assert(!this.isActive, 'cannot wait for an active leg to become idle');
    this.idleCallbacks.push(callback);
    if (this.inFlightCount === 0) this.notifyIdle();
  }

  private notifyIdle(): void {
    const callbacks = this.idleCallbacks;
    this.idleCallbacks = [];
    for (const callback of callbacks) callback();
  }

  recordError(kind: LegErrorKind, errno: number): void {
    this.errors[kind] += 1;
    const { worstError } = this;
    if (worstError === null || ERROR_SEVERITY[kind] > ERROR_SEVERITY[worstError])
      this.worstError = kind;
    this.lastErrno = errno;
    this.reason ??= ioErrorReason(kind, errno);
  }
}

export function ioErrorReason(operation: LegErrorKind, errno: number): LegReason {
  return { code: 'io-error', operation, errno: errnoName(errno) };
}
