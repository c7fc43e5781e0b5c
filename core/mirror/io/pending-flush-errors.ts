/*
 * Keeps a RAID 1 mirror from trusting a leg between the failure of a flush on that leg and the
 * handling of the failure.
 *
 * A leg that fails a flush or a FUA write may have lost everything since its last successful flush,
 * and its next flush may succeed anyway (invariant D8). The mirror handles the failure only when
 * the request has completed on all legs, because only then does the mirror know whether the leg is
 * ejected or has to stay as the last in-sync leg. That can take as long as a timeout. In the
 * meantime, three rules apply:
 *
 * - No flush of the mirror completes until every flush or FUA write that failed on a leg has
 *   completed on all legs, and its error has been handled.
 * - A successful READ from the leg is deferred, because a server that lost acknowledged writes may
 *   have restarted and returned old data. If the leg is then ejected, the READ fails with TIMED_OUT
 *   and is retried on another leg. If the leg stays, the reader checks whether the data is still
 *   valid (`Leg.getTrustLevel`).
 * - A successful FUA write on the leg is turned into EIO, because the failed flush may have dropped
 *   its data before the write's own flush ran.
 *
 * Error handling never waits for a READ, so deferring reads cannot deadlock directly. However, a
 * deferred READ occupies a bio from a limited pool. While any request is waiting for that pool, a
 * READ therefore fails with EIO instead of being deferred.
 */

import { assert } from '../../base/assert.ts';
import { ERRNO, toSyncError } from '../../base/errno.ts';
import type { Bio } from '../../block/bio.ts';
import type { Completion, Loop } from '../../block/loop.ts';
import { REQ_FLAG, REQ_OP } from '../../block/op.ts';
import type { DmIoRequest, CompletionHook } from '../../dm-io/request.ts';
import type { Leg } from '../legs/leg.ts';

/**
 * A flush that has completed on all legs. `handleErrors` is called on all waiting flushes before
 * `finish` reports the result of any of them.
 */
export interface FlushErrorWaiter {
  handleErrors(): void;
  finish(): void;
}

interface FlushFailure {
  readonly request: DmIoRequest;
  readonly leg: Leg;
  readonly errno: number;
}

/**
 * Tracks the unhandled flush failures of one mirror, and the reads and flushes that wait for them.
 */
export class PendingFlushErrors implements CompletionHook, Completion {
  private readonly loop: Loop;
  private failures: FlushFailure[] = [];
  private readonly explicitlyResolved: DmIoRequest[] = [];
  private deferredReads: { readonly bio: Bio; readonly leg: Leg }[] = [];
  private waiters: FlushErrorWaiter[] = [];

  constructor(loop: Loop) {
    this.loop = loop;
  }

  get isEmpty(): boolean {
    return this.failures.length === 0;
  }

  /**
   * Declares that the submitter of `request` will call `resolve` once it has handled the errors.
   * For other requests, `beforeComplete` makes that call. The mirror's flushes need this because
   * they may handle their errors some time after they complete.
   */
  requireExplicitResolve(request: DmIoRequest): void {
    this.explicitlyResolved.push(request);
  }

  add(request: DmIoRequest, leg: Leg, errno: number): void {
    request.completionHook = this;
    this.failures.push({ request, leg, errno });
    leg.health.onFlushError();
  }

  /**
   * Called just before the completion callback of a failed request. The failure counts as resolved,
   * because that callback handles the error before anything else runs.
   */
  beforeComplete(request: DmIoRequest): void {
    if (!this.explicitlyResolved.includes(request)) this.resolve(request);
  }

  resolve(request: DmIoRequest): void {
    if (this.isEmpty) return;
    this.failures = this.failures.filter((failure) => {
      if (failure.request !== request) return true;
      failure.leg.health.onFlushErrorHandled();
      return false;
    });
    this.loop.defer(this);
  }

  /**
   * Applies the rules above to a bio that succeeded on `leg`, which may change its result to an error.
   * Returns true if the bio may complete now, or false if it has been deferred. `mayDefer` is false
   * while requests wait for the bio pool.
   */
  mayComplete(leg: Leg, bio: Bio, mayDefer: boolean): boolean {
    if (leg.health.pendingFlushErrors === 0) return true;
    if (bio.op === REQ_OP.READ && mayDefer) {
      this.deferredReads.push({ bio, leg });
      return false;
    }
    if (bio.op === REQ_OP.READ || (bio.flags & REQ_FLAG.FUA) !== 0) bio.error = this.findError(leg);
    return true;
  }

  /**
   * Returns the error of the leg's unhandled flush failure. A bio that fails because of that
   * failure may be the one that ejects the leg, and so must name the original error.
   */
  private findError(leg: Leg): number {
    const found = this.failures.find((failure) => failure.leg === leg);
    assert(found !== undefined, 'D8: a pending flush error was not recorded');
    return toSyncError(found.errno);
  }

  /**
   * Returns false if a completed flush may proceed immediately. Otherwise returns true, and calls
   * the waiter from the event loop once no failed request is in flight.
   */
  wait(waiter: FlushErrorWaiter): boolean {
    if (!this.hasRequestInFlight && this.waiters.length === 0) return false;
    this.waiters.push(waiter);
    this.loop.defer(this);
    return true;
  }

  private get hasRequestInFlight(): boolean {
    return this.failures.some(({ request }) => request.inFlight);
  }

  /**
   * Runs from the event loop. Retries the completion of each deferred read: the read is deferred
   * once more if its leg still has an unhandled failure, and fails with TIMED_OUT if its leg was
   * ejected. Then resumes the waiting flushes, unless a failed request is still in flight.
   */
  complete(): void {
    const { deferredReads } = this;
    this.deferredReads = [];
    for (const { bio, leg } of deferredReads) {
      if (leg.health.pendingFlushErrors === 0 && !leg.isActive) bio.error = ERRNO.TIMED_OUT;
      bio.complete();
    }
    if (this.hasRequestInFlight) return;
    const { waiters } = this;
    this.waiters = [];
    // Handle all errors first, because one flush may have lost data that another is about to report
    // as durable.
    for (const waiter of waiters) waiter.handleErrors();
    for (const waiter of waiters) waiter.finish();
  }
}
