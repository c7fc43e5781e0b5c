import { Ring } from '../base/ring.ts';
import { isSync } from './active-links.ts';
import type { RemoteRequest } from './request.ts';

/**
 * FLUSHes and requests with FUA that are under way beside each other. One that fails may take with it what another one
 * was to make durable and calls done, and the failure may be heard last. So what went well is believed when all beside
 * it are answered, and those that come meanwhile wait for the next round. When their connection is lost, one of
 * them may still fail, unheard, and take what is written meanwhile: so writes wait as well, until it is fenced.
 */
export class FlushRound {
  private readonly wentWell = new Ring<RemoteRequest>(16);
  private readonly waiting = new Ring<RemoteRequest>(16);
  /** Whose connection was lost in mid-round, and is not fenced yet; -1: none. */
  private brokenSlot = -1;

  /** True: it waits, the round is over. */
  defers(request: RemoteRequest): boolean {
    if (this.wentWell.length === 0 && this.brokenSlot < 0) return false;
    const waits = isSync(request) || (this.brokenSlot >= 0 && request.isMutation);
    if (waits) this.waiting.push(request);
    return waits;
  }

  /** Not believed yet. */
  keep(request: RemoteRequest): void {
    this.wentWell.push(request);
  }

  /** One that was kept. */
  takeKept(): RemoteRequest | undefined {
    return this.wentWell.shift();
  }

  /** The next round begins: those that waited for it go to `queue`. */
  open(queue: Ring<RemoteRequest>): void {
    this.waiting.moveTo(queue);
  }

  /** Their connection is lost, and nobody knows how the others end: what was kept is unanswered again. */
  breakOff(slot: number, unanswered: Ring<RemoteRequest>): void {
    this.brokenSlot = slot;
    this.wentWell.moveTo(unanswered);
  }

  fenced(slot: number, queue: Ring<RemoteRequest>): void {
    if (slot !== this.brokenSlot) return;
    this.brokenSlot = -1;
    this.open(queue);
  }
}
