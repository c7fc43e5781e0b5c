import { ERRNO } from '../../base/errno.ts';
import type { Bio } from '../../block/bio.ts';
import type { Completion, Loop } from '../../block/loop.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import type { DmIoRequest, RequestEnd } from '../../dm-io/request.ts';
import type { Leg } from '../legs/leg.ts';

/** A flush that has ended: first it acts on its errors, then it says that all is well. */
export interface SyncWaiter {
  takeErrors(): void;
  conclude(): void;
}

/** A leg has failed its part of a FLUSH, or of a write with FUA. */
interface FailedPart {
  readonly request: DmIoRequest;
  readonly leg: Leg;
}

/**
 * Law D8 between the moment a leg has failed to make something durable and the moment the set acts on it. The request
 * goes on at the other legs, perhaps for a time-out. Only its end says whether the leg is put out, or is the last that
 * is left (`lose`). Meanwhile the leg may have lost what it was given since its last good flush, and its next one goes
 * well. So nothing that it says is believed:
 *
 * - a FLUSH of the set is not answered before every such request has ended, and the set has acted on it.
 * - a READ that the leg answers well does not end before: a server that has lost what it had acknowledged may be back,
 *   and answer with what it held long ago. If the leg is out by then, the READ ends as those of a leg that was given up
 *   on do, and its owner asks another leg. If it stays, the owner asks how far its word still goes (`Leg.trustIn`).
 * - a write with FUA that goes well there has failed: the other flush may have lost it from under its own.
 *
 * Acting on an error waits for no READ, so this ends; but a request may wait for bios, which are the pool's: while one
 * does, no READ is held, and it fails at once.
 */
export class FailedSyncs implements RequestEnd, Completion {
  private readonly loop: Loop;
  /** Those on which the set has not acted. */
  private parts: FailedPart[] = [];
  /** FLUSHes of the set, which are settled some time after their end. */
  private readonly settledLater: DmIoRequest[] = [];
  private held: { readonly bio: Bio; readonly leg: Leg }[] = [];
  private waiting: SyncWaiter[] = [];

  constructor(loop: Loop) {
    this.loop = loop;
  }

  get isEmpty(): boolean {
    return this.parts.length === 0;
  }

  /** The end of this one is not yet its settling: `settled` says when. */
  settlesItself(request: DmIoRequest): void {
    this.settledLater.push(request);
  }

  note(request: DmIoRequest, leg: Leg): void {
    request.onEnd = this;
    this.parts.push({ request, leg });
    leg.unsettled += 1;
  }

  /** The request ends now: whoever sent it settles, before anything else happens, what that means. */
  requestEnds(request: DmIoRequest): void {
    if (!this.settledLater.includes(request)) this.settled(request);
  }

  settled(request: DmIoRequest): void {
    if (this.isEmpty) return;
    this.parts = this.parts.filter((part) => {
      if (part.request !== request) return true;
      part.leg.unsettled -= 1;
      return false;
    });
    this.loop.defer(this);
  }

  /** A bio has ended well at the leg. False: it ends again when the leg is settled. */
  mayEnd(leg: Leg, bio: Bio, mayHold: boolean): boolean {
    if (leg.unsettled === 0) return true;
    if (bio.op === REQ_OP.READ && mayHold) {
      this.held.push({ bio, leg });
      return false;
    }
    if (bio.op === REQ_OP.READ || (bio.flags & REQ_FLAG.FUA) !== 0) bio.error = ERRNO.EIO;
    return true;
  }

  /** False: there is none. Else `waiter` is told from the loop, when the set has acted on all. */
  wait(waiter: SyncWaiter): boolean {
    if (!this.isOneOpen && this.waiting.length === 0) return false;
    this.waiting.push(waiter);
    this.loop.defer(this);
    return true;
  }

  private get isOneOpen(): boolean {
    return this.parts.some(({ request }) => request.inFlight);
  }

  complete(): void {
    const { held } = this;
    this.held = [];
    for (const { bio, leg } of held) {
      if (leg.unsettled === 0 && !leg.isActive) bio.error = ERRNO.ETIMEDOUT;
      bio.complete();
    }
    if (this.isOneOpen) return;
    const { waiting } = this;
    this.waiting = [];
    // What one flush has lost another may have called durable, whoever ended first.
    for (const waiter of waiting) waiter.takeErrors();
    for (const waiter of waiting) waiter.conclude();
  }
}
