/*
 * The in-memory state of a leg. Only this file assigns its fields: the other modules see read-only
 * types, and call the named operations. leg-state.ts defines how the membership may change, and
 * ../region-states.ts owns the leg's bitmaps.
 */

import { ERRNO, errnoName } from '../../base/errno.ts';
import { assert } from '../../base/assert.ts';
import { MAX_REGIONS } from '../../base/error-bits.ts';
import type { BlockDevice } from '../../block/device.ts';
import { REQ_OP } from '../../block/op.ts';
import { IoStats } from '../../stats/io-stats.ts';
import type { ReadonlyRegionBitset } from '../bitset.ts';
import { TrackedLeg } from '../region-states.ts';
import type { SectorRange } from '../format/layout.ts';
import type { LegReason, SlowOperation } from '../../base/reasons.ts';
import { createLatencyHistories } from './latency-history.ts';
import { SYNC_OPERATIONS, SyncLatency, createFloats } from './sync-latency.ts';
import { applyLegEvent, isActiveState } from './leg-state.ts';
import type { LegEvent, LegMembership } from './leg-state.ts';
import type { LegErrors, LegState } from '../../base/status.ts';
import { getOffsetSectors } from '../../block/offset-device.ts';

export { isActiveState, type LegState };

/** How far the data that a leg returns for a range of regions can be trusted. Higher is better. */
const TRUST = {
  NONE: 0,
  /**
   * The leg is in sync but has had a read error in the range. Whatever the leg can still read is
   * correct.
   */
  LAST_RESORT: 1,
  GOOD: 2,
} as const;
type TrustLevel = (typeof TRUST)[keyof typeof TRUST];

export type LegErrorKind = 'read' | 'write' | 'flush' | 'resync' | 'timeout';

/**
 * The maximum number of legs. It equals the maximum number of destinations of one dm-io request,
 * which dm-io calls regions.
 */
export const MAX_LEGS = MAX_REGIONS;
/**
 * The maximum number of corrupt blocks that are remembered per leg until their repair. The limit
 * does not affect detection or repair, but blocks beyond it are left out of `healedBlocks`.
 */
const MAX_CORRUPT_BLOCKS = 4096;

const HOUR_MS = 3_600_000;

/**
 * The default I/O timeout, equal to the kernel's default for a disk command and an nbd request.
 * With a shorter timeout the kernel may still be retrying, and with a longer one the clients time
 * out first (after 30 seconds in Linux guests).
 */
export const DEFAULT_LEG_TIMEOUT_MS = 30_000;

/**
 * Returns true if the errno shows that the leg no longer holds the data that was written to it: the
 * device has become too small (SECTORS_MISSING), or the server now offers a different export (REPLACED, see
 * core/remote).
 */
export function isTruncatedErrno(errno: number): boolean {
  return errno === ERRNO.SECTORS_MISSING || errno === ERRNO.REPLACED;
}

/**
 * Returns true if the leg has answered a read with an error that rewriting the sectors may cure. That can be any
 * error of the kernel, as in md's `raid1_end_read_request`.
 */
export function isMediaErrno(errno: number): boolean {
  const isUnanswered = errno === ERRNO.DISCONNECTED || errno === ERRNO.TIMED_OUT;
  return errno !== ERRNO.OK && !isUnanswered && !isTruncatedErrno(errno);
}

/** Like `isMediaErrno`, but false for a disconnected disk, whose errors say nothing about its sectors. */
export function isBadSectorErrno(errno: number): boolean {
  return isMediaErrno(errno) && errno !== ERRNO.ENODEV;
}

/** The lower bound of a latency average, which keeps 0 free to mean "not measured". */
export const MIN_LATENCY_MS = 0.001;

export interface MirrorLegOptions {
  readonly name: string;
  /**
   * The open block device that stores the leg's data, or null if the device is absent, in which
   * case `state` is `missing`.
   */
  readonly device: BlockDevice | null;
  readonly state: LegState;
  /** The leg's unique number, from 0 to 63. Defaults to the position in the leg list. */
  readonly slot?: number;
  readonly writeMostly?: boolean;
  /** True if only an operator may re-add the leg, for example because an operator failed it. */
  readonly failedByHand?: boolean;
  /**
   * True if the superblock that assembly selected lists the leg as in-sync or resyncing, regardless
   * of `state`.
   */
  readonly wasActive?: boolean;
  /**
   * Whether this leg, if in sync, counts when a scrub repairs a mismatch from the majority of the
   * legs (`Leg.hasVote`). Defaults to true.
   */
  readonly hasVote?: boolean;
  readonly needsScrub?: boolean | undefined;
  /** See `Leg.rank`. Defaults to 0. */
  readonly rank?: number;
  readonly hasForeignData?: boolean | undefined;
  readonly replaces?: number | null;
  readonly reason?: LegReason;
  /** The error counts from earlier activations of the mirror, from which counting continues. */
  readonly errors?: LegErrors;
  readonly uuid?: string;
  /**
   * The size of the whole device when the metadata was written at its end. Defaults to the current size.
   */
  readonly deviceSectors?: number;
  /** True if the leg is in sync and its stored checksums are valid. Defaults to false. */
  readonly hasChecksums?: boolean;
  readonly oldMetadata?: SectorRange | null;
  /** The regions that need a resync, if the leg is not in sync. Defaults to all regions. */
  readonly outOfSync?: ReadonlyRegionBitset;
  /**
   * True if `outOfSync` covers everything that the leg has missed, so that a full resync is
   * unnecessary.
   */
  readonly canResyncFromBitmap?: boolean;
}

/** One leg of a mirror, with its device, state, bitmaps and statistics. */
class MutableLeg extends TrackedLeg {
  // Identity and configuration.

  /**
   * The leg's number, from 0 to 63, as shown to users. The number never changes, and is reused only
   * after the leg is removed.
   */
  readonly slot: number;
  /**
   * The UUID that identifies the leg regardless of its path, or null if the mirror's metadata has
   * no leg UUIDs.
   */
  readonly uuid: string | null;
  /** The path or URI that the user gave. A leg with a UUID may return under a different name. */
  name: string;
  /** If true, the leg is read only when no other leg has the data. */
  readonly writeMostly: boolean;
  /** The slot of the leg that will be removed once this leg is in sync, or -1. */
  replaces: number;

  // The device.

  /**
   * The open block device that stores the leg's data, or null if the device is missing or has been
   * closed.
   */
  device: BlockDevice | null = null;
  /**
   * The size of the whole device when the metadata was written at its end. The device may have grown
   * since.
   */
  diskSectors: number;
  /** The size of the label that the leg's latest device omits, or 0. */
  dataOffsetSectors = 0;
  /** How long the mirror waits for a request to this leg. 0 means forever. */
  timeoutMs = DEFAULT_LEG_TIMEOUT_MS;
  /** Statistics of all bios sent to the leg, including those of resync and scrub. */
  readonly stats = new IoStats();

  // The state of the leg as a whole.

  private currentMembership: LegMembership;
  /** The number of membership events so far, which reveals a change that has since been undone. */
  transitionCount = 0;
  readonly health: Readonly<LegHealth>;
  readonly latency: Readonly<LegLatency> = new LegLatency();
  readonly metadata: Readonly<LegMetadataState>;

  // The state of the leg's data.

  /**
   * True if the leg counts when a scrub repairs by majority. The leg must be in sync and must not
   * have received a copy from another leg since all legs were last known to be equal, because a
   * copy is not independent evidence.
   */
  hasVote: boolean;
  /** True if the leg may hold corruption that only a scrub can find (../scrub/required-scrub.ts). */
  needsScrub: boolean;
  /** True until its first promotion, if the leg may hold what was on the disk before it became a leg. */
  hasForeignData: boolean;
  /**
   * True if the checksums on this leg are valid and are being kept up to date
   * (../checksums/README.md).
   */
  hasChecksums: boolean;
  /** The number of blocks that failed checksum verification and have been rewritten. */
  healedBlocks = 0;
  private readonly corruptSectors = new Set<number>();
  /** The first sector of each block that failed verification and has not been rewritten yet. */
  readonly corruptBlocks: ReadonlySet<number> = this.corruptSectors;
  /** True once an event has reported that a resync rejected data of this leg by its checksum. */
  hasReportedResyncMismatch = false;
  /** Where in-sync legs differ after a crash, the lowest rank is preferred (../assemble/leg-order.ts). */
  readonly rank: number;

  // Re-adds and requests in flight.

  /**
   * The number of re-adds. Asynchronous work compares this value to detect that it started before a
   * re-add.
   */
  reAddCount = 0;
  /**
   * True from a re-add until the leg stores a superblock update. Data and bitmap writes do not wait
   * for that update, so the leg can fail again with a superblock that declares outdated checksums
   * valid. Even writes that failed count, because they may have reached the disk or its cache.
   */
  hasUnrecordedReAdd = false;
  /** The value of `bytesWritten` at the last re-add, or -1 if there was none. */
  private bytesWrittenAtReAdd = -1;
  private inFlightCount = 0;
  private idleCallbacks: (() => void)[] = [];

  /** `regions` is the number of regions of the mirror. */
  constructor(options: MirrorLegOptions, slot: number, regions: number) {
    super(regions);
    assert(slot >= 0 && slot < MAX_LEGS, 'the leg slot is outside 0..63');
    const { device, state, failedByHand = false } = options;
    this.slot = slot;
    this.uuid = options.uuid ?? null;
    this.name = options.name;
    this.writeMostly = options.writeMostly ?? false;
    this.replaces = options.replaces ?? -1;
    if (device !== null) this.attachDevice(device);
    this.diskSectors = options.deviceSectors ?? (device?.sectors ?? 0) + this.dataOffsetSectors;
    const phase = isActiveState(state) ? state : 'inactive';
    this.currentMembership = { phase, state, failedByHand, promotionGeneration: 0 };
    this.health = new LegHealth(options);
    this.metadata = new LegMetadataState(options);
    this.hasVote = state === 'in-sync' && (options.hasVote ?? true);
    this.rank = options.rank ?? 0;
    this.needsScrub = options.needsScrub ?? false;
    this.hasForeignData = state !== 'in-sync' && options.hasForeignData === true;
    this.hasChecksums = options.hasChecksums ?? false;
  }

  rename(name: string): void {
    this.name = name;
  }

  setTimeoutMs(timeoutMs: number): void {
    this.timeoutMs = timeoutMs;
  }

  endReplacement(): void {
    this.replaces = -1;
  }

  /** True if the leg's superblock may declare its checksums valid. */
  get declaresChecksums(): boolean {
    return this.hasChecksums && this.metadata.checksumMove === null;
  }

  /**
   * Sets the leg's device. A remote device stops applying its own timeout, because the mirror
   * decides how long to wait.
   */
  attachDevice(device: BlockDevice): void {
    this.device = device;
    this.dataOffsetSectors = getOffsetSectors(device);
    if (device.remote !== undefined) device.remote.isTimeoutDeferred = true;
  }

  /** The device of a leg that must have one, because the leg is active or has a request in flight. */
  get attachedDevice(): BlockDevice {
    assert(this.device !== null, 'a leg that is in use has no device');
    return this.device;
  }

  /** Drops the device of an inactive, idle leg, so that the caller can close the device. */
  detachDevice(): void {
    assert(!this.isActive && this.inFlight === 0, 'detached the device of a leg that is in use');
    this.device = null;
  }

  /** `diskSectors` without the label, from which the positions of the metadata on `device` follow. */
  get deviceSectors(): number {
    return this.diskSectors - this.dataOffsetSectors;
  }

  /** Records that the leg's metadata is at the end of the first `diskSectors` of the whole device. */
  placeMetadata(diskSectors: number): void {
    this.diskSectors = diskSectors;
  }

  /** Switches to a trailer at the new end of a device that has grown. */
  moveTrailer(
    deviceSectors: number,
    oldMetadata: SectorRange,
    checksumMove: ChecksumMove | null,
  ): void {
    this.diskSectors = deviceSectors + this.dataOffsetSectors;
    this.metadata.onTrailerMoved(oldMetadata, checksumMove);
  }

  /** Returns to the trailer at `deviceSectors`, because the new one could not be recorded. */
  undoTrailerMove(deviceSectors: number): void {
    this.diskSectors = deviceSectors + this.dataOffsetSectors;
    this.metadata.forgetOldMetadata();
    this.metadata.endChecksumMove();
  }

  /**
   * Applies a membership event. This is the only way to change `membership` and `state`.
   * `promotionGeneration` is given only for `promote`.
   *
   * @throws an assertion error if the event is not allowed in the leg's phase (leg-state.ts).
   */
  transition(event: LegEvent, promotionGeneration = 0): void {
    this.currentMembership = applyLegEvent(this.currentMembership, event, promotionGeneration);
    this.transitionCount += 1;
    if (event === 'promote') this.hasForeignData = false;
  }

  get membership(): LegMembership {
    return this.currentMembership;
  }

  /** The state that the next superblock update records, unless the leg is being evacuated. */
  get state(): LegState {
    return this.currentMembership.state;
  }

  /** True if the leg is being removed permanently, or has been, which rules out a re-add. */
  get isRemoving(): boolean {
    return !this.isActive && this.membership.phase !== 'inactive';
  }

  get isActive(): boolean {
    return isActiveState(this.state);
  }

  get isEvacuating(): boolean {
    return this.membership.phase === 'evacuating';
  }

  /** True if the leg receives superblock updates and bitmap writes. */
  get storesMetadata(): boolean {
    return this.isActive && !this.isEvacuating;
  }

  /** True if the resync has copied everything, so that the leg can become in-sync after a flush. */
  get isReadyForPromotion(): boolean {
    return this.membership.phase === 'resyncing' && this.outOfSync.count === 0;
  }

  canRead(first: number, last: number): boolean {
    return this.isActive && !this.outOfSync.anyInRange(first, last);
  }

  /**
   * Returns how far the leg's data for the regions can be trusted.
   *
   * A reader compares the level at submission and at completion, and repeats the read if the level
   * has dropped. In between, the leg may have failed, or may have lost its cache and returned older
   * data.
   */
  getTrustLevel(first: number, last: number): TrustLevel {
    if (this.canRead(first, last)) return TRUST.GOOD;
    return this.state === 'in-sync' ? TRUST.LAST_RESORT : TRUST.NONE;
  }

  /**
   * Makes an inactive leg resyncing, forgets the health and latency of its previous device, and sets
   * the baseline for `isUnwrittenSinceReAdd`. The error counters stay. So does the pending report of a
   * repair, if the device `isUnchanged`.
   */
  reAdd(isUnchanged: boolean): void {
    this.transition('re-add');
    this.reAddCount += 1;
    this.hasUnrecordedReAdd = true;
    this.bytesWrittenAtReAdd = this.bytesWritten;
    this.health.reset(isUnchanged);
    this.latency.reset();
  }

  onSuperblockStored(): void {
    this.hasUnrecordedReAdd = false;
  }

  /**
   * True if the leg was re-added and no write has succeeded since, so that its content is still
   * unchanged.
   */
  get isUnwrittenSinceReAdd(): boolean {
    return this.bytesWritten === this.bytesWrittenAtReAdd;
  }

  /** True if any write to the leg has succeeded since this object was created. */
  get hasBeenWritten(): boolean {
    return this.bytesWritten > 0;
  }

  /** The bytes written by all kinds of writes, including metadata. */
  private get bytesWritten(): number {
    const { ops } = this.stats;
    return ops.reduce((sum, { bytes }, op) => sum + (op === REQ_OP.READ ? 0 : bytes), 0);
  }

  /**
   * The state that users see. An in-sync leg is shown as resyncing while regions need rewriting, or
   * until its promotion to in-sync has committed.
   */
  get reportedState(): LegState {
    if (this.state !== 'in-sync') return this.state;
    const hasAllData = this.outOfSync.count === 0 && this.lostWrites.count === 0;
    return hasAllData && this.membership.phase === 'in-sync' ? 'in-sync' : 'resyncing';
  }

  /**
   * The number of requests in flight, including those that timed out. The device must stay open
   * until this is 0.
   */
  get inFlight(): number {
    return this.inFlightCount;
  }

  beginIo(): void {
    this.inFlightCount += 1;
  }

  /**
   * Counts a request as finished, and runs the `whenIdle` callbacks if it was the last one. For a
   * request to several legs, call this only when all of them have completed.
   */
  finishIo(): void {
    assert(this.inFlightCount > 0, 'the request count of a leg would become negative');
    this.inFlightCount -= 1;
    if (this.inFlightCount === 0 && this.idleCallbacks.length > 0) this.notifyIdle();
  }

  /**
   * Calls `callback` once, as soon as this inactive leg has no request in flight, which may be
   * immediately. The callback can run in the middle of a request's completion, so it should defer
   * further work to the event loop.
   */
  whenIdle(callback: () => void): void {
    assert(!this.isActive, 'cannot wait for an active leg to become idle');
    this.idleCallbacks.push(callback);
    if (this.inFlightCount === 0) this.notifyIdle();
  }

  /** True until a scrub has checked a leg that stayed in sync although it may have been modified. */
  get awaitsCheck(): boolean {
    return this.needsScrub && this.health.reason?.code === 'possibly-modified-externally';
  }

  recordCorruptBlock(sector: number): void {
    if (this.corruptSectors.size < MAX_CORRUPT_BLOCKS) this.corruptSectors.add(sector);
  }

  /** Forgets a corrupt block that no leg can repair, so that it never counts as healed. */
  forgetCorruptBlock(sector: number): void {
    this.corruptSectors.delete(sector);
  }

  /** Counts the `corruptBlocks` in a range that has been rewritten as healed. */
  healCorruptBlocks(firstSector: number, sectors: number): void {
    for (const sector of this.corruptSectors) {
      if (sector < firstSector || sector >= firstSector + sectors) continue;
      this.corruptSectors.delete(sector);
      this.healedBlocks += 1;
    }
  }

  /** Counts corrupt blocks that a scrub has both found and repaired. */
  countHealedBlocks(blocks: number): void {
    this.healedBlocks += blocks;
  }

  markResyncMismatchReported(): void {
    this.hasReportedResyncMismatch = true;
  }

  validateChecksums(): void {
    assert(this.state === 'in-sync', 'only an in-sync leg can have valid checksums');
    this.hasChecksums = true;
  }

  invalidateChecksums(): void {
    this.hasChecksums = false;
  }

  markForeign(): void {
    this.hasForeignData = true;
  }

  grantVote(): void {
    this.hasVote = true;
  }

  revokeVote(): void {
    this.hasVote = false;
  }

  requireScrub(): void {
    this.needsScrub = true;
  }

  /** Records that a scrub has checked the whole leg, which ends any suspicion of a modification. */
  onScrubbed(): void {
    if (this.awaitsCheck) this.health.clearErrorStatus();
    this.needsScrub = false;
  }

  private notifyIdle(): void {
    const callbacks = this.idleCallbacks;
    this.idleCallbacks = [];
    for (const callback of callbacks) callback();
  }
}

/** A leg as other files see it. */
export type Leg = Readonly<MutableLeg>;
export const Leg: {
  new (options: MirrorLegOptions, slot: number, regions: number): Leg;
  readonly prototype: Leg;
} = MutableLeg;

/** The errors of a leg, and what the mirror has concluded from them. */
class LegHealth {
  /** Why the leg is unhealthy or not in sync, or null. */
  reason: LegReason | null;
  private readonly counts = { read: 0, write: 0, flush: 0, resync: 0, timeout: 0 };
  readonly errors: Readonly<Record<LegErrorKind, number>> = this.counts;
  lastErrno = 0;
  /** The region of the latest read error that the resync has yet to repair, or -1. */
  damagedRegion = -1;
  /** The regions whose reads an ejected remote leg has not answered. A re-add rewrites them. */
  readonly unansweredRegions = new Set<number>();
  /** True if the leg has lost its connection or timed out, and has not responded since. */
  isUnreachable = false;
  /**
   * True if the leg has turned out to be too small or a different export (`isTruncatedErrno`) since
   * it was last added. Once inactive, such a leg needs a full resync.
   */
  isTruncated = false;
  /**
   * The number of failed flushes and FUA writes on this leg that the mirror has not handled yet.
   * While this is nonzero, the leg's results are not trusted (../io/pending-flush-errors.ts).
   */
  pendingFlushErrors = 0;
  /**
   * The number of read errors in the one-hour window that began at `errorWindowStartMs`. Too many
   * fail the leg.
   */
  private recentReadErrors = 0;
  private errorWindowStartMs = 0;

  constructor({ reason, errors }: MirrorLegOptions) {
    this.reason = reason ?? null;
    Object.assign(this.counts, errors);
  }

  /** Returns the error counters that the superblock stores, which do not include timeouts. */
  getPersistentErrors(): LegErrors {
    const { read, write, flush, resync } = this.errors;
    return { read, write, flush, resync };
  }

  /**
   * Counts an error, and makes it the leg's `reason` unless one is already set. Does not change the
   * leg's state.
   */
  recordError(kind: LegErrorKind, errno: number): void {
    this.counts[kind] += 1;
    this.lastErrno = errno;
    this.reason ??= ioErrorReason(kind, errno);
  }

  clearErrorCounts(): void {
    const { counts } = this;
    counts.read = counts.write = counts.flush = counts.resync = counts.timeout = 0;
    this.lastErrno = 0;
  }

  countRecentReadError(nowMs: number): number {
    if (nowMs - this.errorWindowStartMs > HOUR_MS) {
      this.errorWindowStartMs = nowMs;
      this.recentReadErrors = 0;
    }
    this.recentReadErrors += 1;
    return this.recentReadErrors;
  }

  /** Records why the leg has failed, whether or not the mirror can eject it. */
  onFailure(reason: LegReason): void {
    this.reason = reason;
  }

  /** Adds an operator's decision to the reason for which the leg is already inactive. */
  onKeptOut(): void {
    this.reason = { code: 'failed-manually', previous: this.reason };
  }

  undoKeptOut(): void {
    assert(this.reason?.code === 'failed-manually', 'the leg was not kept out');
    this.reason = this.reason.previous ?? null;
  }

  /** Remembers a region with a read error, so that its repair can be reported. */
  awaitRepair(region: number, errno: number): void {
    // A disconnected disk fails every read, which says nothing about its sectors.
    if (errno !== ERRNO.ENODEV) this.damagedRegion = region;
  }

  onRepaired(): void {
    assert(this.damagedRegion >= 0, 'repaired a leg that has no damaged region');
    this.damagedRegion = -1;
  }

  onContactLost(): void {
    this.isUnreachable = true;
  }

  onContactRestored(): void {
    this.isUnreachable = false;
  }

  /** Only a re-add reverses this. */
  onTruncated(): void {
    this.isTruncated = true;
  }

  onFlushError(): void {
    this.pendingFlushErrors += 1;
  }

  onFlushErrorHandled(): void {
    assert(this.pendingFlushErrors > 0, 'D8: a flush error was handled twice');
    this.pendingFlushErrors -= 1;
  }

  /** Records that the leg is in sync again. */
  clearErrorStatus(): void {
    this.reason = null;
    this.lastErrno = 0;
  }

  /** Forgets the repairs beyond the end of a mirror that has shrunk to `regions`. */
  onShrunk(regions: number): void {
    if (this.damagedRegion >= regions) this.damagedRegion = -1;
    for (const region of this.unansweredRegions)
      if (region >= regions) this.unansweredRegions.delete(region);
  }

  /** Forgets what was concluded about the leg's previous device. */
  reset(isUnchanged: boolean): void {
    this.recentReadErrors = 0;
    if (!isUnchanged) this.damagedRegion = -1;
    this.unansweredRegions.clear();
    this.isTruncated = this.isUnreachable = false;
    this.clearErrorStatus();
  }
}

type AveragedOp = typeof REQ_OP.READ | typeof REQ_OP.WRITE;

/** How fast a leg responds. The read policy, slow-legs.ts and timeout.ts decide by these values. */
class LegLatency {
  /**
   * The average read and write latency, indexed by operation. A typed array avoids the heap
   * allocation that V8 may make for each floating-point value stored in a field.
   */
  private readonly avgLatencyMs = createFloats<AveragedOp>(2);
  /** The latency of flushes and of writes with FUA, which the averages leave out. */
  sync = new SyncLatency();
  history = createLatencyHistories();
  /** True if reads should avoid this leg because other legs are much faster (slow-legs.ts). */
  isSlow = false;
  pendingReads = 0;
  /** The sector that follows the latest client read that was sent to the leg, or -1. */
  nextReadSector = -1;
  /** True if the slow-leg monitor found a stalled bio at its last check. */
  hasStalledBio = false;
  /** The time of the leg's most recent response to any request. */
  lastResponseMs = -Infinity;
  lastClientReadMs = -Infinity;
  /** The last sample of the device's writeback progress counter (`BlockDevice.progress`). */
  private progress = 0;
  /** The time of that sample, or 0 if none has been taken. */
  progressPolledMs = 0;
  /** The time at which the underlying disk was last seen to make writeback progress. */
  lastProgressMs = 0;

  /** The moving average of the read latency, or 0 before the first measurement. */
  get readMs(): number {
    return this.avgLatencyMs[REQ_OP.READ];
  }

  /** The moving average of the write latency, or 0 before the first measurement. */
  get writeMs(): number {
    return this.avgLatencyMs[REQ_OP.WRITE];
  }

  /**
   * Adds a sample to the exponential moving average for `op` (READ or WRITE), with a weight of
   * 1/16. The sample is capped at four times the average, so that a single outlier has little
   * effect.
   */
  record(op: AveragedOp, latencyMs: number): void {
    const averageMs = this.avgLatencyMs[op];
    const stepMs = (Math.min(latencyMs, 4 * averageMs) - averageMs) / 16;
    const nextMs = averageMs === 0 ? latencyMs : averageMs + stepMs;
    this.avgLatencyMs[op] = Math.max(MIN_LATENCY_MS, nextMs);
  }

  beginRead(sector: number, sectors: number): void {
    this.nextReadSector = sector + sectors;
    this.pendingReads += 1;
  }

  finishRead(): void {
    assert(this.pendingReads > 0, 'a read of a leg finished twice');
    this.pendingReads -= 1;
  }

  /** Takes the bio instead of the sum, because V8 may allocate a computed floating-point argument. */
  onResponse(bio: { readonly submittedMs: number }, latencyMs: number): void {
    this.lastResponseMs = bio.submittedMs + latencyMs;
  }

  onClientRead(): void {
    this.lastClientReadMs = this.lastResponseMs;
  }

  /** Records a bio that has been in flight for `ageMs`, which is a lower bound of its latency. */
  onStall(operation: Exclude<SlowOperation, 'read'>, ageMs: number): void {
    this.hasStalledBio = true;
    if (operation === 'write') this.avgLatencyMs[REQ_OP.WRITE] = Math.max(this.writeMs, ageMs);
    else {
      const samples = this.sync.samples[operation];
      samples.stalledMs = Math.max(samples.stalledMs, ageMs);
    }
  }

  clearStalls(): void {
    this.hasStalledBio = false;
    for (const operation of SYNC_OPERATIONS) this.sync.samples[operation].stalledMs = 0;
  }

  /** Makes reads avoid the leg, and raises its read latency to at least `minReadMs`. */
  markSlow(minReadMs = 0): void {
    this.isSlow = true;
    this.avgLatencyMs[REQ_OP.READ] = Math.max(this.readMs, minReadMs);
  }

  /** Lets reads use the leg again. `readMs` replaces the average. */
  clearSlow(readMs = this.readMs): void {
    this.isSlow = false;
    this.avgLatencyMs[REQ_OP.READ] = readMs;
  }

  sampleProgress(progress: number, nowMs: number, timeoutMs: number): void {
    // Ignore a change of the progress counter if the previous sample is at least one timeout old,
    // because such a change does not show that the disk is making progress now.
    const isFirstSample = nowMs - this.progressPolledMs >= timeoutMs;
    if (!isFirstSample && progress !== this.progress) this.lastProgressMs = nowMs;
    this.progress = progress;
    this.progressPolledMs = nowMs;
  }

  /** Forgets the latency of the leg's previous device. */
  reset(): void {
    this.avgLatencyMs.fill(0);
    this.sync = new SyncLatency();
    this.history = createLatencyHistories();
    this.isSlow = false;
  }
}

/** The first `sectors` of a leg's checksums, which are still at their old place, `firstSector`. */
export interface ChecksumMove {
  readonly firstSector: number;
  sectors: number;
}

/** What the mirror knows about the superblock and bitmaps that are stored on a leg. */
class LegMetadataState {
  /**
   * True if assembly found that the bitmaps cover everything that the leg has missed (invariant
   * D1).
   */
  readonly canResyncFromBitmap: boolean;
  /**
   * True if the leg's content is arbitrary. The whole leg is then recorded as out of sync, and any
   * old metadata on it is wiped before the mirror writes its own. That wipe clears this flag,
   * although the resync is still to come.
   */
  needsWipe = false;
  /**
   * The generation of the last clearing of write-intent bits before the leg became inactive.
   * Regions whose bits were cleared after that are recorded in the leg's persistent out-of-sync
   * bitmap.
   */
  clearedWhenLeft = 0;
  /** An earlier value of `Leg.deviceSectors`, at which old metadata still has to be wiped, or 0. */
  oldDeviceSectors = 0;
  /** True if the mirror has grown since the leg became inactive, so that its trailer may lie in the data area. */
  hasMissedGrowth = false;
  /** See `Superblock.oldMetadata`. */
  oldMetadata: SectorRange | null;
  /** Set while the checksums follow the trailer to the new end of the device (../grow.ts). */
  checksumMove: ChecksumMove | null = null;
  /**
   * True if another host could assemble the mirror from this leg, because the leg's own superblock
   * may list the leg as in-sync. The loss of such a leg suspends I/O (fencing.ts). Cleared when the
   * leg stores a superblock that says otherwise, or when an operator tells the mirror to continue
   * without the leg.
   */
  mayStartAlone = false;
  /**
   * For a leg that had valid checksums when it was ejected for removal, the regions in which those
   * checksums may be out of date. Otherwise null.
   */
  outdatedChecksums: ReadonlyRegionBitset | null = null;

  constructor(options: MirrorLegOptions) {
    this.canResyncFromBitmap = options.canResyncFromBitmap ?? false;
    this.oldMetadata = options.oldMetadata ?? null;
  }

  /** Makes the superblock store wipe the leg's metadata before it writes its own. */
  requireWipe(): void {
    this.needsWipe = true;
  }

  onWiped(): void {
    this.needsWipe = false;
  }

  /** Records that a device of `deviceSectors` has grown, which leaves its old metadata behind. */
  onTrailerAbandoned(deviceSectors: number): void {
    this.oldDeviceSectors ||= deviceSectors;
  }

  onGrowthMissed(): void {
    this.hasMissedGrowth = true;
  }

  onOldTrailerWiped(): void {
    this.oldDeviceSectors = 0;
  }

  onEjected(clearedGeneration: number, outdatedChecksums: ReadonlyRegionBitset | null): void {
    this.clearedWhenLeft = clearedGeneration;
    this.hasMissedGrowth = false;
    this.outdatedChecksums = outdatedChecksums;
  }

  /**
   * Records that the leg's own superblock may list it as in-sync. `isShared` means that another host
   * can reach the leg.
   */
  onListedInSync(isShared: boolean): void {
    this.mayStartAlone = isShared;
  }

  /** Records that the leg's superblock or an operator rules out a start from this leg. */
  ruleOutStartAlone(): void {
    this.mayStartAlone = false;
  }

  /** Records that a growth has switched to a trailer at the new end of the device. */
  onTrailerMoved(oldMetadata: SectorRange, checksumMove: ChecksumMove | null): void {
    this.oldMetadata = oldMetadata;
    this.checksumMove = checksumMove;
  }

  endChecksumMove(): void {
    this.checksumMove = null;
  }

  forgetOldMetadata(): void {
    this.oldMetadata = null;
  }
}

/** Returns the status reason that describes an I/O error. */
export function ioErrorReason(operation: LegErrorKind, errno: number): LegReason {
  return { code: 'io-error', operation, errno: errnoName(errno) };
}

/**
 * Returns true for a disk without a command to zero a range, such as a SATA SSD, that zeroes by a discard
 * instead. The range has to be read back, and the former data can still return after a power cut.
 */
export function zeroesByDiscard({ device }: Leg): boolean {
  return device?.limits.slowZeroes === true && device.limits.discardZeroes;
}
