import { Ring } from '../base/ring.ts';
import { isSyncRequest } from './active-links.ts';
import type { RemoteRequest } from './request.ts';

/**
 * FLUSHes and requests with FUA that are under way beside each other. One that fails may take with it what another one
 * was to make durable and calls done, and the failure may be heard last. So what went well is believed when all beside
 * it are answered, and those that come meanwhile wait for the next round. When their connection is lost, one of
 * them may still fail, unheard, and take what is written meanwhile: so writes wait as well, until it is fenced.
 */
export class FlushRound {
  private readonly succeeded = new Ring<RemoteRequest>(16);
  private readonly waiting = new Ring<RemoteRequest>(16);
  /** Whose connection was lost in mid-round, and is not fenced yet; -1: none. */
  private brokenSlot = -1;

  /** True: it waits, the round is over. */
  tryDefer(request: RemoteRequest): boolean {
    if (this.succeeded.length === 0 && this.brokenSlot < 0) return false;
    const waits = isSyncRequest(request) || (this.brokenSlot >= 0 && request.isMutation);
    if (waits) this.waiting.push(request);
    return waits;
  }

  /** Not believed yet. */
  addSucceeded(request: RemoteRequest): void {
    this.succeeded.push(request);
  }

  /** One that was kept. */
  takeSucceeded(): RemoteRequest | undefined {
    return this.succeeded.shift();
  }

  /** The next round begins: those that waited for it go to `queue`. */
  releaseWaiting(queue: Ring<RemoteRequest>): void {
    this.waiting.moveTo(queue);
  }

  /** Their connection is lost, and nobody knows how the others end: what was kept is unanswered again. */
  interrupt(slot: number, unanswered: Ring<RemoteRequest>): void {
    this.brokenSlot = slot;
    this.succeeded.moveTo(unanswered);
  }

  onFenced(slot: number, queue: Ring<RemoteRequest>): void {
    if (slot !== this.brokenSlot) return;
    this.brokenSlot = -1;
    this.releaseWaiting(queue);
  }
}
