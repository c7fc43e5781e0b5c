import type { RingMemory } from './memory.ts';
import type { IoUring } from './ring.ts';

/** What a stream asks of the plane it lives on. */
export interface StreamHost<Stream> {
  readonly ring: IoUring;
  readonly memory: RingMemory;
  /** `stream.flushReplies()` will be called before the ring is next entered. */
  scheduleFlush(stream: Stream): void;
  /** As much is moved in place as one turn should: requests that come now would only hold memory. */
  readonly isBudgetExhausted: boolean;
  /** Others wait for their turn. */
  readonly hasQueuedStreams: boolean;
  /** `stream.goOn()` will be called in the next turn, before the plane sleeps. */
  scheduleStream(stream: Stream): void;
  /** It looks for news before it sleeps, because that has paid. */
  readonly isBusyPolling: boolean;
  /** It may spin for one client's next request: that has paid, and no other client or helper needs the CPU. */
  readonly mayPollForClient: boolean;
  /** `stream.armDeferredReceive()` will be called when the replies of this turn have left. */
  deferReceive(stream: Stream): void;
  /** The descriptors are closed and nothing of the stream is in flight. */
  onStreamClosed(stream: Stream): void;
}

/** A client's descriptors, the stream's to close: one socket, or two pipes. */
export interface StreamFds {
  readonly input: number;
  readonly output: number;
  readonly isSocket: boolean;
}
