import type { Arena } from '../../../core/block/arena.ts';
import type { Export } from '../../../core/export/export.ts';
import { Session } from '../../../core/export/session.ts';
import type { SessionStream } from '../../../core/export/stream.ts';
import { DEFAULT_NEGOTIATED, type NegotiatedOptions } from '../../../core/nbd/negotiated.ts';
import { REPLY_STYLE } from '../../../core/nbd/chunk.ts';
import { ReplyReader, type ParsedReply } from './reply-reader.ts';
import { concatBytes } from '../util/hex.ts';

/**
 * A client and its stream in one, without a network: what `send` is given goes in as far as the
 * session takes it, the rest waits; replies are taken at once unless `reading` is false.
 */
export class SessionClient implements SessionStream {
  readonly session: Session;
  /** Replies taken, in the order sent. */
  readonly replies: ParsedReply[];
  /** False: a client that sends, and never reads. */
  isReading = true;
  /** Closed both ways: seen by who looks, or reads to the end. */
  hasClientHungUp = false;
  /** What the session said last; undefined while it lives. */
  endReason: string | undefined;

  private readonly arena: Arena;
  private backlog: Uint8Array[] = [];
  private isFeeding = false;
  /** Simple replies say nothing of their data: it ends where the session says it does. */
  private payloadBytes = 0;
  private readonly reader: ReplyReader;

  constructor(target: Export, arena: Arena, negotiated: NegotiatedOptions = DEFAULT_NEGOTIATED) {
    this.arena = arena;
    this.session = new Session(target, arena, this, negotiated);
    this.reader = new ReplyReader(negotiated.style, () =>
      negotiated.style === REPLY_STYLE.SIMPLE ? this.payloadBytes : 0,
    );
    this.replies = this.reader.replies;
  }

  send(bytes: Uint8Array): void {
    if (bytes.length > 0) this.backlog.push(bytes);
    this.feed();
  }

  /** Takes what waits; also what came while `reading` was false. */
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
      if (this.reader.unreadBytes > 0) throw new Error('a piece that is no whole message');
    }
    this.session.onRepliesSent(count);
  }

  onRepliesReady(): void {
    if (!this.isReading) return;
    // Not from inside the call that made it ready: a stream never sends there either.
    this.session.target.device.loop.defer({ complete: () => this.takeReplies() });
  }

  onInputResumed(): void {
    this.feed();
  }

  onSessionEnded(failure: string): void {
    this.endReason = failure;
  }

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

  private deliver(chunk: Uint8Array): number {
    const wanted = this.session.payloadWanted;
    if (wanted === 0) return this.session.consume(chunk, 0, chunk.length);
    const count = Math.min(wanted, chunk.length);
    this.arena.bytes.set(chunk.subarray(0, count), this.session.payloadOffset);
    this.session.onPayloadReceived(count);
    return count;
  }
}
