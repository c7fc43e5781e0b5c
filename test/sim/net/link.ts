/*
 * Connects the real NBD client (`RemoteLink` in core/remote) to a simulated network connection, in
 * place of a socket. A `RemoteLink`, or link, is the client's protocol state for one connection.
 * The link is lost once the client has stopped using the connection.
 */

import type { Prng } from '../../support/util/prng.ts';
import type { LinkTransport, SegmentSink, RemoteLink } from '../../../core/remote/link.ts';
import type { SimClock } from '../harness/clock.ts';
import type { SimConnection, ConnectionEnd, Endpoint } from './connection.ts';

/** The simulated kernel has space for between one and two times this many bytes in each send. */
const SOCKET_BYTES = 64 * 1024;

/** The client's end of a simulated connection. */
export class SimTransport implements LinkTransport, SegmentSink, Endpoint {
  readonly link: RemoteLink;
  readonly connection: SimConnection;
  /** How the connection ended, or null if the client has not seen it end. */
  endCause: ConnectionEnd | null = null;
  /** Called if the connection ends after the link has already been declared lost. */
  onEnd: (() => void) | null = null;
  private readonly clock: SimClock;
  private readonly prng: Prng;
  private segments: Uint8Array[] = [];
  private freeBytes = 0;
  /** Whether a send is scheduled or in flight. There is at most one at a time. */
  private isScheduled = false;

  constructor(link: RemoteLink, connection: SimConnection, clock: SimClock, prng: Prng) {
    this.link = link;
    this.connection = connection;
    this.clock = clock;
    this.prng = prng;
    connection.toClient.receiver = this;
    link.attach(this);
  }

  /** Schedules a send of the link's queued requests, unless one is already pending. */
  sendSoon(): void {
    if (this.isScheduled) return;
    this.isScheduled = true;
    this.clock.schedule(this.prng.below(20), () => this.send());
  }

  /**
   * Copies a segment into the current send, or returns false if it does not fit. The bytes are read
   * at this moment, so a buffer that was reused too early shows up as wrong data.
   */
  addSegment(page: Uint8Array, offset: number, length: number): boolean {
    if (length > this.freeBytes) return false;
    this.freeBytes -= length;
    this.segments.push(page.slice(offset, offset + length));
    return true;
  }

  /**
   * Closes the client's sending side, and reports shortly afterward that the link's buffers are
   * released.
   */
  abandon(): void {
    this.connection.toServer.end('closed by peer');
    this.clock.schedule(this.prng.below(2000), () => this.link.onReleased());
  }

  /** Passes server bytes to the link, or discards them if the link is lost. */
  onData(bytes: Uint8Array): void {
    if (!this.link.isLost) this.link.consume(bytes, 0, bytes.length);
  }

  /**
   * Records how the connection ended and disconnects the link. If the link is already lost, calls
   * `onEnd` instead.
   */
  onClose(cause: ConnectionEnd): void {
    this.endCause = cause;
    if (this.link.isLost) this.onEnd?.();
    else this.link.disconnect('the connection has ended', cause === 'closed by peer');
  }

  /**
   * Sends as much of the link's queued data as fits. After a random delay, reports the completion
   * to the link and schedules another send if data remains.
   */
  private send(): void {
    if (!this.link.hasUnsent) {
      this.isScheduled = false;
      return;
    }
    this.freeBytes = SOCKET_BYTES + this.prng.below(SOCKET_BYTES);
    const count = this.link.gather(this);
    for (const segment of this.segments) this.connection.toServer.send(segment);
    this.segments = [];
    // Report the completed send after a short delay, as the kernel does, so that a reply can arrive
    // first.
    this.clock.schedule(this.prng.below(300), () => {
      this.isScheduled = false;
      this.link.onSent(count);
      if (this.link.hasUnsent) this.sendSoon();
    });
  }
}
