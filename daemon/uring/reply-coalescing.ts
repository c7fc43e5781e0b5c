import type { ReplyQueue } from '../../core/export/reply-queue.ts';
import { elapsedUs } from './stopwatch.ts';

/** As many replies leave without waiting for more. */
const ENOUGH = 8;
/** ... and as many where more are sure to come: requests of the client wait for their turn. */
const ENOUGH_OF_BACKLOG = 32;
/** A reply this long pays for a message of its own, and is sent while it is in the CPU's cache. */
const LONG_BYTES = 32 * 1024;
/** How long a client that is busy with earlier replies may take for its next request. */
export const PATIENCE_US = 10;

/**
 * Whether the replies of one client wait a turn for others to come along. One message with eight
 * replies costs both sides less than three messages. So they wait while requests keep coming, and a
 * moment longer for a client that has other work. A client that waits for its one reply gets it at once.
 */
export class ReplyDelay {
  private readonly nowUs: () => number;
  private hasCome = false;
  private cameUs = 0;
  /** Replies in the last message. */
  private last = 0;
  /** The client's queue depth, as far as seen: the most replies ready at once, less one for each wait in vain. */
  private depth = 0;

  /** `nowUs`: as `stopwatchUs`. */
  constructor(nowUs: () => number) {
    this.nowUs = nowUs;
  }

  /** The client waits for each reply before it asks again, as far as one can tell. */
  get isClientWaiting(): boolean {
    return this.last === 1;
  }

  /** Requests have come in. */
  requestsCame(): void {
    this.hasCome = true;
  }

  repliesLeft(replies: number): void {
    this.last = replies;
  }

  /**
   * Asked once a turn. True: another turn first. `maySpin`: nobody needs our CPU meanwhile.
   * `hasBacklog`: requests have come that wait for their turn.
   */
  isWorthIt(replies: ReplyQueue, maySpin: boolean, hasBacklog: boolean): boolean {
    const hasCome = this.hasCome;
    this.hasCome = false;
    const count = replies.length;
    if (count > this.depth) this.depth = count;
    if (count === 0 || replies.payloadBytes(count - 1) >= LONG_BYTES) return false;
    if (hasBacklog) return count < ENOUGH_OF_BACKLOG;
    if (count >= ENOUGH || (count === 1 && this.last <= 1)) return false;
    if (hasCome) {
      this.cameUs = this.nowUs();
      return true;
    }
    // With half of its queue here, the client would soon have nothing to do.
    if (!maySpin || 2 * count >= this.depth) return false;
    if (elapsedUs(this.cameUs, this.nowUs()) <= PATIENCE_US) return true;
    this.depth -= 1;
    return false;
  }
}
