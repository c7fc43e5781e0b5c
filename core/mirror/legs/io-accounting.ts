import { ERRNO } from '../../base/errno.ts';
import type { Clock } from '../../base/ports.ts';
import type { Bio } from '../../block/bio.ts';
import type { BlockDevice } from '../../block/device.ts';
import { isWriteOnlyEnospc } from '../../block/limits.ts';
import type { Completion } from '../../block/loop.ts';
import { REQ_FLAG, REQ_OP, type ReqOp } from '../../block/op.ts';
import type { BioObserver, InFlightBio } from '../../dm-io/client.ts';
import { LegTimeoutMonitor } from './timeout.ts';
import { isTruncatedErrno, type Leg } from './leg.ts';
import type { Mirror } from '../state.ts';

const UNREACHABLE = { code: 'unreachable' } as const;

/** Counts each leg's bios, and has an eye on how long they take. */
export class LegIoAccounting implements BioObserver, Completion {
  private readonly clock: Clock;
  private readonly mirror: Mirror;
  private readonly timeoutMonitor: LegTimeoutMonitor;

  constructor(mirror: Mirror) {
    this.mirror = mirror;
    this.clock = mirror.clock;
    this.timeoutMonitor = new LegTimeoutMonitor(mirror);
  }

  nowMs(): number {
    return this.clock.nowMs();
  }

  onSubmit(op: ReqOp): number {
    if (!this.timeoutMonitor.isArmed) this.timeoutMonitor.arm();
    this.mirror.slowLegs.onSubmit(op === REQ_OP.READ);
    return this.clock.nowMs();
  }

  onBioCompleted(device: BlockDevice, bio: Bio & InFlightBio, latencyMs: number): void {
    if (bio.error !== 0) this.onBioError(device, bio);
    const legs = this.mirror.legs;
    for (let i = 0; i < legs.length; i += 1) {
      const leg = legs[i]!;
      if (leg.device !== device) continue;
      leg.stats.record(bio.op, bio.sectors, latencyMs, bio.error);
      if (bio.error === ERRNO.ENOTCONN) this.onDisconnected(leg);
      else if (bio.error !== ERRNO.ETIMEDOUT) {
        leg.lastResponseMs = bio.submittedMs + latencyMs;
        if (bio.error === 0) this.recordLatency(leg, bio, latencyMs);
        if (leg.isUnreachable) this.onReachable(leg);
      }
      return;
    }
  }

  private recordLatency(leg: Leg, { op, request }: Bio & InFlightBio, latencyMs: number): void {
    if (op === REQ_OP.READ || op === REQ_OP.WRITE) leg.recordLatency(op, latencyMs);
    // Only those of clients are known by whose memory it is.
    if (op === REQ_OP.READ && request !== null && request.bufferRef !== null)
      leg.lastClientReadMs = leg.lastResponseMs;
  }

  private onDisconnected(leg: Leg): void {
    if (leg.isActive) this.mirror.heartbeat.markUnreachable(leg, UNREACHABLE);
  }

  private onReachable(leg: Leg): void {
    leg.isUnreachable = false;
    this.mirror.loop.defer(this);
  }

  /** A server answers again: what was given up for want of it is tried now. Till then no FLUSH may end well. */
  complete(): void {
    this.mirror.resync.retryNow();
  }

  private onBioError(device: BlockDevice, bio: Bio & InFlightBio): void {
    const { error, op, flags, request } = bio;
    const leg = this.mirror.findLegByDevice(device);
    if (leg === null) return;
    if (isTruncatedErrno(error)) this.mirror.legErrors.markTruncated(leg);
    const isFlushOrFua = op === REQ_OP.FLUSH || (flags & REQ_FLAG.FUA) !== 0;
    if (!isFlushOrFua || request === null || !leg.isActive) return;
    if (error === ERRNO.EOPNOTSUPP || isWriteOnlyEnospc(device.limits, error)) return;
    this.mirror.pendingFlushErrors.add(request, leg);
  }

  mayComplete(device: BlockDevice, bio: Bio): boolean {
    const { pendingFlushErrors, ioClient } = this.mirror;
    if (pendingFlushErrors.isEmpty) return true;
    const leg = this.mirror.findLegByDevice(device);
    return leg === null || pendingFlushErrors.mayEnd(leg, bio, ioClient.requestsWaiting === 0);
  }

  onAbandonedBioCompleted(device: BlockDevice, bio: Bio, latencyMs: number): void {
    const leg = this.mirror.findLegByDevice(device);
    if (leg === null) return;
    if (isTruncatedErrno(bio.error)) this.mirror.legErrors.markTruncated(leg);
    // A read that another leg was quicker with is no error.
    const wasHedged = bio.op === REQ_OP.READ && leg.isActive;
    const errno = bio.error === 0 && !wasHedged ? ERRNO.ETIMEDOUT : bio.error;
    leg.stats.record(bio.op, bio.sectors, latencyMs, errno);
    leg.finishIo();
  }

  /** The set has stopped: nothing is looked at any more. */
  stop(): void {
    this.timeoutMonitor.stop();
    this.mirror.slowLegs.stop();
    this.mirror.heartbeat.pause();
  }
}
