import { ERRNO } from '../../base/errno.ts';
import type { Bio } from '../../block/bio.ts';
import type { Completion, Loop } from '../../block/loop.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import type { DmIoRequest, CompletionHook } from '../../dm-io/request.ts';
import type { Leg } from '../legs/leg.ts';

/** A flush that has ended: first it acts on its errors, then it says that all is well. */
export interface FlushErrorWaiter {
  handleErrors(): void;
  finish(): void;
}

/** A leg has failed its part of a FLUSH, or of a write with FUA. */
interface FlushFailure {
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
export class PendingFlushErrors implements CompletionHook, Completion {
  private readonly loop: Loop;
  /** Those on which the set has not acted. */
  private failures: FlushFailure[] = [];
  /** FLUSHes of the set, which are settled some time after their end. */
  private readonly explicitlyResolved: DmIoRequest[] = [];
  private deferredReads: { readonly bio: Bio; readonly leg: Leg }[] = [];
  private waiters: FlushErrorWaiter[] = [];

  constructor(loop: Loop) {
    this.loop = loop;
  }

  get isEmpty(): boolean {
    return this.failures.length === 0;
  }

  /** The end of this one is not yet its settling: `settled` says when. */
  requireExplicitResolve(request: DmIoRequest): void {
    this.explicitlyResolved.push(request);
  }

  add(request: DmIoRequest, leg: Leg): void {
    request.completionHook = this;
    this.failures.push({ request, leg });
    leg.pendingFlushErrors += 1;
  }

  /** The request ends now: whoever sent it settles, before anything else happens, what that means. */
  beforeComplete(request: DmIoRequest): void {
    if (!this.explicitlyResolved.includes(request)) this.resolve(request);
  }

  resolve(request: DmIoRequest): void {
    if (this.isEmpty) return;
    this.failures = this.failures.filter((failure) => {
      if (failure.request !== request) return true;
      failure.leg.pendingFlushErrors -= 1;
      return false;
    });
    this.loop.defer(this);
  }

  /** A bio has ended well at the leg. False: it ends again when the leg is settled. */
  mayEnd(leg: Leg, bio: Bio, mayDefer: boolean): boolean {
    if (leg.pendingFlushErrors === 0) return true;
    if (bio.op === REQ_OP.READ && mayDefer) {
      this.deferredReads.push({ bio, leg });
      return false;
    }
    if (bio.op === REQ_OP.READ || (bio.flags & REQ_FLAG.FUA) !== 0) bio.error = ERRNO.EIO;
    return true;
  }

  /** False: there is none. Else `waiter` is told from the loop, when the set has acted on all. */
  wait(waiter: FlushErrorWaiter): boolean {
    if (!this.hasRequestInFlight && this.waiters.length === 0) return false;
    this.waiters.push(waiter);
    this.loop.defer(this);
    return true;
  }

  private get hasRequestInFlight(): boolean {
    return this.failures.some(({ request }) => request.inFlight);
  }

  complete(): void {
    const { deferredReads } = this;
    this.deferredReads = [];
    for (const { bio, leg } of deferredReads) {
      if (leg.pendingFlushErrors === 0 && !leg.isActive) bio.error = ERRNO.ETIMEDOUT;
      bio.complete();
    }
    if (this.hasRequestInFlight) return;
    const { waiters } = this;
    this.waiters = [];
    // What one flush has lost another may have called durable, whoever ended first.
    for (const waiter of waiters) waiter.handleErrors();
    for (const waiter of waiters) waiter.finish();
  }
}
