import { assert } from '../../base/assert.ts';
import type { Timer } from '../../base/ports.ts';
import { ERRNO } from '../../base/errno.ts';
import { sectorsToBytes } from '../../base/units.ts';
import { ResyncFlusher } from './flusher.ts';
import { listLegsIfAllUnreachable } from './copy-source.ts';
import { commitPromotions } from '../legs/membership.ts';
import type { Leg } from '../legs/leg.ts';
import { RegionBitset } from '../bitmap/bitset.ts';
import { RegionCopy, type CopyOutcome } from './region-copy.ts';
import { IDLE_QUEUE_DEPTH, type ResyncThrottle } from './throttle.ts';
import { ThroughputMeter } from './throughput.ts';
import type { Mirror, ResyncWaiter } from '../state.ts';
import { UnreadableRangeReport } from './unreadable-report.ts';

/** Longest piece of a region that is copied at once, without clients and with them. */
const CHUNK_BYTES = 2 ** 20;
const BUSY_CHUNK_BYTES = 2 ** 17;
/** Memory of all comparisons together, as far as pieces of 64 KiB allow. */
const COMPARE_MEMORY_BYTES = 2 ** 25;
const MIN_CHUNK_BYTES = 2 ** 16;
/** Regions that nobody could read are tried again after this. */
const RETRY_MS = 30_000;

export interface ResyncProgress {
  readonly doneBytes: number;
  readonly totalBytes: number;
  /** Of the last seconds; null before the first region, and while it is told to wait. */
  readonly bytesPerSecond: number | null;
  readonly etaSeconds: number | null;
  /** Told to wait; only what a read waits for is copied. */
  readonly paused: boolean;
}

/**
 * Heals: copies every region that an active leg lacks from a leg that is good for it, under an
 * exclusive claim on the region, and makes members of joining legs that lack nothing any more.
 */
export class Resync {
  private readonly mirror: Mirror;
  private readonly copies: RegionCopy[] = [];
  /** What nobody could read in this run. */
  readonly unreadable = new UnreadableRangeReport();
  /** Regions given up in this run: no good leg could read them, or a last member not write them. */
  private readonly failedRegions: RegionBitset;
  /** In doubt since a write or flush failed: what legs show there proves nothing about their platters. */
  private readonly needsRewrite: RegionBitset;
  private readonly throttle: ResyncThrottle;
  private readonly flusher: ResyncFlusher;
  private readonly speed = new ThroughputMeter();
  /** Reads that wait for regions in doubt: these come first. */
  private waiters: ResyncWaiter[] = [];
  private cursor = 0;
  private inFlight = 0;
  private running = false;
  /** Nobody has been told of this run: the one before it copied nothing, and perhaps this one does not either. */
  private isStartUnreported = false;
  private madeNoProgress = false;
  /** The blocks of which was said last that no leg can read them. */
  private reportedUnreadable = '';
  private isPromoting = false;
  /** It has failed: legs that lack nothing wait for the next try. */
  private isPromotionDeferred = false;
  /** Between `pause` and `resume`: nothing new is begun. */
  private paused = false;
  private readonly pauseCallbacks: (() => void)[] = [];
  /** What members show where an earlier run may have written last has been flushed. */
  private isInitialFlushDone = false;
  private isInitialFlushRunning = false;
  private retryTimer: Timer | null = null;
  /** The pace has told us to come back. */
  private throttleTimer: Timer | null = null;
  /** The operator's word: nothing is copied but what a read waits for. */
  private isPausedManually = false;
  private doneBytes = 0;

  constructor(mirror: Mirror, throttle: ResyncThrottle) {
    this.mirror = mirror;
    this.throttle = throttle;
    this.flusher = new ResyncFlusher(mirror);
    this.failedRegions = new RegionBitset(mirror.regions);
    this.needsRewrite = new RegionBitset(mirror.regions);
    for (let i = 0; i < IDLE_QUEUE_DEPTH; i += 1) this.copies.push(new RegionCopy(mirror, this));
  }

  /** Something was left out, and is tried again when its time has come. */
  get isRetryScheduled(): boolean {
    return this.retryTimer !== null;
  }

  /** Regions are in doubt for the sake of what a lone member may not keep. */
  get needsInitialFlush(): boolean {
    return !this.isInitialFlushDone;
  }

  get isRunning(): boolean {
    return this.running;
  }

  /** Something may need healing. */
  kick(): void {
    this.wakeWaiters();
    if (
      this.paused ||
      this.isPromoting ||
      this.mirror.limits.readOnly ||
      !this.ensureInitialFlush()
    )
      return;
    if (!this.running && this.findNextToCopy() >= 0) this.begin();
    this.startCopies();
    this.finishIfDone();
  }

  /** The operator's word: what was given up is tried now, and a hold is over. */
  resumeManually(): void {
    this.isPausedManually = false;
    this.retryNow();
  }

  pauseManually(): void {
    this.isPausedManually = true;
  }

  /** Takes over the operator's rate limits and pause from the resync of the mirror that this one replaces. */
  inheritSettings(previous: Resync): void {
    this.throttle.setLimits(previous.throttle.limits);
    this.isPausedManually = previous.isPausedManually;
  }

  /** When no region of the waiter's is in doubt any more, or one of them cannot be settled, it is told. */
  resyncOnDemand(waiter: ResyncWaiter): void {
    this.waiters.push(waiter);
    if (!this.ensureInitialFlush()) return;
    if (!this.running) this.begin();
    this.startCopies();
  }

  /** In doubt for nothing worse than an unclean stop: where members show the same, they are the same. */
  canCompare(region: number): boolean {
    return !this.needsRewrite.test(region) && !this.hasLostWritesIn(region);
  }

  /** Some member shows what it may not keep: it is written once more, the source too. */
  hasLostWritesIn(region: number): boolean {
    return this.mirror.legs.some(({ lostWrites }) => lostWrites.test(region));
  }

  /** How much of a region is moved at once: memory, and how long clients wait for a device, are bounded. */
  getChunkBytes(isComparing: boolean): number {
    const regionBytes = sectorsToBytes(this.mirror.regionSectors);
    const preferredBytes =
      this.throttle.queueDepth === IDLE_QUEUE_DEPTH ? CHUNK_BYTES : BUSY_CHUNK_BYTES;
    const chunkBytes = Math.min(preferredBytes, regionBytes);
    if (!isComparing) return chunkBytes;
    let maxBytes = COMPARE_MEMORY_BYTES / IDLE_QUEUE_DEPTH;
    while (maxBytes * this.mirror.legs.length > COMPARE_MEMORY_BYTES / IDLE_QUEUE_DEPTH)
      maxBytes /= 2;
    return Math.min(chunkBytes, Math.max(maxBytes, MIN_CHUNK_BYTES));
  }

  /** These regions have become doubtful just now: a copy of them under way settles nothing. */
  invalidateCopies(first: number, last: number): void {
    this.needsRewrite.setRange(first, last);
    for (const copy of this.copies) {
      if (copy.isBusy && first <= copy.region && copy.region <= last) copy.isInvalidated = true;
    }
  }

  /** A flush has failed on every member: what copies have written may be lost. */
  invalidateAllCopies(): void {
    for (const copy of this.copies) copy.isInvalidated = true;
  }

  /**
   * Nothing new is begun until `resume`, which never comes if the set ends; `done` when what is under way has ended. No
   * read of a client may be under way: it might need a copy.
   */
  pause(done: () => void): void {
    this.paused = true;
    this.retryTimer?.cancel();
    this.retryTimer = null;
    this.throttleTimer?.cancel();
    this.throttleTimer = null;
    this.pauseCallbacks.push(done);
    this.continueOrPause();
  }

  resume(): void {
    assert(
      this.paused && this.pauseCallbacks.length === 0,
      'resync was resumed before it had paused',
    );
    this.paused = false;
    this.retryNow();
  }

  /** null: nothing is being copied. */
  progress(): ResyncProgress | null {
    if (!this.running) return null;
    const remainingBytes = sectorsToBytes(this.countRemainingSectors());
    const { isPausedManually } = this;
    const speed = isPausedManually
      ? null
      : this.speed.bytesPerSecond(this.mirror.clock.nowMs(), this.doneBytes);
    return {
      doneBytes: this.doneBytes,
      totalBytes: this.doneBytes + remainingBytes,
      bytesPerSecond: speed,
      etaSeconds: speed === null || speed === 0 ? null : Math.ceil(remainingBytes / speed),
      paused: isPausedManually,
    };
  }

  /** A region has been written, so many bytes of data, and is not flushed. */
  onRegionWritten(bytes: number): void {
    this.flusher.onRegionCopied(bytes);
    if (this.flusher.flushIfDue(this.onFlushed)) this.inFlight += 1;
  }

  private readonly onFlushed = (failed: readonly Leg[]): void => {
    this.inFlight -= 1;
    for (const leg of failed) this.deferLegResync(leg);
    this.continueOrPause();
  };

  /** A copy has ended. */
  onCopyDone(copy: RegionCopy, outcome: CopyOutcome): void {
    this.inFlight -= 1;
    // What some leg can read of the region the others have by now.
    if (outcome !== 'again')
      for (const { unreadableRegions } of this.mirror.legs) unreadableRegions.clear(copy.region);
    if (outcome === 'healed') {
      if (!this.mirror.inconsistent.test(copy.region)) this.needsRewrite.clear(copy.region);
      this.doneBytes += sectorsToBytes(this.mirror.getRegionSectors(copy.region));
      this.speed.record(this.mirror.clock.nowMs(), this.doneBytes);
      this.reportStart();
    } else if (outcome === 'failed') {
      this.failedRegions.setRange(copy.region, copy.region);
      // So it is with all that is left, until the next try.
      if (listLegsIfAllUnreachable(this.mirror).length > 0) {
        for (const bits of this.listWorkByPriority()) this.failedRegions.addAll(bits);
      }
      this.failWaiters(copy.region);
    }
    this.wakeWaiters();
    if (this.paused) {
      this.continueOrPause();
      return;
    }
    this.startCopies();
    this.finishIfDone();
  }

  /**
   * True: what members show in regions in doubt is what a power cut leaves. A run that was killed while it
   * settled one may have left the result in a cache, over another that a client must not be told of after
   * this one. So a run that begins with regions in doubt flushes before it copies, compares or tells anything.
   */
  private ensureInitialFlush(): boolean {
    if (this.isInitialFlushDone || this.mirror.inconsistent.count === 0)
      this.isInitialFlushDone = true;
    else if (!this.isInitialFlushRunning) {
      this.isInitialFlushRunning = true;
      this.inFlight += 1;
      this.mirror.flush(() => this.onInitialFlushDone());
    }
    return this.isInitialFlushDone;
  }

  /** However it went: what a member has not kept is lost on it, or the member is out. */
  private onInitialFlushDone(): void {
    this.isInitialFlushDone = true;
    this.isInitialFlushRunning = false;
    this.inFlight -= 1;
    this.mirror.clearInconsistentIfSingleLeg();
    this.wakeWaiters();
    this.continueOrPause();
  }

  private begin(): void {
    this.running = true;
    this.throttle.reset();
    this.speed.reset(this.mirror.clock.nowMs(), 0);
    this.doneBytes = 0;
    this.cursor = 0;
    this.unreadable.clear();
    this.isStartUnreported = true;
    if (!this.madeNoProgress) this.reportStart();
  }

  private reportStart(): void {
    if (!this.isStartUnreported) return;
    this.isStartUnreported = false;
    this.mirror.emit({ kind: 'resync-started', leg: null });
  }

  private reportEnd(failedCount: number): void {
    const { unreadable, mirror } = this;
    if (unreadable.fingerprint !== this.reportedUnreadable) this.reportStart();
    if (this.isStartUnreported) return;
    this.reportedUnreadable = unreadable.fingerprint;
    mirror.emit({
      kind: 'resync-finished',
      leg: null,
      ...unreadable.outcome(failedCount, listLegsIfAllUnreachable(mirror)),
    });
  }

  private startCopies(): void {
    if (!this.running || this.paused) return;
    for (const copy of this.copies) {
      if (copy.isBusy) continue;
      // What a read waits for is foreground: no pace holds it.
      const region = this.pickDemandedRegion() ?? this.pickThrottledRegion();
      if (region === null) return;
      this.inFlight += 1;
      copy.start(region);
    }
  }

  /** A region in doubt for which a read waits; null: none. */
  private pickDemandedRegion(): number | null {
    const region = this.findDemandedRegion();
    return region < 0 ? null : region;
  }

  /** The next region to heal, if it is time; null: none, or not now. */
  private pickThrottledRegion(): number | null {
    if (
      this.isPausedManually ||
      this.throttleTimer !== null ||
      this.inFlight >= this.throttle.queueDepth
    )
      return null;
    if (this.flusher.mustWait) return null;
    // A leg that lacks nothing any more counts first: the others may take hours.
    if (this.canPromote()) return null;
    const region = this.findNextToCopy();
    if (region < 0) return null;
    const waitMs = this.throttle.reserve(this.estimateCostBytes(region));
    if (waitMs > 0) {
      this.throttleTimer = this.mirror.clock.after(waitMs, () => {
        this.throttleTimer = null;
        this.startCopies();
        this.finishIfDone();
      });
      return null;
    }
    this.cursor = region + 1;
    return region;
  }

  /** A hole that is only asked for costs next to nothing: a set of many is filled at once. */
  private estimateCostBytes(region: number): number {
    const isHole =
      this.mirror.dirtyLog.readsZeros(region) &&
      this.mirror.legs.every(
        ({ isActive, outOfSync, device }) =>
          !isActive || !outOfSync.test(region) || (device?.limits.maxWriteZeroesSectors ?? 0) > 0,
      );
    return isHole ? 1 : sectorsToBytes(this.mirror.getRegionSectors(region));
  }

  /** Reads whose regions are settled go on. */
  private wakeWaiters(): void {
    if (this.waiters.length === 0) return;
    const waiting = this.waiters;
    this.waiters = [];
    for (const waiter of waiting) {
      if (this.mirror.inconsistent.anyInRange(waiter.firstRegion, waiter.lastRegion))
        this.waiters.push(waiter);
      else waiter.onResynced(ERRNO.OK);
    }
  }

  /** The region cannot be settled: no member can read all of it, so nobody is told what it holds. */
  private failWaiters(region: number): void {
    const waiting = this.waiters;
    this.waiters = [];
    for (const waiter of waiting) {
      const overlapsRegion = waiter.firstRegion <= region && region <= waiter.lastRegion;
      if (overlapsRegion && this.mirror.inconsistent.test(region)) waiter.onResynced(ERRNO.EIO);
      else this.waiters.push(waiter);
    }
  }

  /** A region in doubt for which a read waits, even one that was given up; -1: none. */
  private findDemandedRegion(): number {
    for (const { firstRegion, lastRegion } of this.waiters) {
      let region = this.mirror.inconsistent.next(firstRegion);
      while (region >= 0 && region <= lastRegion && this.isCopying(region)) {
        region = this.mirror.inconsistent.next(region + 1);
      }
      if (region >= 0 && region <= lastRegion) return region;
    }
    return -1;
  }

  private isCopying(region: number): boolean {
    return this.copies.some((copy) => copy.isBusy && copy.region === region);
  }

  /** From the cursor on, then from the start; not what is being copied or was given up. */
  private findNextToCopy(): number {
    for (const bits of this.listWorkByPriority()) {
      if (bits.count === 0) continue;
      for (const from of [this.cursor, 0]) {
        for (let region = bits.next(from); region >= 0; region = bits.next(region + 1)) {
          if (!this.isCopying(region) && !this.failedRegions.test(region)) return region;
        }
      }
    }
    return -1;
  }

  /**
   * First what a member could not read: one more failure would lose it. Then what is in doubt; then what
   * the leg lacks that lacks the least, so that it is a copy soon.
   */
  private listWorkByPriority(): readonly RegionBitset[] {
    const activeLegs = this.mirror.legs.filter(({ isActive }) => isActive);
    const inSyncLegs = activeLegs.filter(({ state }) => state === 'in-sync');
    const resyncingLegs = activeLegs.filter(({ state }) => state === 'resyncing');
    resyncingLegs.sort((a, b) => a.outOfSync.count - b.outOfSync.count);
    return [
      ...inSyncLegs.map(({ outOfSync }) => outOfSync),
      this.mirror.inconsistent,
      ...activeLegs.map(({ lostWrites }) => lostWrites),
      ...resyncingLegs.map(({ outOfSync }) => outOfSync),
    ];
  }

  /** The first region at `from` or above that is in doubt or lacking somewhere; -1: none. */
  private findNextOutOfSync(from: number): number {
    let best = this.mirror.inconsistent.next(from);
    for (const leg of this.mirror.legs) {
      if (!leg.isActive) continue;
      best = minRegion(best, leg.outOfSync.next(from));
      best = minRegion(best, leg.lostWrites.next(from));
    }
    return best;
  }

  private canPromote(): boolean {
    return !this.isPromotionDeferred && this.mirror.legs.some((leg) => leg.isReadyForPromotion);
  }

  private finishIfDone(): void {
    if (this.inFlight > 0 || this.throttleTimer !== null) return;
    if (this.canPromote()) {
      this.promoteResyncedLegs();
      return;
    }
    const isPromotionPending = this.mirror.legs.some(
      (leg) => leg.isReadyForPromotion || leg.promotionGeneration > 0,
    );
    if (this.hasPausedWork() || isPromotionPending || !this.running) return;
    this.running = false;
    for (const copy of this.copies) copy.freeBuffers();
    const failedCount = this.failedRegions.count;
    this.madeNoProgress = failedCount > 0 && this.doneBytes === 0;
    for (const leg of this.madeNoProgress ? [] : this.mirror.legs) {
      if (leg.reportedState === 'in-sync' && leg.reason !== null && !leg.isUnreachable)
        this.mirror.markRecovered(leg);
    }
    this.reportEnd(failedCount);
    if (!this.isRetryScheduled) this.mirror.writebackErrors.clearLostFlag(this.mirror);
    if (failedCount > 0) this.retryLater();
  }

  /** Regions that are only waiting for the end of a hold. */
  private hasPausedWork(): boolean {
    return this.running && this.isPausedManually && this.findNextToCopy() >= 0;
  }

  /** Durable before believed: the joining legs are flushed first. */
  private promoteResyncedLegs(): void {
    this.isPromoting = true;
    this.inFlight += 1;
    // Not a leg that joins while this is under way: neither the log nor the flush was sent to it.
    const readyLegs = this.mirror.legs.filter((leg) => leg.isReadyForPromotion);
    const prepared = readyLegs.map((leg) => ({ leg, joins: leg.reAddCount }));
    this.mirror.preparePromotion((errno) => {
      this.isPromoting = false;
      this.inFlight -= 1;
      for (const { leg, joins: reAddCount } of prepared) {
        if (leg.reAddCount !== reAddCount || leg.state !== 'resyncing') continue;
        if (leg.outOfSync.count > 0) {
          this.deferLegResync(leg);
        } else if (errno === 0) this.mirror.promoteToInSync(leg);
      }
      this.isPromotionDeferred = errno !== 0;
      if (this.isPromotionDeferred) this.retryLater();
      this.continueOrPause();
    });
  }

  /** It has failed to flush, and stays (I10): filled at once it would fail again, and for ever. */
  private deferLegResync({ outOfSync }: Leg): void {
    this.failedRegions.addAll(outOfSync);
    this.retryLater();
  }

  /** What has failed now will most likely fail at once again. */
  retryLater(): void {
    if (this.paused) return;
    this.retryTimer ??= this.mirror.clock.after(RETRY_MS, () => {
      this.retryNow();
    });
  }

  /** Also what has failed a moment ago. */
  retryNow(): void {
    this.retryTimer?.cancel();
    this.retryTimer = null;
    this.isPromotionDeferred = false;
    this.failedRegions.clearAll();
    commitPromotions(this.mirror);
    this.kick();
    if (!this.running && !this.paused) this.mirror.writebackErrors.clearLostFlag(this.mirror);
  }

  /** Something has ended. */
  private continueOrPause(): void {
    if (!this.paused) this.kick();
    else if (this.inFlight === 0) for (const done of this.pauseCallbacks.splice(0)) done();
  }

  private countRemainingSectors(): number {
    let sectors = 0;
    for (
      let region = this.findNextOutOfSync(0);
      region >= 0;
      region = this.findNextOutOfSync(region + 1)
    ) {
      sectors += this.mirror.getRegionSectors(region);
    }
    return sectors;
  }
}

/** The smaller of two regions; -1 is none. */
function minRegion(a: number, b: number): number {
  if (a < 0 || b < 0) return Math.max(a, b);
  return Math.min(a, b);
}
