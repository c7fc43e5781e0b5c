import type { ReplyQueue } from '../../core/export/reply-queue.ts';
import { elapsedUs } from './stopwatch.ts';

/** As many replies leave without waiting for more. */
const BATCH_REPLIES = 8;
/** ... and as many where more are sure to come: requests of the client wait for their turn. */
const BACKLOG_BATCH_REPLIES = 32;
/** A reply this long pays for a message of its own, and is sent while it is in the CPU's cache. */
const LARGE_REPLY_BYTES = 32 * 1024;
/** How long a client that is busy with earlier replies may take for its next request. */
export const MAX_COALESCE_US = 10;

/**
 * Whether the replies of one client wait a turn for others to come along. One message with eight
 * replies costs both sides less than three messages. So they wait while requests keep coming, and a
 * moment longer for a client that has other work. A client that waits for its one reply gets it at once.
 */
export class ReplyCoalescer {
  private readonly nowUs: () => number;
  private hasNewRequests = false;
  private lastRequestUs = 0;
  /** Replies in the last message. */
  private lastBatchSize = 0;
  /** The client's queue depth, as far as seen: the most replies ready at once, less one for each wait in vain. */
  private queueDepth = 0;

  /** `nowUs`: as `stopwatchUs`. */
  constructor(nowUs: () => number) {
    this.nowUs = nowUs;
  }

  /** The client waits for each reply before it asks again, as far as one can tell. */
  get isClientSynchronous(): boolean {
    return this.lastBatchSize === 1;
  }

  /** Requests have come in. */
  onRequests(): void {
    this.hasNewRequests = true;
  }

  onRepliesSent(replies: number): void {
    this.lastBatchSize = replies;
  }

  /**
   * Asked once a turn. True: another turn first. `maySpin`: nobody needs our CPU meanwhile.
   * `hasBacklog`: requests have come that wait for their turn.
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
    // With half of its queue here, the client would soon have nothing to do.
    if (!mayPoll || 2 * count >= this.queueDepth) return false;
    if (elapsedUs(this.lastRequestUs, this.nowUs()) <= MAX_COALESCE_US) return true;
    this.queueDepth -= 1;
    return false;
  }
}
