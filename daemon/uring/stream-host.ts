/*
 * The interface between a stream (the connection of one NBD client, stream.ts) and the io_uring
 * event loop that hosts the stream (event-loop.ts).
 */

import type { RingMemory } from './memory.ts';
import type { IoUring } from './ring.ts';

/** The services that a stream needs from the event loop. */
export interface StreamHost<Stream> {
  readonly ring: IoUring;
  readonly memory: RingMemory;
  /** Arranges for `stream.flushReplies` to be called before the loop next enters the ring. */
  scheduleFlush(stream: Stream): void;
  /**
   * True if this iteration has used up its byte budget for synchronous page cache I/O. A request
   * that started now would only hold memory while it waits for a later iteration.
   */
  readonly isBudgetExhausted: boolean;
  /** True if streams are waiting to be resumed. */
  readonly hasQueuedStreams: boolean;
  /**
   * Queues the stream, so that `stream.resume` is called in a later iteration, before the loop
   * sleeps.
   */
  scheduleStream(stream: Stream): void;
  /** True if the loop busy-polls before sleeping, because recent polls have succeeded. */
  readonly isBusyPolling: boolean;
  /**
   * True if the loop may busy-wait for a client's next request. This requires that recent polls
   * have succeeded, and that no other client or kernel worker needs the CPU.
   */
  readonly mayPollForClient: boolean;
  /**
   * Arranges for `stream.armDeferredReceive` to be called after this iteration's replies have been
   * sent. Until then, the stream can chain its next receive to the send of a reply with
   * IOSQE_IO_LINK.
   */
  deferReceive(stream: Stream): void;
  /** Reports that the stream has closed its descriptors and has no operation in flight. */
  onStreamClosed(stream: Stream): void;
}

/** A client's descriptors: one socket, or two pipes. The stream owns and closes them. */
export interface StreamFds {
  readonly input: number;
  readonly output: number;
  readonly isSocket: boolean;
}
