/*
 * Decides when the NBD replies for one client (stream.ts) are sent. An iteration is one pass of the
 * event loop.
 */

import type { ReplyQueue } from '../../../core/export/reply-queue.ts';
import { elapsedUs } from './stopwatch.ts';

/** Once this many replies are ready, they are sent without waiting for more. */
const BATCH_REPLIES = 8;
/**
 * Replaces `BATCH_REPLIES` while requests have been received but not yet started, because more
 * replies are then certain to follow.
 */
const BACKLOG_BATCH_REPLIES = 32;
/**
 * A reply with this much payload justifies its own message, and is sent while still in the CPU
 * cache.
 */
const LARGE_REPLY_BYTES = 32 * 1024;
/**
 * How long replies may be delayed after new requests last caused a delay, in the hope that another
 * request arrives and its reply can join the same message.
 */
export const MAX_COALESCE_US = 10;

/**
 * Delays the replies of one client so that several can share a message, which saves system calls on
 * both sides. Replies are held while requests keep arriving, and slightly longer if the client is
 * probably still processing earlier replies. A client that sends one request at a time gets each
 * reply immediately.
 */
export class ReplyCoalescer {
  private readonly nowUs: () => number;
  private hasNewRequests = false;
  private lastRequestUs = 0;
  private lastBatchSize = 0;
  /**
   * The client's estimated queue depth. The estimate rises to the number of ready replies whenever
   * that number is larger, and drops by one whenever a wait exceeds `MAX_COALESCE_US`.
   */
  private queueDepth = 0;

  /** `nowUs` is a wrapping microsecond clock such as `stopwatchUs`. */
  constructor(nowUs: () => number) {
    this.nowUs = nowUs;
  }

  /**
   * Returns true if the last message held one reply, which suggests that the client has a queue
   * depth of 1.
   */
  get isClientSynchronous(): boolean {
    return this.lastBatchSize === 1;
  }

  onRequests(): void {
    this.hasNewRequests = true;
  }

  onRepliesSent(replies: number): void {
    this.lastBatchSize = replies;
  }

  /**
   * Returns true if the replies should wait for another iteration. Call this once per iteration,
   * because the call updates the estimated queue depth and clears the flag that `onRequests` sets.
   * The first rule that applies decides:
   *
   * 1. Send if the queue is empty or the newest reply is large.
   * 2. If `hasBacklog` is true, send if `BACKLOG_BATCH_REPLIES` replies are ready, and otherwise
   *    wait.
   * 3. Send if `BATCH_REPLIES` replies are ready, or if exactly one is ready and the previous
   *    message also held at most one.
   * 4. Wait if new requests have arrived since the last call.
   * 5. Send if `mayPoll` is false, or if the ready replies amount to half of `queueDepth` or more.
   * 6. Wait until `MAX_COALESCE_US` have passed since rule 4 last applied, then send.
   *
   * @param mayPoll True if the thread may busy-wait for this client, because no other work needs
   *   the CPU.
   * @param hasBacklog True if the client has requests that were received but not yet started.
   */
  shouldDelay(replies: ReplyQueue, mayPoll: boolean, hasBacklog: boolean): boolean {
    const hasNewRequests = this.hasNewRequests;
    this.hasNewRequests = false;
    const count = replies.length;
    if (count > this.queueDepth) this.queueDepth = count;
    if (count === 0 || replies.getPayloadBytes(count - 1) >= LARGE_REPLY_BYTES) return false;
    if (hasBacklog) return count < BACKLOG_BATCH_REPLIES;
    if (count >= BATCH_REPLIES || (count === 1 && this.lastBatchSize <= 1)) return false;
    if (hasNewRequests) {
      this.lastRequestUs = this.nowUs();
      return true;
    }
    // Stop delaying the replies if polling is not allowed, or if they answer at least half of the
    // client's queue depth, because the client is then about to run out of work.
    if (!mayPoll || 2 * count >= this.queueDepth) return false;
    if (elapsedUs(this.lastRequestUs, this.nowUs()) <= MAX_COALESCE_US) return true;
    this.queueDepth -= 1;
    return false;
  }
}
