/*
 * A fake NBD client for unit tests of Session, the server's state for one connection after the
 * handshake. Request and reply payloads are in the arena, the buffer memory that sessions share.
 */

import type { Arena } from '../../../core/block/arena.ts';
import type { Export } from '../../../core/export/export.ts';
import { Session, type SessionStream } from '../../../core/export/session.ts';
import { DEFAULT_NEGOTIATED } from '../../../core/nbd/negotiated.ts';
import { REPLY_STYLE } from '../../../core/nbd/chunk.ts';
import { ReplyReader, type ParsedReply } from './reply-reader.ts';
import { concatBytes } from '../util/hex.ts';

/**
 * Acts as both the client and the transport (SessionStream) of a session, with no socket. Sent
 * bytes are queued until the session accepts them. Unless `isReading` is false, replies are
 * collected the next time that the test runs the loop (the queue that delivers I/O completions).
 */
export class SessionClient implements SessionStream {
  readonly session: Session;
  /** The replies collected so far, in the order in which the session sent them. */
  readonly replies: ParsedReply[];
  /** Set to false to simulate a client that sends requests but does not read the replies. */
  isReading = true;
  /**
   * Set to true to make the session see a connection that the client has closed in both directions.
   */
  hasClientHungUp = false;
  /** The reason that the session gave for ending, or undefined while the session is open. */
  endReason: string | undefined;

  private readonly arena: Arena;
  private backlog: Uint8Array[] = [];
  private isFeeding = false;
  /**
   * The payload length of the reply being parsed. The value comes from the session's reply queue,
   * because the header of a simple reply has no length.
   */
  private payloadBytes = 0;
  private readonly reader: ReplyReader;

  constructor(target: Export, arena: Arena, negotiated = DEFAULT_NEGOTIATED) {
    this.arena = arena;
    this.session = new Session(target, arena, this, negotiated);
    this.reader = new ReplyReader(negotiated.style, () =>
      negotiated.style === REPLY_STYLE.SIMPLE ? this.payloadBytes : 0,
    );
    this.replies = this.reader.replies;
  }

  /** Queues bytes for the session, and immediately delivers as many as the session accepts. */
  send(bytes: Uint8Array): void {
    if (bytes.length > 0) this.backlog.push(bytes);
    this.feed();
  }

  /**
   * Parses all replies that the session has queued into `replies`, even if `isReading` is false,
   * and tells the session that they were sent.
   * @throws Error if a reply is incomplete or malformed.
   */
  takeReplies(): void {
    const { replies } = this.session;
    const count = replies.length;
    if (count === 0) return;
    for (let i = 0; i < count; i += 1) {
      const headerOffset = replies.getHeaderOffset(i);
      const header = replies.headers.slice(headerOffset, headerOffset + replies.getHeaderBytes(i));
      const payloadOffset = replies.getPayloadOffset(i);
      this.payloadBytes = replies.getPayloadBytes(i);
      const data = this.arena.bytes.slice(payloadOffset, payloadOffset + this.payloadBytes);
      if (header.length === 0) this.reader.appendData(data);
      else this.reader.feed(concatBytes(header, data));
      if (this.reader.unreadBytes > 0) throw new Error('the session queued an incomplete reply');
    }
    this.session.onRepliesSent(count);
  }

  /**
   * Called by the session when it has queued replies. Schedules `takeReplies`, unless `isReading`
   * is false.
   */
  onRepliesReady(): void {
    if (!this.isReading) return;
    // Take the replies in a deferred callback, because a real stream never sends from within
    // `onRepliesReady` either.
    this.session.target.device.loop.defer({ complete: () => this.takeReplies() });
  }

  /**
   * Called by the session when it accepts input again. Delivers the bytes that are still queued.
   */
  onInputResumed(): void {
    this.feed();
  }

  onSessionEnded(failure: string): void {
    this.endReason = failure;
  }

  /** Delivers queued bytes until the session stops accepting input. Ignores reentrant calls. */
  private feed(): void {
    if (this.isFeeding) return;
    this.isFeeding = true;
    for (let chunk = this.backlog.shift(); chunk !== undefined; chunk = this.backlog.shift()) {
      const consumed = this.deliver(chunk);
      if (consumed < chunk.length) {
        this.backlog.unshift(chunk.subarray(consumed));
        if (consumed === 0) break;
      }
    }
    this.isFeeding = false;
  }

  /**
   * Passes bytes to the session's parser or, if the session is waiting for a request's payload,
   * copies them directly into the arena. Returns the number of bytes consumed, which is 0 if the
   * session accepts no input.
   */
  private deliver(chunk: Uint8Array): number {
    const wanted = this.session.payloadWanted;
    if (wanted === 0) return this.session.consume(chunk, 0, chunk.length);
    const count = Math.min(wanted, chunk.length);
    this.arena.bytes.set(chunk.subarray(0, count), this.session.payloadOffset);
    this.session.onPayloadReceived(count);
    return count;
  }
}
