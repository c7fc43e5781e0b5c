/*
 * Observes every bio that a RAID 1 mirror sends to its legs. The dm-io client, which submits those
 * bios, calls the hooks in this file.
 *
 * The hooks maintain each leg's statistics and reachability, start the timers that detect timeouts
 * and slow legs, and report failed flushes immediately, before the request has completed on the
 * other legs.
 */

import { ERRNO } from '../../base/errno.ts';
import type { Clock } from '../../base/ports.ts';
import type { Bio } from '../../block/bio.ts';
import type { BlockDevice } from '../../block/device.ts';
import { isEnospcWithoutLoss } from '../../block/limits.ts';
import type { Completion } from '../../block/loop.ts';
import { isDeclined, REQ_FLAG, REQ_OP } from '../../block/op.ts';
import type { BioObserver, InFlightBio } from '../../dm-io/client.ts';
import { LegTimeoutMonitor } from './timeout.ts';
import { classifySyncOperation } from './sync-latency.ts';
import { isMediaErrno, isTruncatedErrno, type Leg } from './leg.ts';
import type { LegMonitorContext } from '../state.ts';

const UNREACHABLE = { code: 'unreachable' } as const;

/** The `BioObserver` of one mirror. */
export class LegIoAccounting implements BioObserver, Completion {
  private readonly clock: Clock;
  private readonly mirror: LegMonitorContext;
  readonly timeoutMonitor: LegTimeoutMonitor;
  private isStopped = false;

  constructor(mirror: LegMonitorContext) {
    this.mirror = mirror;
    this.clock = mirror.clock;
    this.timeoutMonitor = new LegTimeoutMonitor(mirror);
  }

  nowMs(): number {
    return this.clock.nowMs();
  }

  onSubmit(): number {
    if (!this.timeoutMonitor.isArmed) this.timeoutMonitor.arm();
    this.mirror.slowLegs.onSubmit();
    return this.clock.nowMs();
  }

  /**
   * Updates the statistics and the reachability of the leg. Any result other than a disconnect or a
   * timeout counts as a response.
   */
  onBioCompleted(device: BlockDevice, bio: Bio & InFlightBio, latencyMs: number): void {
    if (bio.error !== 0) this.onBioError(device, bio);
    const legs = this.mirror.legs;
    for (let i = 0; i < legs.length; i += 1) {
      const leg = legs[i]!;
      if (leg.device !== device) continue;
      leg.stats.record(bio.op, bio.sectors, latencyMs, bio.error);
      if (bio.error === ERRNO.DISCONNECTED) this.onDisconnected(leg);
      else if (bio.error !== ERRNO.TIMED_OUT) {
        if (bio.error === 0) this.recordLatency(leg, bio, latencyMs);
        else leg.latency.onResponse(bio, latencyMs);
        if (leg.health.isUnreachable) this.onReachable(leg);
      }
      return;
    }
  }

  private recordLatency(leg: Leg, bio: Bio & InFlightBio, latencyMs: number): void {
    const { op, request } = bio;
    const { latency } = leg;
    const operation = classifySyncOperation(this.mirror, bio);
    // The history needs the time of the previous response.
    if (operation !== null) latency.history[operation].record(bio, latencyMs, latency);
    else if (op === REQ_OP.READ) latency.history.read.record(bio, latencyMs, latency);
    else if (op === REQ_OP.WRITE) latency.history.write.record(bio, latencyMs, latency);
    latency.onResponse(bio, latencyMs);
    if (operation !== null) {
      latency.sync.record(operation, bio.sectors, latencyMs);
    } else if (op === REQ_OP.READ || op === REQ_OP.WRITE) {
      latency.record(op, latencyMs);
      if (op === REQ_OP.WRITE) latency.sync.addCachedWrite(bio.sectors);
    }
    // Only client reads carry a buffer reference, which distinguishes them from internal reads.
    if (op === REQ_OP.READ && request !== null && request.bufferRef !== null)
      latency.onClientRead();
  }

  private onDisconnected(leg: Leg): void {
    if (leg.isActive) this.mirror.heartbeat.markUnreachable(leg, UNREACHABLE);
  }

  private onReachable(leg: Leg): void {
    leg.health.onContactRestored();
    this.mirror.loop.defer(this);
  }

  /**
   * Runs from the event loop after an unreachable leg has responded, and retries the resync work
   * that failed during the outage. This is urgent if a flush failed on all legs, because client
   * flushes then fail until the resync has rewritten the unflushed data.
   */
  complete(): void {
    this.mirror.resync.retryNow();
  }

  /**
   * Records two kinds of error that affect more than this bio. One shows that the leg is truncated:
   * its device has shrunk or was replaced. The other is a failed flush or FUA write, which may have
   * dropped earlier writes. A declined operation does not count, nor does ENOSPC from a device on which that
   * error loses no data.
   *
   * A failed read of an ejected leg is recorded here too, because its reader may just discard the result.
   */
  private onBioError(device: BlockDevice, bio: Bio & InFlightBio): void {
    const { error, op, flags, request } = bio;
    const leg = this.mirror.findLegByDevice(device);
    if (leg === null) return;
    if (isTruncatedErrno(error)) this.mirror.legErrors.markTruncated(leg);
    if (op === REQ_OP.READ && !leg.isActive)
      this.mirror.legErrors.rewriteAfterReAdd(leg, bio.sector, bio.sectors, error);
    const isFlushOrFua = op === REQ_OP.FLUSH || (flags & REQ_FLAG.FUA) !== 0;
    if (!isFlushOrFua || request === null || !leg.isActive) return;
    if (isDeclined(op, error) || isEnospcWithoutLoss(device.limits, error)) return;
    this.mirror.pendingFlushErrors.add(request, leg, error);
  }

  /**
   * Returns false if a successful bio must be deferred because its leg has an unhandled flush
   * error. May also turn the result into an error (io/pending-flush-errors.ts).
   */
  mayComplete(device: BlockDevice, bio: Bio): boolean {
    const { pendingFlushErrors, ioClient } = this.mirror;
    if (pendingFlushErrors.isEmpty) return true;
    const leg = this.mirror.findLegByDevice(device);
    return leg === null || pendingFlushErrors.mayComplete(leg, bio, ioClient.requestsWaiting === 0);
  }

  /**
   * Accounts for the late completion of a bio for which the mirror had stopped waiting, and drops
   * the in-flight count that kept the leg's device open. A late success is counted as a timeout,
   * except for a read on a leg that is still in sync or resyncing. A late error can still mark the
   * leg as truncated (see `onBioError`), and a late read error is repaired like any other (invariant I20).
   */
  onAbandonedBioCompleted(device: BlockDevice, bio: Bio, latencyMs: number): void {
    const leg = this.mirror.findLegByDevice(device);
    if (leg === null) return;
    // A stopped mirror must not start a superblock update, because its other legs may be closed.
    if (bio.error !== 0 && !this.isStopped) this.onLateError(leg, bio);
    // A read that was abandoned only in order to retry it on a faster leg (a hedged read) does not
    // count as a timeout.
    const wasHedged = bio.op === REQ_OP.READ && leg.isActive;
    const errno = bio.error === 0 && !wasHedged ? ERRNO.TIMED_OUT : bio.error;
    leg.stats.record(bio.op, bio.sectors, latencyMs, errno);
    leg.finishIo();
  }

  private onLateError(leg: Leg, { op, sector, sectors, error }: Bio): void {
    const { legErrors } = this.mirror;
    if (isTruncatedErrno(error)) legErrors.markTruncated(leg);
    if (op !== REQ_OP.READ) return;
    // Only client reads are abandoned on an active leg, so the sectors are then in the data area.
    if (leg.isActive || isMediaErrno(error)) legErrors.handleReadError(leg, sector, sectors, error);
    if (!leg.isActive) legErrors.rewriteAfterReAdd(leg, sector, sectors, error);
  }

  stop(): void {
    this.isStopped = true;
    this.timeoutMonitor.stop();
    this.mirror.slowLegs.stop();
    this.mirror.heartbeat.pause();
  }
}
