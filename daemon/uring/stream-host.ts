import type { Memory } from './memory.ts';
import type { Ring } from './ring.ts';

/** What a stream asks of the plane it lives on. */
export interface StreamHost<Stream> {
  readonly ring: Ring;
  readonly memory: Memory;
  /** `stream.flushReplies()` will be called before the ring is next entered. */
  wantsFlush(stream: Stream): void;
  /** As much is moved in place as one turn should: requests that come now would only hold memory. */
  readonly isFull: boolean;
  /** Others wait for their turn. */
  readonly isCrowded: boolean;
  /** `stream.goOn()` will be called in the next turn, before the plane sleeps. */
  wantsTurn(stream: Stream): void;
  /** It looks for news before it sleeps, because that has paid. */
  readonly looksBeforeSleeping: boolean;
  /** It may spin for one client's next request: that has paid, and no other client or helper needs the CPU. */
  readonly maySpinForClient: boolean;
  /** `stream.receiveAtLast()` will be called when the replies of this turn have left. */
  receivesLate(stream: Stream): void;
  /** The descriptors are closed and nothing of the stream is in flight. */
  streamClosed(stream: Stream): void;
}

/** A client's descriptors, the stream's to close: one socket, or two pipes. */
export interface StreamFds {
  readonly input: number;
  readonly output: number;
  readonly isSocket: boolean;
}
