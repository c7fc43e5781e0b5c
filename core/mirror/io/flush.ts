/*
 * The flush path of a RAID 1 mirror.
 *
 * The flush succeeds if at least one in-sync leg succeeds, and the legs that failed are then
 * normally ejected. If that changes the leg states, the flush completes only after a superblock
 * update has recorded the change.
 */

import { assert, getItem } from '../../base/assert.ts';
import { ERRNO } from '../../base/errno.ts';
import { Ring } from '../../base/ring.ts';
import type { Bio } from '../../block/bio.ts';
import { REQ_OP } from '../../block/op.ts';
import { DmIoRequest, type DmIoOwner } from '../../dm-io/request.ts';
import type { FlushErrorWaiter } from './pending-flush-errors.ts';
import type { CommitWaiter } from '../superblock/update-queue.ts';
import type { Leg } from '../legs/leg.ts';
import type { FlushContext } from '../state.ts';

/** Receives the result of a flush: 0 or an errno. */
export type FlushCallback = (errno: number) => void;

type LegFilter = (leg: Leg) => boolean;

/**
 * Decides which legs a flush includes. During a resync, client flushes have their own queue and
 * normally skip the resyncing legs, so that clients do not wait for a slow disk to write back the
 * copied data.
 */
export class FlushRouter {
  private readonly mirror: FlushContext;
  private readonly allLegsQueue: FlushQueue;
  private readonly inSyncQueue: FlushQueue;
  /** True during the last flush before resyncing legs are promoted. */
  private isPromoting = false;

  constructor(mirror: FlushContext) {
    this.mirror = mirror;
    this.allLegsQueue = new FlushQueue(mirror, null);
    this.inSyncQueue = new FlushQueue(mirror, (leg) => this.mustFlush(leg));
  }

  get hasClientFlush(): boolean {
    return this.allLegsQueue.hasClientFlush || this.inSyncQueue.hasClientFlush;
  }

  /** Queues a client's FLUSH. */
  submit(bio: Bio): void {
    (this.hasResyncingLeg() ? this.inSyncQueue : this.allLegsQueue).add(bio);
  }

  /** Flushes all active legs. */
  flush(done: FlushCallback): void {
    this.allLegsQueue.flush(done);
  }

  /**
   * Flushes all legs twice. The first flush can take minutes on a slow disk, so client flushes
   * continue to skip the resyncing legs. The second flush covers what clients wrote in the
   * meantime, and from its start client flushes include those legs.
   */
  flushForPromotion(done: (errno: number) => void): void {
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

  private hasResyncingLeg(): boolean {
    for (const leg of this.mirror.legs) if (leg.state === 'resyncing') return true;
    return false;
  }

  /**
   * Returns true if a client flush must include this active leg. A resyncing leg is included in
   * only two cases: the leg is about to be promoted, or an in-sync leg has out-of-sync regions. In
   * the second case, the resyncing leg may hold the only good copy of those regions.
   */
  private mustFlush(leg: Leg): boolean {
    if (leg.state === 'in-sync' || this.isPromoting) return true;
    for (const { state, outOfSync } of this.mirror.legs) {
      if (state === 'in-sync' && outOfSync.count > 0) return true;
    }
    return false;
  }
}

/**
 * Runs one flush at a time. Requests that arrive in the meantime share the next flush, which is
 * correct because a flush covers all writes that completed before it was submitted.
 */
class FlushQueue implements DmIoOwner, FlushErrorWaiter, CommitWaiter {
  requiredVersion = 0;
  private readonly mirror: FlushContext;
  /** Selects among the active legs, or is null for all. Only a flush of all legs makes regions count as flushed. */
  private readonly legFilter: LegFilter | null;
  private readonly request = new DmIoRequest();
  private readonly queuedBios = new Ring<Bio>(64);
  private readonly inFlightBios = new Ring<Bio>(64);
  private queuedCallbacks: FlushCallback[] = [];
  private inFlightCallbacks: FlushCallback[] = [];
  private readonly targetLegs: Leg[] = [];
  private busy = false;
  private error = 0;

  constructor(mirror: FlushContext, legFilter: LegFilter | null) {
    this.mirror = mirror;
    this.legFilter = legFilter;
    this.request.owner = this;
    this.request.op = REQ_OP.FLUSH;
    mirror.pendingFlushErrors.requireExplicitResolve(this.request);
  }

  get hasClientFlush(): boolean {
    return this.queuedBios.length > 0 || this.inFlightBios.length > 0;
  }

  add(bio: Bio): void {
    this.queuedBios.push(bio);
    if (!this.busy) this.submit();
  }

  /** Queues an internal flush. `done` is called from the event loop. */
  flush(done: FlushCallback): void {
    this.queuedCallbacks.push(done);
    if (!this.busy) this.submit();
  }

  private submit(): void {
    assert(!this.busy, 'two flushes of a mirror at once');
    this.busy = true;
    this.error = 0;
    for (let bio = this.queuedBios.shift(); bio !== undefined; bio = this.queuedBios.shift()) {
      this.inFlightBios.push(bio);
    }
    this.inFlightCallbacks = this.queuedCallbacks;
    this.queuedCallbacks = [];
    if (this.legFilter === null) {
      this.mirror.regionStates.onFlushStarted();
      this.mirror.checksums?.onFlushStarted();
    }
    this.request.clearRegions();
    for (const leg of this.mirror.legs) {
      if (!leg.isActive) continue;
      if (this.legFilter !== null && !this.legFilter(leg)) continue;
      this.targetLegs[this.request.regionCount] = leg;
      this.request.addRegion(leg.attachedDevice, 0, 0);
      leg.beginIo();
    }
    assert(this.request.regionCount > 0, 'I10: the mirror has no in-sync leg to flush');
    this.mirror.ioClient.submit(this.request);
  }

  /**
   * Called when all legs have completed the flush. If another flush or a FUA write has failed on a
   * leg and is still in flight on other legs, this flush cannot be trusted yet.
   * `PendingFlushErrors` then calls `handleErrors` and `finish` later.
   */
  dmIoDone(): void {
    if (this.mirror.pendingFlushErrors.wait(this)) return;
    this.handleErrors();
    this.finish();
  }

  handleErrors(): void {
    this.mirror.pendingFlushErrors.resolve(this.request);
    if (!this.request.errorBits.isEmpty) this.error = this.failLegsOnError(this.request);
  }

  finish(): void {
    if (this.error === 0) {
      this.mirror.clearBroken();
      if (this.inFlightBios.length > 0) this.mirror.dirtyLog.onClientSync();
      if (this.legFilter === null) {
        this.mirror.regionStates.onFlushed();
        this.mirror.checksums?.onFlushed();
      }
    }
    for (let i = 0; i < this.request.regionCount; i += 1) getItem(this.targetLegs, i).finishIo();
    if (this.mirror.updateQueue.blocksFlushes) this.mirror.updateQueue.wait(this);
    else this.completeBatch(this.error);
  }

  /**
   * Returns true if a leg that this flush has skipped is in sync by now. The last flush for its
   * promotion started after this one (`FlushRouter.mustFlush`), so it covered the same writes.
   */
  private wasSkippedLegPromoted(): boolean {
    const targets = this.targetLegs.slice(0, this.request.regionCount);
    return this.mirror.legs.some((leg) => leg.state === 'in-sync' && !targets.includes(leg));
  }

  private failLegsOnError(request: DmIoRequest): number {
    let inSyncLegSucceeded = this.wasSkippedLegPromoted();
    let errno: number = ERRNO.EIO;
    for (let i = 0; i < request.regionCount; i += 1) {
      const leg = getItem(this.targetLegs, i);
      if (leg.state !== 'in-sync') continue;
      if (!request.errorBits.test(i)) inSyncLegSucceeded = true;
      else errno = getItem(request.regions, i).error;
    }
    for (let i = 0; i < request.regionCount; i += 1) {
      const leg = getItem(this.targetLegs, i);
      if (!request.errorBits.test(i)) continue;
      const legErrno = getItem(request.regions, i).error;
      if (inSyncLegSucceeded || leg.state !== 'in-sync') {
        const fault = { kind: 'flush', errno: legErrno, mayBeFlushError: true } as const;
        if (leg.isActive) this.mirror.legErrors.handleWriteError(leg, fault);
        continue;
      }
      leg.health.recordError('flush', legErrno);
    }
    if (inSyncLegSucceeded) return 0;
    this.mirror.legErrors.handleLostWrites(errno);
    this.mirror.markBroken();
    return errno;
  }

  onCommitted(errno: number): void {
    this.completeBatch(errno === 0 ? this.error : errno);
  }

  /**
   * Returns the errno for a client's FLUSH, given the result `errno` of this flush. A successful
   * flush still fails if an earlier flush failed on all in-sync legs and either the data has not
   * been rewritten yet or this connection has not received the error yet (../writeback-errors.ts).
   */
  private applyWritebackError(bio: Bio, errno: number): number {
    const { writebackErrors } = this.mirror;
    if (writebackErrors.errno === 0) return errno;
    const origin = bio.bufferRef?.origin ?? null;
    const result =
      errno === 0 && this.mirror.regionStates.hasLostWrites() ? writebackErrors.errno : errno;
    if (result === 0) return writebackErrors.consumeError(origin);
    writebackErrors.markReported(origin);
    return result;
  }

  private completeBatch(errno: number): void {
    this.busy = false;
    const callbacks = this.inFlightCallbacks;
    this.inFlightCallbacks = [];
    for (let bio = this.inFlightBios.shift(); bio !== undefined; bio = this.inFlightBios.shift()) {
      bio.error = this.applyWritebackError(bio, errno);
      this.mirror.loop.defer(bio);
    }
    for (const done of callbacks) done(errno);
    if (!this.busy && (this.queuedBios.length > 0 || this.queuedCallbacks.length > 0))
      this.submit();
  }
}
