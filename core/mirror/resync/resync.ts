/*
 * The resync of a RAID 1 mirror: decides which regions to copy and when, and promotes legs that
 * have caught up. region-copy.ts copies a single region, and README.md lists the rules.
 *
 * Terms:
 *
 * - A region is inconsistent if the in-sync legs may differ, after a crash or a failed write. A
 *   read or scrub of such a region waits for its resync (invariant I6), and is called a waiter.
 * - A run lasts from the discovery of work until every region has been copied or has failed. It is
 *   reported with the events `resync-started` and `resync-finished`. Failed regions are retried in
 *   a later run.
 */

import { listLegsIfAllUnreachable } from '../legs/heartbeat.ts';
import type { ResyncStatus } from '../../base/status.ts';
import { assert } from '../../base/assert.ts';
import type { Timer } from '../../base/ports.ts';
import { ERRNO } from '../../base/errno.ts';
import { sectorsToBytes } from '../../base/units.ts';
import { runTaskNow } from '../../block/task.ts';
import { eraseForeignData } from './foreign-data.ts';
import { ResyncObstacles } from './obstacles.ts';
import { RebuildOrder } from './rebuild-order.ts';
import { ResyncFlusher } from './flusher.ts';
import { UnreadableRangeReport } from './copy-source.ts';
import { commitPromotions } from '../legs/membership.ts';
import type { Leg } from '../legs/leg.ts';
import { RegionBitset, type ReadonlyRegionBitset } from '../bitset.ts';
import type { CopyMethod } from './copy-plan.ts';
import { RegionCopy, type CopyOutcome } from './region-copy.ts';
import { CLIENT_SHARE, type ResyncThrottle } from '../background/throttle.ts';
import { ThroughputMeter } from '../background/throughput.ts';
import {
  MAX_REGIONS_IN_FLIGHT,
  planTransfers,
  type TransferPlan,
} from '../background/transfer-plan.ts';
import type { ResyncContext, ResyncWaiter } from '../state.ts';
import { MAX_QUERY_SECTORS } from '../../block/extent.ts';

/** If zeroing a run of regions takes less time than this, the next run may be twice as long. */
const FAST_ZEROING_MS = 50;
const RETRY_MS = 30_000;

/** Schedules the region copies of one mirror. */
export class Resync {
  private readonly mirror: ResyncContext;
  private readonly copies: RegionCopy[] = [];
  readonly unreadable = new UnreadableRangeReport();
  readonly obstacles = new ResyncObstacles();
  /**
   * The regions that are skipped until the next retry, because their copy failed. For example, no
   * leg could read them, or a write failed on a leg that the mirror cannot do without.
   */
  private readonly failedRegions: RegionBitset;
  /**
   * The regions that became inconsistent through a failed write or flush. Comparing the legs is not
   * enough there, because the data that a leg returns may not be durable.
   */
  private readonly needsRewrite: RegionBitset;
  private readonly throttle: ResyncThrottle;
  private readonly flusher: ResyncFlusher;
  private readonly order: RebuildOrder;
  private readonly speed = new ThroughputMeter();
  /** The reads and scrubs that wait for inconsistent regions. Their regions are copied first. */
  private waiters: ResyncWaiter[] = [];
  private cursor = 0;
  /** The number of unwritten regions that the next copy may cover. */
  private maxUnwritten = 1;
  /** The number of copies, flushes and promotions in progress. */
  private inFlight = 0;
  private running = false;
  /**
   * True if `resync-started` has not been emitted for this run. After a run in which every region
   * failed, the event is delayed until a region is copied or the unreadable ranges change, so that
   * futile retries do not flood the event log.
   */
  private isStartUnreported = false;
  private madeNoProgress = false;
  /**
   * The unreadable ranges of the last `resync-finished` event, as a string for detecting changes.
   */
  private reportedUnreadable = '';
  private isPromoting = false;
  /** True if the last promotion failed, so that the next attempt waits for the retry timer. */
  private isPromotionDeferred = false;
  private paused = false;
  private readonly pauseCallbacks: (() => void)[] = [];
  /** True once `ensureInitialFlush` has flushed the legs or has found that unnecessary. */
  private isInitialFlushDone = false;
  private isInitialFlushRunning = false;
  private retryTimer: Timer | null = null;
  private throttleTimer: Timer | null = null;
  /**
   * True if the administrator has paused the resync. Only regions that a waiter needs are then
   * copied.
   */
  private isPausedManually = false;
  private doneBytes = 0;

  constructor(mirror: ResyncContext, throttle: ResyncThrottle) {
    this.mirror = mirror;
    this.throttle = throttle;
    this.flusher = new ResyncFlusher(mirror);
    this.order = new RebuildOrder(mirror);
    this.failedRegions = new RegionBitset(mirror.regions);
    this.needsRewrite = new RegionBitset(mirror.regions);
    this.resetWorkers();
  }

  /** Creates the copy objects, which refer to the mirror's checksums. None may be in progress. */
  resetWorkers(): void {
    assert(this.inFlight === 0, 'the resync was reset while it was busy');
    for (const copy of this.copies.splice(0)) copy.freeBuffers();
    for (let i = 0; i < MAX_REGIONS_IN_FLIGHT; i += 1)
      this.copies.push(new RegionCopy(this.mirror, this));
  }

  get isRetryScheduled(): boolean {
    return this.retryTimer !== null;
  }

  /**
   * True until the flush that precedes the first copy (`ensureInitialFlush`) is done. Until then,
   * regions must stay inconsistent even with a single in-sync leg, because that leg's data may not
   * be durable.
   */
  get needsInitialFlush(): boolean {
    return !this.isInitialFlushDone;
  }

  get isRunning(): boolean {
    return this.running;
  }

  /**
   * Releases the waiters whose regions are consistent, and then starts copies or a promotion, or
   * ends the run. No work starts during a pause or a promotion, before the initial flush is done,
   * or on a read-only mirror. Call this after any change that may require a copy or a promotion, or
   * that may release a waiter.
   */
  kick(): void {
    this.wakeWaiters();
    if (
      this.paused ||
      this.isPromoting ||
      this.mirror.limits.readOnly ||
      !this.ensureInitialFlush()
    )
      return;
    this.mirror.zeroing.relieveResyncingLegs();
    if (!this.running && this.findNextToCopy() >= 0) this.begin();
    this.startCopies();
    this.finishIfDone();
    if (!this.running) this.startOtherWork();
  }

  /** Starts the background tasks that give way to a resync. */
  private startOtherWork(): void {
    this.mirror.checksums?.kick();
    this.mirror.zeroing.kick();
  }

  /** Ends a manual pause, and retries all failed work immediately. */
  resumeManually(): void {
    this.isPausedManually = false;
    this.retryNow();
  }

  /**
   * Stops background copying until `resumeManually`. Copies in progress finish, and regions that a
   * waiter needs are still copied.
   */
  pauseManually(): void {
    this.isPausedManually = true;
  }

  resize(regions: number): void {
    this.failedRegions.resize(regions);
    this.needsRewrite.resize(regions);
    this.obstacles.clear();
  }

  resyncOnDemand(waiter: ResyncWaiter): void {
    this.waiters.push(waiter);
    this.copyDemandedRegions();
  }

  private copyDemandedRegions(): void {
    if (!this.ensureInitialFlush()) return;
    if (!this.running) this.begin();
    this.startCopies();
  }

  /**
   * Returns true if comparing the legs is enough for this inconsistent region, because no write or
   * flush has failed there.
   */
  canCompare(region: number): boolean {
    return !this.needsRewrite.test(region) && !this.mirror.regionStates.hasLostWritesIn(region);
  }

  planTransfers(isComparing: boolean): TransferPlan {
    const { regionSectors, legs } = this.mirror;
    return planTransfers(sectorsToBytes(regionSectors), isComparing ? legs.length : 1);
  }

  getChunkBytes(isComparing: boolean): number {
    return this.planTransfers(isComparing).chunkBytes;
  }

  /**
   * Records that a write to the regions `first` to `last` (inclusive) has failed. They must be
   * rewritten instead of compared, and copies in progress there must not mark them as resynced.
   */
  invalidateCopies(first: number, last: number): void {
    this.needsRewrite.setRange(first, last);
    for (const copy of this.copies) {
      if (first <= copy.lastRegion && copy.region <= last) copy.invalidate();
    }
  }

  invalidateAllCopies(): void {
    this.flusher.resetLimit();
    for (const copy of this.copies) copy.invalidate();
  }

  /**
   * Starts no background work until `resume`, and calls `done` once nothing is in progress. Regions
   * that a waiter needs are still copied. A mirror that stops never calls `resume`.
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

  /** Ends a pause, even one that has not completed, and retries all failed work. */
  resume(): void {
    this.pauseCallbacks.length = 0;
    this.paused = false;
    this.retryNow();
  }

  /** Returns the progress of the current run, or null if there is none. */
  progress(): ResyncStatus | null {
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

  onRegionWritten(bytes: number): void {
    this.flusher.onRegionCopied(bytes);
    if (this.flusher.flushIfDue(this.onFlushed)) this.inFlight += 1;
  }

  private readonly onFlushed = (failed: readonly Leg[]): void => {
    this.inFlight -= 1;
    for (const leg of failed) this.deferLegResync(leg);
    this.continueOrPause();
  };

  /**
   * Records the outcome of a copy, notifies the waiters, and starts further copies. A failed region
   * is skipped until the next retry, and its waiters receive EIO if the region is still
   * inconsistent. If all in-sync legs are unreachable, all remaining regions are skipped too.
   */
  onCopyDone(copy: RegionCopy, outcome: CopyOutcome, method: CopyMethod): void {
    this.inFlight -= 1;
    if (copy.skippedSectors > 0) this.refundHoles(copy.skippedSectors);
    if (method === 'zero') this.adaptZeroing(copy);
    if (method === 'zero' && outcome === 'resynced') this.order.onZeroed(copy);
    for (let { region } = copy; outcome !== 'again' && region <= copy.lastRegion; region += 1) {
      this.mirror.regionStates.onCopyEnded(region);
      if (outcome === 'failed') continue;
      if (!this.mirror.regionStates.inconsistent.test(region)) this.needsRewrite.clear(region);
      this.doneBytes += sectorsToBytes(this.mirror.getRegionSectors(region));
    }
    if (outcome === 'resynced') {
      this.obstacles.set(copy.region, []);
      this.speed.record(this.mirror.clock.nowMs(), this.doneBytes);
      this.reportStart();
    } else if (outcome === 'failed') {
      this.failedRegions.setRange(copy.region, copy.region);
      this.obstacles.set(copy.region, copy.unreadableBlocks);
      // Without a reachable source all remaining regions would fail too, so skip them until the
      // next retry.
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

  private adaptZeroing({ region, lastRegion, startMs }: RegionCopy): void {
    const factor = this.mirror.clock.nowMs() - startMs < FAST_ZEROING_MS ? 2 : 0.5;
    const limit = MAX_QUERY_SECTORS / this.mirror.regionSectors;
    this.maxUnwritten = Math.ceil(Math.min(limit, (lastRegion - region + 1) * factor));
  }

  /** Returns how many regions a copy may cover at most, if it starts at `region`. */
  private chooseCopyLimit(region: number): number {
    const ahead = this.copies.filter((copy) => copy.isBusy && copy.region > region);
    const isCheap = this.failedRegions.count === 0 && this.needsOnlyZeroing(region);
    return Math.min(isCheap ? this.maxUnwritten : 1, ...ahead.map((copy) => copy.region - region));
  }

  /**
   * Takes back the throttle's charge for holes that a comparison has skipped, and ends any delay
   * that the charge has caused. After a crash under load, terabytes of holes can be dirty.
   */
  private refundHoles(sectors: number): void {
    this.throttle.charge(-sectorsToBytes(sectors));
    this.throttleTimer?.cancel();
    this.throttleTimer = null;
  }

  /**
   * Returns true if copying may start. If the mirror started with inconsistent regions, the first
   * call starts a flush of all legs, and the result is false until that flush has completed.
   *
   * The previous daemon may have been killed while it resynced such a region, leaving new data in a
   * leg's cache and old data on its disk. The legs would compare equal, and a power failure could
   * later bring back the old data after a client has read the new (invariant I6).
   */
  private ensureInitialFlush(): boolean {
    if (this.isInitialFlushDone || this.mirror.regionStates.inconsistent.count === 0)
      this.isInitialFlushDone = true;
    else if (!this.isInitialFlushRunning) {
      this.isInitialFlushRunning = true;
      this.inFlight += 1;
      this.mirror.flush(() => this.onInitialFlushDone());
    }
    return this.isInitialFlushDone;
  }

  /**
   * Continues after the initial flush. The result is ignored, because the flush path has already
   * marked the affected legs as failed or recorded their lost writes. If only one leg is in sync,
   * no region is inconsistent any more, and the waiters are released.
   */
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
    this.maxUnwritten = 1;
    this.order.reset();
    this.unreadable.clear();
    this.isStartUnreported = true;
    if (!this.madeNoProgress) this.reportStart();
  }

  private reportStart(): void {
    if (!this.isStartUnreported) return;
    this.isStartUnreported = false;
    this.mirror.emit({ kind: 'resync-started', leg: null });
  }

  /**
   * Emits `resync-finished`. A run whose start was never reported stays silent, unless the
   * unreadable ranges have changed.
   */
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
    if (!this.running) return;
    const plan = this.planTransfers(this.mirror.regionStates.inconsistent.count > 0);
    for (const copy of this.copies.slice(0, plan.maxRegions)) {
      if (copy.isBusy) continue;
      // Pick a region that a request waits for first, and bypass the throttle for it, because such
      // a region is foreground work.
      const region = this.pickDemandedRegion() ?? this.pickThrottledRegion(plan);
      if (region === null) return;
      this.inFlight += 1;
      copy.start(region, this.chooseCopyLimit(region));
      if (this.cursor === region + 1) this.cursor = copy.lastRegion + 1;
    }
  }

  private pickDemandedRegion(): number | null {
    const region = this.findDemandedRegion();
    return region < 0 ? null : region;
  }

  private pickThrottledRegion(plan: TransferPlan): number | null {
    if (
      this.paused ||
      this.isPausedManually ||
      this.throttleTimer !== null ||
      this.copies.filter(({ isBusy }) => isBusy).length >= this.throttle.chooseQueueDepth(plan)
    )
      return null;
    if (this.flusher.mustWait) return null;
    // Start no more copies if a leg is ready for promotion, because a promotion starts only when no
    // copy is in progress. The leg could otherwise wait hours for the other legs to finish.
    if (this.canPromote()) return null;
    const region = this.findNextToCopy();
    if (region < 0) return null;
    const waitMs = this.throttle.reserve(this.estimateCostBytes(region), CLIENT_SHARE.RESYNC);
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

  /**
   * Returns the bytes to charge to the throttle for a region. A never-written region that all
   * targets can fill with WRITE_ZEROES is almost free, so that a mostly empty mirror resyncs
   * quickly.
   */
  private estimateCostBytes(region: number): number {
    return this.needsOnlyZeroing(region) ? 1 : sectorsToBytes(this.mirror.getRegionSectors(region));
  }

  private needsOnlyZeroing(region: number): boolean {
    return (
      this.mirror.dirtyLog.readsZeros(region) &&
      this.mirror.legs.every(
        (leg) =>
          !leg.isActive ||
          !leg.outOfSync.test(region) ||
          leg.attachedDevice.limits.maxWriteZeroesSectors > 0,
      )
    );
  }

  private wakeWaiters(): void {
    if (this.waiters.length === 0) return;
    const waiting = this.waiters;
    this.waiters = [];
    for (const waiter of waiting) {
      if (this.mirror.regionStates.inconsistent.anyInRange(waiter.firstRegion, waiter.lastRegion))
        this.waiters.push(waiter);
      else waiter.onResynced(ERRNO.OK);
    }
  }

  /**
   * Fails with EIO the waiters that need this region, if the region is still inconsistent after a
   * failed copy. Its data must not be returned, because two reads could then differ.
   */
  private failWaiters(region: number): void {
    const waiting = this.waiters;
    this.waiters = [];
    for (const waiter of waiting) {
      const overlapsRegion = waiter.firstRegion <= region && region <= waiter.lastRegion;
      if (overlapsRegion && this.mirror.regionStates.inconsistent.test(region))
        waiter.onResynced(ERRNO.EIO);
      else this.waiters.push(waiter);
    }
  }

  /**
   * Returns an inconsistent region that a waiter needs and that is not being copied, or -1. Unlike
   * background copying, this includes regions that have failed before.
   */
  private findDemandedRegion(): number {
    for (const { firstRegion, lastRegion } of this.waiters) {
      let region = this.mirror.regionStates.inconsistent.next(firstRegion);
      while (region >= 0 && region <= lastRegion && this.isCopying(region)) {
        region = this.mirror.regionStates.inconsistent.next(region + 1);
      }
      if (region >= 0 && region <= lastRegion) return region;
    }
    return -1;
  }

  private isCopying(region: number): boolean {
    return this.copies.some(
      (copy) => copy.isBusy && copy.region <= region && region <= copy.lastRegion,
    );
  }

  private findNextToCopy(): number {
    const region = this.findInOrder();
    if (region >= 0 || !this.order.finishWrittenRegions()) return region;
    this.cursor = 0;
    return this.findInOrder();
  }

  private findInOrder(): number {
    for (const bits of this.listWorkByPriority()) {
      if (bits.count === 0) continue;
      const skipsUnwritten = this.order.skipsUnwritten(bits);
      for (const from of [this.cursor, 0]) {
        for (let region = bits.next(from); region >= 0; region = bits.next(region + 1)) {
          if (skipsUnwritten && this.mirror.dirtyLog.readsZeros(region)) continue;
          if (!this.isCopying(region) && !this.failedRegions.test(region)) return region;
        }
      }
    }
    return -1;
  }

  /**
   * Returns the bitmaps of regions to copy, the most urgent first:
   *
   * 1. Regions that an in-sync leg failed to read, because one more failure could lose their data.
   * 2. Inconsistent regions.
   * 3. Regions with lost writes.
   * 4. The out-of-sync regions of resyncing legs. The leg with the fewest comes first, so that
   *    redundancy returns as early as possible.
   */
  private listWorkByPriority(): readonly ReadonlyRegionBitset[] {
    const activeLegs = this.mirror.legs.filter(({ isActive }) => isActive);
    const inSyncLegs = activeLegs.filter(({ state }) => state === 'in-sync');
    const resyncingLegs = activeLegs.filter(({ state }) => state === 'resyncing');
    resyncingLegs.sort((a, b) => a.outOfSync.count - b.outOfSync.count);
    return [
      ...inSyncLegs.map(({ outOfSync }) => outOfSync),
      this.mirror.regionStates.inconsistent,
      ...activeLegs.map(({ lostWrites }) => lostWrites),
      ...resyncingLegs.map(({ outOfSync }) => outOfSync),
    ];
  }

  private canPromote(): boolean {
    return !this.isPromotionDeferred && this.mirror.legs.some((leg) => leg.isReadyForPromotion);
  }

  private finishIfDone(): void {
    this.mirror.legErrors.finishEvacuations();
    if (this.inFlight > 0 || this.throttleTimer !== null) return;
    if (this.canPromote()) {
      this.promoteResyncedLegs();
      return;
    }
    const isPromotionPending = this.mirror.legs.some(
      (leg) => leg.isReadyForPromotion || leg.membership.phase === 'promoting',
    );
    if (this.hasPausedWork() || isPromotionPending || !this.running) return;
    this.running = false;
    for (const copy of this.copies) copy.freeBuffers();
    this.obstacles.finishRun((region) => this.failedRegions.test(region) && !this.mirror.isBroken);
    const failedCount = this.failedRegions.count;
    this.madeNoProgress = failedCount > 0 && this.doneBytes === 0;
    for (const leg of this.madeNoProgress ? [] : this.mirror.legs) {
      if (
        leg.reportedState === 'in-sync' &&
        leg.health.reason !== null &&
        !leg.awaitsCheck &&
        !leg.health.isUnreachable
      )
        this.mirror.transitions.markRecovered(leg);
    }
    this.reportEnd(failedCount);
    this.startOtherWork();
    if (!this.isRetryScheduled) this.mirror.writebackErrors.clearLostFlag(this.mirror);
    if (failedCount > 0) this.retryLater();
  }

  private hasPausedWork(): boolean {
    return this.running && this.isPausedManually && this.findNextToCopy() >= 0;
  }

  /**
   * Writes the bitmaps to the fully resynced legs, flushes them, and then promotes them. The flush
   * comes first because an in-sync leg must hold all flushed data durably (invariant I4). After an
   * error, or for a leg that has gone out of sync again or lost its checksums, the next attempt waits
   * for the retry timer.
   */
  private promoteResyncedLegs(): void {
    this.isPromoting = true;
    this.inFlight += 1;
    // Exclude legs that are re-added or become ready in the meantime, because they may have missed
    // the bitmap write or the flush.
    const readyLegs = this.mirror.legs.filter((leg) => leg.isReadyForPromotion);
    const prepared = readyLegs.map((leg) => ({ leg, reAddCount: leg.reAddCount }));
    const promote = (errno: number): void => {
      this.isPromoting = false;
      this.inFlight -= 1;
      this.isPromotionDeferred = errno !== 0;
      for (const { leg, reAddCount } of prepared) {
        if (leg.reAddCount !== reAddCount || leg.membership.phase !== 'resyncing') continue;
        if (leg.outOfSync.count > 0) this.deferLegResync(leg);
        else if (errno === 0 && (this.mirror.checksums?.isReadyForPromotion(leg) ?? true))
          this.mirror.transitions.promoteToInSync(leg);
        else this.isPromotionDeferred = true;
      }
      if (this.isPromotionDeferred) this.retryLater();
      this.continueOrPause();
    };
    runTaskNow(eraseForeignData(this.mirror, readyLegs), (errno) => {
      if (errno === ERRNO.OK) this.mirror.preparePromotion(promote);
      else promote(errno);
    });
  }

  /**
   * Postpones the resync of a leg that failed a flush but was not marked as failed, because no
   * other leg has some of its data (invariant I10). An immediate resync would probably fail again,
   * in an endless loop.
   */
  private deferLegResync({ outOfSync }: Leg): void {
    this.failedRegions.addAll(outOfSync);
    this.retryLater();
  }

  retryLater(): void {
    if (this.paused) return;
    this.retryTimer ??= this.mirror.clock.after(RETRY_MS, () => {
      this.retryNow();
    });
  }

  /**
   * Retries all failed work immediately: regions, promotions, and the superblock updates that
   * record promotions or clear the lost-writes flag.
   */
  retryNow(): void {
    this.retryTimer?.cancel();
    this.retryTimer = null;
    this.isPromotionDeferred = false;
    this.failedRegions.clearAll();
    commitPromotions(this.mirror);
    this.kick();
    if (!this.running && !this.paused) this.mirror.writebackErrors.clearLostFlag(this.mirror);
  }

  private continueOrPause(): void {
    if (!this.paused) {
      this.kick();
      return;
    }
    if (this.waiters.length > 0) this.copyDemandedRegions();
    if (this.inFlight === 0) for (const done of this.pauseCallbacks.splice(0)) done();
  }

  private countRemainingSectors(): number {
    const { regions, regionSectors, sectors } = this.mirror;
    const remaining = new RegionBitset(regions);
    for (const bits of this.listWorkByPriority()) remaining.addAll(bits);
    const beyondEnd = remaining.test(regions - 1) ? regions * regionSectors - sectors : 0;
    return remaining.count * regionSectors - beyondEnd;
  }
}
