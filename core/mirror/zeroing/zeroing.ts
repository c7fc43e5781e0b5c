/*
 * Zeroes the space that a command has left unzeroed: at once where a client writes, and in the background
 * elsewhere. README.md lists the rules.
 */

import { getItem } from '../../base/assert.ts';
import { ERRNO, errnoName } from '../../base/errno.ts';
import type { Timer } from '../../base/ports.ts';
import type { ZeroingStatus } from '../../base/status.ts';
import { sectorsFloor, sectorsToBytes } from '../../base/units.ts';
import type { Bio } from '../../block/bio.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import { awaitCallback, startTask, type Task } from '../../block/task.ts';
import { CLIENT_SHARE } from '../background/throttle.ts';
import { ThroughputMeter } from '../background/throughput.ts';
import { UNZEROED } from '../format/bitmap-format.ts';
import { zeroesByDiscard, type Leg } from '../legs/leg.ts';
import type { ZeroingContext, ZeroingWaiter } from '../state.ts';
import { ZeroingBatch } from './batch.ts';
import { BlankRegions } from './blank-regions.ts';
import { isTooSlow, type ZeroingProgress } from './policy.ts';
import { ZeroWriter } from './zero-writer.ts';

/** The limits of one batch in the background, which is the work that a crash can undo. */
const MAX_BATCH_MS = 5000;
const MAX_BATCH_REGIONS = 2 ** 14;
/** The most that is zeroed ahead of a sequential writer, which then shares one flush among many writes. */
const MAX_AHEAD_SECTORS = sectorsFloor(32 * 2 ** 20);
/**
 * Zeroing ahead doubles the bytes that a disk writes. With this much data waiting, a hard disk loses less time
 * to the flushes and bitmap writes of more batches.
 */
const DEEP_QUEUE_SECTORS = sectorsFloor(8 * 2 ** 20);
/** A batch takes no further writes once it has this much, so that the first ones do not wait long. */
const MAX_DEMAND_SECTORS = sectorsFloor(64 * 2 ** 20);
/** More first writes are likely to follow, and their flushes should not wait for zeros elsewhere. */
const PAUSE_AFTER_DEMAND_MS = 5000;
const RETRY_MS = 30_000;

/** Runs the zeroing of one mirror, one task at a time. */
export class Zeroing {
  /** The superblock's flag `isZeroing`. */
  isRecorded: boolean;
  blankRegions = new BlankRegions();
  readonly isTooSlow: (progress: ZeroingProgress) => boolean;
  private readonly mirror: ZeroingContext;
  private readonly speed = new ThroughputMeter();
  private writer: ZeroWriter;
  private waiters: ZeroingWaiter[] = [];
  /** Where the background work continues. */
  private cursor = 0;
  private doneBytes = 0;
  private lastDemandMs = -Infinity;
  /** The number of batches since one has served DEEP_QUEUE_SECTORS. */
  private shallowBatches = Infinity;
  /** The error of the background work, until that work next makes progress. */
  private errno: number = ERRNO.OK;
  private isBusy = false;
  private isPaused = false;
  private isInBackground = false;
  /** True from `takeOverUnwritten` until the bitmap on the legs shows the result. */
  private isTakingOver = false;
  /** The `reAddCount` with which each leg was last relieved of the unzeroed regions. */
  private relievedLegs = new WeakMap<Leg, number>();
  private readonly pauseCallbacks: (() => void)[] = [];
  private retryTimer: Timer | null = null;
  private endSleep: (() => void) | null = null;

  constructor(mirror: ZeroingContext, isRecorded: boolean, policy = isTooSlow) {
    this.mirror = mirror;
    this.isRecorded = isRecorded;
    this.isTooSlow = policy;
    this.writer = new ZeroWriter(mirror);
  }

  /** Returns the progress, or null if nothing is left to do. `paused` means that a leg is not in sync. */
  progress(): ZeroingStatus | null {
    const { clock, dirtyLog, sectors } = this.mirror;
    if (!this.isRecorded) return null;
    const remainingBytes = sectorsToBytes(dirtyLog.unzeroed.sectors);
    const paused = !this.mayRunInBackground;
    const speed = paused ? null : this.speed.bytesPerSecond(clock.nowMs(), this.doneBytes);
    return {
      doneBytes: sectorsToBytes(sectors) - remainingBytes,
      totalBytes: sectorsToBytes(sectors),
      bytesPerSecond: speed,
      etaSeconds: speed === null || speed === 0 ? null : Math.ceil(remainingBytes / speed),
      paused,
      ...(this.errno !== ERRNO.OK && { error: errnoName(this.errno) }),
    };
  }

  zeroOnDemand(waiter: ZeroingWaiter): void {
    this.waiters.push(waiter);
    this.kick();
  }

  takeOverUnwritten(): void {
    this.isTakingOver = true;
    this.kick();
  }

  relieveResyncingLegs(): void {
    const { legs, regions, regionStates, dirtyLog } = this.mirror;
    if (dirtyLog.unzeroed.sectors === 0 || this.isTakingOver) return;
    for (const leg of legs) {
      if (leg.state !== 'resyncing' || this.relievedLegs.get(leg) === leg.reAddCount) continue;
      this.relievedLegs.set(leg, leg.reAddCount);
      for (let region = 0; region < regions; region += 1)
        if (dirtyLog.unzeroed.isWhole(region)) regionStates.onCopied(leg, region);
    }
  }

  /** Starts no background work until `resume`, and calls `done` once nothing is in progress. */
  pause(done: () => void): void {
    this.isPaused = true;
    this.retryTimer?.cancel();
    this.retryTimer = null;
    this.pauseCallbacks.push(done);
    this.kick();
  }

  resume(): void {
    this.isPaused = false;
    this.kick();
  }

  kick(): void {
    if (this.mustYield) this.endSleep?.();
    if (this.isBusy) return;
    const task = this.chooseTask();
    if (task === null) {
      this.isInBackground = false;
      for (const done of this.pauseCallbacks.splice(0)) done();
      return;
    }
    this.isBusy = true;
    startTask(this.mirror.loop, task, (errno) => {
      this.isBusy = false;
      if (errno !== ERRNO.OK) this.retryLater(errno);
      this.kick();
    });
  }

  private chooseTask(): Task<number> | null {
    const { dirtyLog, limits, takeoverMessage } = this.mirror;
    if (this.waiters.length > 0) return this.runBatch();
    if (this.isPaused || this.retryTimer !== null) return null;
    if (limits.readOnly || takeoverMessage !== null) return null;
    if (this.isTakingOver) return this.markUnwrittenAsUnzeroed();
    if (!this.isRecorded) return null;
    if (dirtyLog.unzeroed.sectors === 0) return this.clearFlag();
    return this.mayRunInBackground ? this.runBatch() : null;
  }

  /** Redundancy comes first, and a leg that is not in sync would have to receive the zeros later. */
  private get mayRunInBackground(): boolean {
    const { legs, limits, resync } = this.mirror;
    return !limits.readOnly && !resync.isRunning && legs.every(({ state }) => state === 'in-sync');
  }

  private get mustYield(): boolean {
    return this.waiters.length > 0 || this.isPaused || this.isTakingOver;
  }

  private retryLater(errno: number): void {
    const { clock, log, name } = this.mirror;
    if (this.isPaused || this.retryTimer !== null) return;
    log.warn({ device: name, error: errnoName(errno) }, 'cannot zero new space; will try again');
    this.retryTimer = clock.after(RETRY_MS, () => {
      this.retryTimer = null;
      this.kick();
    });
  }

  /** Zeroes in the background until a client waits, and then for all waiting clients. */
  private *runBatch(): Task<number> {
    const { mirror } = this;
    const { unzeroed } = mirror.dirtyLog;
    const sectorsBefore = unzeroed.sectors;
    let errno = mirror.updateQueue.ensureMarkedDirty() ? ERRNO.OK : yield* this.waitForCommit();
    const batch = new ZeroingBatch(mirror, this.writer);
    if (errno === ERRNO.OK) errno = yield* this.zeroInBackground(batch);
    if (batch.codes.size > 0) this.errno = errno;
    // An error elsewhere on the disks must not fail a client's write.
    if (errno !== ERRNO.OK && batch.codes.size > 0) return errno;

    const served = new Map<ZeroingWaiter, Bio | null>();
    if (errno === ERRNO.OK) {
      errno = yield* this.serveWaiters(batch, served);
      if (errno !== ERRNO.OK) mirror.markBroken(errno === ERRNO.ENOSPC);
    } else for (const waiter of this.waiters.splice(0)) served.set(waiter, null);
    const isForClients = served.size > 0 && mirror.legs.every(storesZeros);
    const fresh = isForClients
      ? [...batch.codes.keys()].filter((region) => unzeroed.isWhole(region))
      : [];
    if (errno === ERRNO.OK) errno = yield* batch.commit();
    if (batch.isRecorded) for (const region of fresh) this.blankRegions.add(region);
    this.doneBytes += sectorsToBytes(sectorsBefore - unzeroed.sectors);
    this.speed.record(mirror.clock.nowMs(), this.doneBytes);
    if (served.size > 0) this.lastDemandMs = mirror.clock.nowMs();
    // The waiters mark their areas as dirty, which shares the bitmap write of the batch.
    for (const [waiter, payload] of served)
      waiter.onZeroed(errno, batch.isRecorded && payload !== null ? batch : null);
    mirror.dirtyLog.writeQueued();
    mirror.resync.kick();
    return errno;
  }

  /**
   * Adds the ranges of the waiting writes to the batch, including those of writes that arrive meanwhile.
   * @param served receives each write, and its bio if the batch does the write's own I/O
   */
  private *serveWaiters(batch: ZeroingBatch, served: Map<ZeroingWaiter, Bio | null>): Task<number> {
    let sectors = 0;
    while (this.waiters.length > 0 && sectors < MAX_DEMAND_SECTORS) {
      const waiters = this.takeWaiters(MAX_DEMAND_SECTORS - sectors).sort(compareStarts);
      for (const waiter of waiters) served.set(waiter, this.findPayload(waiter));
      const payloads = waiters
        .flatMap((waiter) => served.get(waiter) ?? [])
        .filter(({ op }) => op === REQ_OP.WRITE);
      for (const { lockRequest } of waiters) {
        const errno = yield* batch.add(lockRequest.start, lockRequest.end, payloads);
        if (errno !== ERRNO.OK) return errno;
        sectors += lockRequest.end - lockRequest.start;
      }
      const errno = yield* batch.addPayloads(payloads);
      if (errno !== ERRNO.OK) return errno;
    }
    // A writer with a deep queue has an occasional small batch too.
    this.shallowBatches = sectors < DEEP_QUEUE_SECTORS ? this.shallowBatches + 1 : 0;
    return this.shallowBatches > 2 ? yield* this.zeroAhead(batch, [...served.keys()]) : ERRNO.OK;
  }

  /** Removes the oldest waiting writes, until they have at least `sectors` or none is left. */
  private takeWaiters(sectors: number): ZeroingWaiter[] {
    let count = 0;
    for (let left = sectors; left > 0 && count < this.waiters.length; count += 1) {
      const { start, end } = getItem(this.waiters, count).lockRequest;
      left -= end - start;
    }
    return this.waiters.splice(0, count);
  }

  /** Data may be written before its region is dirty only where the map still hides all of it. */
  private findPayload({ payload }: ZeroingWaiter): Bio | null {
    const { dirtyLog, legs } = this.mirror;
    if (payload === null) return null;
    const { flags, sector, sectors } = payload;
    if ((flags & REQ_FLAG.NOUNMAP) !== 0 && !legs.every(storesZeros)) return null;
    return dirtyLog.unzeroed.countMasked(sector, sectors) === sectors ? payload : null;
  }

  /** Doubles the zeroed run that precedes each write, so that a sequential writer rarely has to wait. */
  private *zeroAhead(batch: ZeroingBatch, waiters: readonly ZeroingWaiter[]): Task<number> {
    const { unzeroed } = this.mirror.dirtyLog;
    for (const { lockRequest } of waiters) {
      const { start, end } = lockRequest;
      const from = start + unzeroed.countStored(start, end - start);
      const aheadEnd = from + unzeroed.countZeroedBefore(from, MAX_AHEAD_SECTORS);
      const errno = aheadEnd > end ? yield* batch.add(end, aheadEnd) : ERRNO.OK;
      if (errno !== ERRNO.OK) return errno;
    }
    return ERRNO.OK;
  }

  private *zeroInBackground(batch: ZeroingBatch): Task<number> {
    const { clock, dirtyLog, sectors, throttle } = this.mirror;
    const endMs = clock.nowMs() + MAX_BATCH_MS;
    if (this.cursor >= sectors) this.cursor = 0;
    while (!this.mustYield && this.mayRunInBackground && !batch.isOutdated) {
      if (!this.isInBackground) this.beginBackgroundWork();
      this.cursor += dirtyLog.unzeroed.countStored(this.cursor, sectors - this.cursor);
      if (this.cursor === sectors) break;
      const end = Math.min(sectors, this.cursor + this.writer.stepSectors);
      const pauseMs = Math.ceil(this.lastDemandMs + PAUSE_AFTER_DEMAND_MS - clock.nowMs());
      const bytes = sectorsToBytes(end - this.cursor);
      const waitMs = pauseMs > 0 ? pauseMs : throttle.reserve(bytes, CLIENT_SHARE.SCRUB);
      if (waitMs > 0) yield* this.sleep(waitMs);
      else {
        const errno = yield* this.zeroStep(batch, end);
        if (errno !== ERRNO.OK) return errno;
      }
      if (clock.nowMs() >= endMs || batch.codes.size >= MAX_BATCH_REGIONS) break;
    }
    return ERRNO.OK;
  }

  /**
   * Zeroes from the cursor to `end`, and waits until the disks have done that. Zeros that stayed in a disk's cache
   * would be written during the pauses that the throttle makes for the clients.
   */
  private *zeroStep(batch: ZeroingBatch, end: number): Task<number> {
    const { clock, throttle } = this.mirror;
    const startMs = clock.nowMs();
    const sectors = end - this.cursor;
    let errno = yield* batch.add(this.cursor, end);
    this.cursor = end;
    if (errno === ERRNO.OK) errno = yield* batch.flush();
    this.writer.adaptStep(sectors, clock.nowMs() - startMs, throttle.areClientsActive);
    return errno;
  }

  private beginBackgroundWork(): void {
    this.isInBackground = true;
    this.mirror.throttle.reset();
    this.speed.reset(this.mirror.clock.nowMs(), this.doneBytes);
  }

  /** Waits for the throttle, or until `mustYield` becomes true. */
  private *sleep(ms: number): Task {
    yield* awaitCallback(this.mirror.loop, (done) => {
      const timer = this.mirror.clock.after(ms, () => this.endSleep?.());
      this.endSleep = (): void => {
        this.endSleep = null;
        timer.cancel();
        done();
      };
    });
  }

  /** The flag precedes the bitmap, and the resync may skip the regions only once both are stored. */
  private *markUnwrittenAsUnzeroed(): Task<number> {
    const { dirtyLog, legs, regions, pendingWrites, resync, updateQueue } = this.mirror;
    this.isRecorded = true;
    updateQueue.requestUpdate();
    let errno = yield* this.waitForCommit();
    if (errno !== ERRNO.OK) return errno;
    const resyncingLegs = legs.filter(({ state }) => state === 'resyncing');
    for (let region = 0; region < regions; region += 1) {
      if (!dirtyLog.readsZeros(region) || pendingWrites.hasWrites(region)) continue;
      if (resyncingLegs.some(({ outOfSync }) => outOfSync.test(region)))
        dirtyLog.unzeroed.setCode(region, UNZEROED.WHOLE);
    }
    errno = yield* this.storeBitmap();
    if (errno !== ERRNO.OK) return errno;
    this.isTakingOver = false;
    this.relievedLegs = new WeakMap();
    resync.kick();
    return ERRNO.OK;
  }

  /** Clears the flag once no bitmap on an active leg depends on it. */
  private *clearFlag(): Task<number> {
    const { log, name, updateQueue } = this.mirror;
    const errno = yield* this.storeBitmap();
    if (errno !== ERRNO.OK) return errno;
    this.isRecorded = false;
    this.writer = new ZeroWriter(this.mirror);
    this.blankRegions = new BlankRegions();
    log.info({ device: name }, 'all new space is zeroed');
    updateQueue.requestUpdate();
    return yield* this.waitForCommit();
  }

  /** A leg that has missed the bitmap write must be recorded as failed before the new bitmap counts. */
  private *storeBitmap(): Task<number> {
    const { dirtyLog, loop } = this.mirror;
    const errno = yield* awaitCallback<number>(loop, (done) => dirtyLog.rewriteAll(done));
    return errno === ERRNO.OK ? yield* this.waitForCommit() : errno;
  }

  private *waitForCommit(): Task<number> {
    const { loop, updateQueue } = this.mirror;
    if (!updateQueue.blocksWrites) return ERRNO.OK;
    return yield* awaitCallback<number>(loop, (onCommitted) =>
      updateQueue.wait({ requiredVersion: 0, onCommitted }),
    );
  }
}

/**
 * Returns true if the zeros of a batch are as good as those that a client writes. In a file they may be a hole,
 * which has no space, and on a SATA SSD they are discarded space, whose former data can return.
 */
function storesZeros(leg: Leg): boolean {
  return leg.device?.limits.isDisk === true && !zeroesByDiscard(leg);
}

function compareStarts(a: ZeroingWaiter, b: ZeroingWaiter): number {
  return a.lockRequest.start - b.lockRequest.start;
}
