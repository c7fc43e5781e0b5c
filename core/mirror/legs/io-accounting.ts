import { ERRNO } from '../../base/errno.ts';
import type { Clock } from '../../base/ports.ts';
import type { Bio } from '../../block/bio.ts';
import type { BlockDevice } from '../../block/device.ts';
import { isNoRoom } from '../../block/limits.ts';
import type { Completion } from '../../block/loop.ts';
import { REQ_FLAG, REQ_OP, type ReqOp } from '../../block/op.ts';
import type { BioWatch, SentBio } from '../../dm-io/client.ts';
import { LegTimeout } from './timeout.ts';
import { isOfAnEmptied, type Leg } from './leg.ts';
import type { Mirror } from '../state.ts';

const UNREACHABLE = { code: 'unreachable' } as const;

/** Counts each leg's bios, and has an eye on how long they take. */
export class LegWatch implements BioWatch, Completion {
  private readonly clock: Clock;
  private readonly set: Mirror;
  private readonly deadline: LegTimeout;

  constructor(set: Mirror) {
    this.set = set;
    this.clock = set.clock;
    this.deadline = new LegTimeout(set);
  }

  nowMs(): number {
    return this.clock.nowMs();
  }

  sending(op: ReqOp): number {
    if (!this.deadline.isArmed) this.deadline.arm();
    this.set.slowLegs.watch(op === REQ_OP.READ);
    return this.clock.nowMs();
  }

  bioEnded(device: BlockDevice, bio: Bio & SentBio, tookMs: number): void {
    if (bio.error !== 0) this.noteError(device, bio);
    const legs = this.set.legs;
    for (let i = 0; i < legs.length; i += 1) {
      const leg = legs[i]!;
      if (leg.device !== device) continue;
      leg.stats.note(bio.op, bio.sectors, tookMs, bio.error);
      if (bio.error === ERRNO.ENOTCONN) this.noteGone(leg);
      else if (bio.error !== ERRNO.ETIMEDOUT) {
        leg.answeredMs = bio.sentMs + tookMs;
        if (bio.error === 0) this.notePace(leg, bio, tookMs);
        if (leg.isAway) this.noteBack(leg);
      }
      return;
    }
  }

  private notePace(leg: Leg, { op, request }: Bio & SentBio, tookMs: number): void {
    if (op === REQ_OP.READ || op === REQ_OP.WRITE) leg.notePace(op, tookMs);
    // Only those of clients are known by whose memory it is.
    if (op === REQ_OP.READ && request !== null && request.loan !== null)
      leg.readAtMs = leg.answeredMs;
  }

  private noteGone(leg: Leg): void {
    if (leg.isActive) this.set.reach.lost(leg, UNREACHABLE);
  }

  private noteBack(leg: Leg): void {
    leg.isAway = false;
    this.set.loop.defer(this);
  }

  /** A server answers again: what was given up for want of it is tried now. Till then no FLUSH may end well. */
  complete(): void {
    this.set.resync.tryAgain();
  }

  private noteError(device: BlockDevice, bio: Bio & SentBio): void {
    const { error, op, flags, request } = bio;
    const leg = this.set.legOf(device);
    if (leg === null) return;
    if (isOfAnEmptied(error)) this.set.legErrors.noteEmptied(leg);
    const isSync = op === REQ_OP.FLUSH || (flags & REQ_FLAG.FUA) !== 0;
    if (!isSync || request === null || !leg.isActive) return;
    if (error === ERRNO.EOPNOTSUPP || isNoRoom(device.limits, error)) return;
    this.set.failedSyncs.note(request, leg);
  }

  mayEnd(device: BlockDevice, bio: Bio): boolean {
    const { failedSyncs, client } = this.set;
    if (failedSyncs.isEmpty) return true;
    const leg = this.set.legOf(device);
    return leg === null || failedSyncs.mayEnd(leg, bio, client.requestsWaiting === 0);
  }

  lateEnded(device: BlockDevice, bio: Bio, tookMs: number): void {
    const leg = this.set.legOf(device);
    if (leg === null) return;
    if (isOfAnEmptied(bio.error)) this.set.legErrors.noteEmptied(leg);
    // A read that another leg was quicker with is no error.
    const isOvertaken = bio.op === REQ_OP.READ && leg.isActive;
    const errno = bio.error === 0 && !isOvertaken ? ERRNO.ETIMEDOUT : bio.error;
    leg.stats.note(bio.op, bio.sectors, tookMs, errno);
    leg.leave();
  }

  /** The set has stopped: nothing is looked at any more. */
  stop(): void {
    this.deadline.stop();
    this.set.slowLegs.stop();
    this.set.reach.pause();
  }
}
