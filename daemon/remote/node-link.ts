/** A link on a Node socket. */
import { Socket } from 'node:net';

import { assert } from '../../core/base/assert.ts';
import type { LinkTransport, SegmentSink, RemoteLink } from '../../core/remote/link.ts';
import { getSocketFd } from '../net/socket-handoff.ts';
import { systemCalls } from '../os/syscalls.ts';
import type { TlsCloseInfo } from '../tls/tunnel.ts';
import { describeSocketError } from './connect.ts';
import type { ConnectionRemnant } from './fence.ts';
import type { RemoteSocket, SocketListener } from './socket.ts';

/** Headers and small payloads are gathered here, so that many requests leave in one write. */
const STAGING_BYTES = 256 * 2 ** 10;
const MAX_COPIED_PAYLOAD_BYTES = 16 * 2 ** 10;
const MAX_BUFFERS = 64;

/** One write is under way at a time; the payload leaves from the bios' own memory. */
export class NodeLink implements LinkTransport, SegmentSink, SocketListener {
  readonly link: RemoteLink;
  /** After `abandon`: for the fence. */
  remnant: ConnectionRemnant = 'closed by the server';
  private readonly socket: RemoteSocket;
  private readonly staging = Buffer.allocUnsafeSlow(STAGING_BYTES);
  private stagedFrom = 0;
  private stagedTo = 0;
  private readonly buffers: Buffer[] = [];
  private isScheduled = false;
  private sending = 0;

  constructor(socket: RemoteSocket, link: RemoteLink) {
    this.socket = socket;
    this.link = link;
    link.attach(this);
    socket.setListener(this);
  }

  /** Of a connection behind TLS. */
  get tlsClose(): Promise<TlsCloseInfo> | null {
    return this.socket.tlsClose;
  }

  sendSoon(): void {
    if (this.isScheduled || this.sending > 0) return;
    this.isScheduled = true;
    process.nextTick(flushNow, this);
  }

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

  flush(): void {
    this.isScheduled = false;
    if (this.sending > 0 || !this.link.hasUnsent) return;
    this.stagedFrom = 0;
    this.stagedTo = 0;
    this.sending = this.link.gather(this);
    this.pushStaged();
    const { socket } = this.socket;
    const last = this.buffers.length - 1;
    assert(last >= 0, 'the request batch is empty');
    socket.cork();
    for (let i = 0; i < last; i += 1) socket.write(this.buffers[i] ?? '');
    socket.write(this.buffers[last] ?? '', this.onSent);
    socket.uncork();
    this.buffers.length = 0;
  }

  private readonly onSent = (error?: Error | null): void => {
    const count = this.sending;
    this.sending = 0;
    // After an error the socket ends, and says so itself.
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

  /** Node lets go of the payload of a write under way only with the socket: a copy of it goes on. */
  abandon(): void {
    const socket = this.socket.detach();
    if (this.link.isClosedByServer) socket.destroy();
    else if (this.sending === 0) this.remnant = socket;
    else {
      const fd = getSocketFd(socket);
      this.remnant = fd === undefined ? 'out of sight' : duplicateSocket(fd);
      socket.destroy();
    }
    this.link.onReleased();
  }

  get isBusy(): boolean {
    return !this.link.isLost && (this.link.inFlight > 0 || this.sending > 0);
  }

  /** The link is idle: its socket goes elsewhere. */
  releaseSocket(): RemoteSocket {
    assert(!this.isBusy, 'handed over a connection that is busy');
    this.socket.detach();
    return this.socket;
  }
}

function flushNow(link: NodeLink): void {
  link.flush();
}

function duplicateSocket(fd: number): ConnectionRemnant {
  const copy = systemCalls().dup(fd);
  return copy < 0 ? 'out of sight' : new Socket({ fd: copy, allowHalfOpen: true });
}
