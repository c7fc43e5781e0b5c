import type { Prng } from '../../../core/base/prng.ts';
import type { LinkTransport, SegmentSink, RemoteLink } from '../../../core/remote/link.ts';
import type { SimClock } from '../harness/clock.ts';
import type { SimConnection, ConnectionEnd, Endpoint } from './connection.ts';

/** What the client's kernel takes at once. */
const SOCKET_BYTES = 64 * 1024;

/** The client's end of a connection: carries the bytes of a core/remote link. */
export class SimTransport implements LinkTransport, SegmentSink, Endpoint {
  readonly link: RemoteLink;
  readonly connection: SimConnection;
  /** After it was lost: how the connection ended; null: it has not, as far as we know. */
  endCause: ConnectionEnd | null = null;
  /** Told of an end that comes after the link was lost. */
  onEnd: (() => void) | null = null;
  private readonly clock: SimClock;
  private readonly prng: Prng;
  private segments: Uint8Array[] = [];
  private freeBytes = 0;
  /** A write is to come, or under way: one at a time. */
  private isScheduled = false;

  constructor(link: RemoteLink, connection: SimConnection, clock: SimClock, prng: Prng) {
    this.link = link;
    this.connection = connection;
    this.clock = clock;
    this.prng = prng;
    connection.toClient.receiver = this;
    link.attach(this);
  }

  sendSoon(): void {
    if (this.isScheduled) return;
    this.isScheduled = true;
    this.clock.schedule(this.prng.below(20), () => this.send());
  }

  /** Memory is read now: what is sent later than this would show in the bytes. */
  addSegment(page: Uint8Array, offset: number, length: number): boolean {
    if (length > this.freeBytes) return false;
    this.freeBytes -= length;
    this.segments.push(page.slice(offset, offset + length));
    return true;
  }

  abandon(): void {
    this.connection.toServer.end('by the other side');
    this.clock.schedule(this.prng.below(2000), () => this.link.onReleased());
  }

  onData(bytes: Uint8Array): void {
    if (!this.link.isLost) this.link.consume(bytes, 0, bytes.length);
  }

  onClose(cause: ConnectionEnd): void {
    this.endCause = cause;
    if (this.link.isLost) this.onEnd?.();
    else this.link.disconnect('the connection has ended', cause === 'by the other side');
  }

  private send(): void {
    if (!this.link.hasUnsent) {
      this.isScheduled = false;
      return;
    }
    this.freeBytes = SOCKET_BYTES + this.prng.below(SOCKET_BYTES);
    const count = this.link.gather(this);
    for (const segment of this.segments) this.connection.toServer.send(segment);
    this.segments = [];
    // The kernel says so a moment later; replies may be faster.
    this.clock.schedule(this.prng.below(300), () => {
      this.isScheduled = false;
      this.link.onSent(count);
      if (this.link.hasUnsent) this.sendSoon();
    });
  }
}
