/**
 * Carries the traffic of one connection to the NBD server of a remote leg over a Node socket.
 * `RemoteLink` (core/remote/link.ts), called the link, encodes the requests and parses the replies,
 * and this module only moves the bytes. daemon/engine/uring/remote-link.ts is the equivalent for io_uring.
 *
 * To fence a lost connection means to wait until the server can no longer execute requests from it
 * (fence.ts).
 */
import { Socket } from 'node:net';

import { assert } from '../../../core/base/assert.ts';
import type { LinkTransport, SegmentSink, RemoteLink } from '../../../core/remote/link.ts';
import { getSocketFd } from '../server/socket-handoff.ts';
import { systemCalls } from '../../host/os/syscalls.ts';
import { describeSocketError } from './connect.ts';
import type { ConnectionRemnant } from './fence.ts';
import type { RemoteSocket, SocketListener } from './socket.ts';

/**
 * The size of the staging buffer. Request headers and small payloads are copied there, so that many
 * requests are sent in one write.
 */
const STAGING_BYTES = 256 * 2 ** 10;
const MAX_COPIED_PAYLOAD_BYTES = 16 * 2 ** 10;
/** Once a write has this many buffers, no further large payload is added to it. */
const MAX_BUFFERS = 64;

/**
 * The transport of a `RemoteLink` on a Node socket. At most one write is in flight at a time. Large
 * payloads are sent directly from the memory of their bios.
 */
export class NodeLink implements LinkTransport, SegmentSink, SocketListener {
  readonly link: RemoteLink;
  /**
   * What remains of the connection after `abandon`. Before it reconnects, the leg waits for the
   * server to close the old connection, so that no old write can land later. The value is a socket
   * on which to wait, 'closed by the server', or 'unobservable' if no socket could be kept open.
   */
  remnant: ConnectionRemnant = 'closed by the server';
  private readonly socket: RemoteSocket;
  private readonly staging = Buffer.allocUnsafeSlow(STAGING_BYTES);
  private stagedFrom = 0;
  private stagedTo = 0;
  private readonly buffers: Buffer[] = [];
  private isScheduled = false;
  /** The number of bytes in the write in flight, or 0 if there is no such write. */
  private sendingBytes = 0;

  constructor(socket: RemoteSocket, link: RemoteLink) {
    this.socket = socket;
    this.link = link;
    link.attach(this);
    socket.setListener(this);
  }

  /**
   * Schedules a write for the end of the current tick, so that requests that are submitted together
   * are sent together. Does nothing while a write is in flight, because its completion starts the
   * next write.
   */
  sendSoon(): void {
    if (this.isScheduled || this.sendingBytes > 0) return;
    this.isScheduled = true;
    process.nextTick(flushNow, this);
  }

  /**
   * Adds a range of memory to the write that is being assembled. A range of up to 16 KiB is copied
   * to the staging buffer, and a larger one is referenced in place. Returns false, without adding
   * the range, if the write is full.
   */
  addSegment(page: Uint8Array, offset: number, length: number): boolean {
    if (length <= MAX_COPIED_PAYLOAD_BYTES) {
      if (this.stagedTo + length > STAGING_BYTES) return false;
      const { staging } = this;
      if (length < 64) {
        for (let i = 0; i < length; i += 1) staging[this.stagedTo + i] = page[offset + i] ?? 0;
      } else staging.set(page.subarray(offset, offset + length), this.stagedTo);
      this.stagedTo += length;
      return true;
    }
    if (this.buffers.length >= MAX_BUFFERS) return false;
    this.pushStaged();
    this.buffers.push(Buffer.from(page.buffer, page.byteOffset + offset, length));
    return true;
  }

  private pushStaged(): void {
    if (this.stagedTo === this.stagedFrom) return;
    this.buffers.push(this.staging.subarray(this.stagedFrom, this.stagedTo));
    this.stagedFrom = this.stagedTo;
  }

  /** Writes as many unsent requests as fit into one write, unless a write is already in flight. */
  flush(): void {
    this.isScheduled = false;
    if (this.sendingBytes > 0 || !this.link.hasUnsent) return;
    this.stagedFrom = 0;
    this.stagedTo = 0;
    this.sendingBytes = this.link.gather(this);
    this.pushStaged();
    const { socket } = this.socket;
    const last = this.buffers.length - 1;
    assert(last >= 0, 'the request batch is empty');
    socket.cork();
    this.buffers.forEach((bytes, i) =>
      this.socket.write(bytes, i === last ? this.onSent : undefined),
    );
    socket.uncork();
    this.buffers.length = 0;
  }

  /**
   * Reports a completed write to the link and starts the next one. After an error, or if the link
   * is lost, reports nothing.
   */
  private readonly onSent = (error?: Error | null): void => {
    const count = this.sendingBytes;
    this.sendingBytes = 0;
    // Do nothing if the write failed or the link is lost. After a failed write, the socket closes
    // and reports the failure through `onEnd`.
    if (error || this.link.isLost) return;
    this.link.onSent(count);
    this.flush();
  };

  onData(bytes: Uint8Array, count: number): void {
    this.link.consume(bytes, 0, count);
  }

  onEnd(code: string): void {
    const closedByServer = code === '' || code === 'ECONNRESET' || code === 'EPIPE';
    this.link.disconnect(
      closedByServer ? 'the server has closed the connection' : describeSocketError(code),
      closedByServer,
    );
  }

  /**
   * Stops using a lost connection, and notifies the link that the memory of its bios is no longer
   * referenced. What happens to the socket depends on its state:
   *
   * - If the server has closed the connection, the socket is destroyed.
   * - Otherwise, if no write is in flight or the socket has failed, it becomes `remnant`.
   * - With a write in flight, the socket is destroyed, because only then does Node release the
   *   write's buffers. A duplicate of the descriptor keeps the connection open and becomes
   *   `remnant`.
   */
  abandon(): void {
    const socket = this.socket.detach();
    if (this.link.isClosedByServer) socket.destroy();
    else if (this.sendingBytes === 0 || socket.destroyed) this.remnant = socket;
    else {
      const fd = getSocketFd(socket);
      this.remnant = fd === undefined ? 'unobservable' : duplicateSocket(fd);
      socket.destroy();
    }
    this.link.onReleased();
  }

  get isBusy(): boolean {
    return !this.link.isLost && (this.link.inFlight > 0 || this.sendingBytes > 0);
  }

  /** Detaches the socket and returns it, still open, for use elsewhere. The link must be idle. */
  releaseSocket(): RemoteSocket {
    assert(!this.isBusy, 'handed over a connection that is busy');
    this.socket.detach();
    return this.socket;
  }
}

function flushNow(link: NodeLink): void {
  link.flush();
}

/**
 * Returns a new socket on a duplicate of `fd`. If dup(2) fails, returns 'unobservable', which means
 * that no socket remains on which to see the server close the connection.
 */
function duplicateSocket(fd: number): ConnectionRemnant {
  const copy = systemCalls().dup(fd);
  return copy < 0 ? 'unobservable' : new Socket({ fd: copy, allowHalfOpen: true });
}
