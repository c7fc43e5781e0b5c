/*
 * The io_uring transport for a link, which is one NBD connection from this daemon to a remote leg.
 * RemoteLink (core/remote/link.ts) implements the protocol, and this module moves the bytes.
 *
 * Three optimizations reduce copies and wakeups:
 * - Direct receive: the data of a large READ reply is received straight into the request's buffer.
 * - Sends without a completion: a small message uses IOSQE_CQE_SKIP_SUCCESS and MSG_DONTWAIT. The
 *   send either succeeds during submission without a completion queue entry (CQE), or produces a
 *   CQE because the socket did not accept everything.
 * - Peeking: on a Unix socket, the reply to the only request in flight is read with MSG_PEEK and
 *   removed from the socket later (see `shouldPeek`).
 */

import { assert } from '../../../core/base/assert.ts';
import { ERRNO, errnoName } from '../../../core/base/errno.ts';
import type { LinkTransport, SegmentSink, RemoteLink } from '../../../core/remote/link.ts';
import {
  MSG_DONTWAIT,
  MSG_NOSIGNAL,
  MSG_PEEK,
  MSG_WAITALL,
  IORING_OP,
} from '../../host/data-path/abi.ts';
import type { RingMemory, ScratchBuffer } from '../../host/data-path/memory.ts';
import { RingOp, type IoUring } from './ring.ts';
import type { TlsHandle } from '../../nbd/tls/session.ts';
import { TlsRecords } from './tls-records.ts';
import { isUnixSocket, setBlocking } from '../../host/data-path/syscall.ts';

/** The size of the receive buffer, which holds many small replies. */
const RECV_BUFFER_BYTES = 256 * 1024;
/** READ data is received directly if at least this many bytes remain. */
const MIN_DIRECT_RECV_BYTES = 16 * 1024;
/**
 * After a direct receive, only the next reply header is received, because the next reply probably
 * belongs to a large READ too. The size covers a structured reply chunk header and its offset.
 */
const HEADER_BYTES = 28;
/** The size of a peek, which fits the reply to a small request including its chunk header. */
const PEEK_BYTES = 8 * 1024 + 64;
/**
 * The size of the largest message that is sent without a CQE. A socket normally accepts this much
 * at once.
 */
const MAX_SKIP_CQE_BYTES = 8 * 1024 + 64;
/** The maximum number of iovecs in one message. The kernel's limit (IOV_MAX) is 1024. */
const MAX_IOVECS = 256;
const MSG_ALL_OR_FAIL = MSG_NOSIGNAL | MSG_WAITALL | MSG_DONTWAIT;
const IOVEC_BYTES = 16;
const MSGHDR_BYTES = 64;
const TWO32 = 4294967296;

interface LinkHost {
  readonly ring: IoUring;
  readonly memory: RingMemory;
  /**
   * The number of open links. Even an idle link has a receive in flight, so the loop needs this
   * count to tell whether it is waiting for any other I/O.
   */
  linkCount: number;
  readonly freeLinkBuffers: LinkBuffers[];
  /** Arranges for `sendQueued` to be called before the loop next enters the ring. */
  scheduleFlush(link: { sendQueued(): void }): void;
  /** True if the loop busy-polls before sleeping, because recent polls have succeeded. */
  readonly isBusyPolling: boolean;
  /**
   * Arranges for `consumePeeked` to be called with the next submission, or before the thread
   * sleeps.
   */
  deferConsume(link: { consumePeeked(): void }): void;
  /** Arranges for `confirmSend` to be called after the next CQEs have been dispatched. */
  trackSkipCqeSend(link: { confirmSend(): void }): void;
}

/**
 * The receive buffer of a link, and the scratch memory for its msghdr and iovecs. Later links reuse
 * both.
 */
export class LinkBuffers {
  readonly recvBuffer: Uint8Array;
  readonly recvBufferAddress: number;
  readonly scratch: ScratchBuffer;

  constructor(memory: RingMemory) {
    const { address, bytes } = memory.allocatePages(RECV_BUFFER_BYTES);
    this.recvBuffer = bytes;
    this.recvBufferAddress = address;
    this.scratch = memory.allocateScratch(MSGHDR_BYTES + MAX_IOVECS * IOVEC_BYTES);
  }
}

class LinkOp extends RingOp {
  private readonly callback: (result: number) => void;

  constructor(callback: (result: number) => void) {
    super();
    this.callback = callback;
  }

  onComplete(result: number): void {
    this.callback(result);
  }
}

/**
 * Drives the socket of one link, with at most one receive and one send in flight. The constructor
 * puts the socket into blocking mode, registers this object as the transport of the RemoteLink, and
 * starts receiving.
 *
 * The control thread owns the descriptor and closes it. When the link is lost, this class sends
 * nothing more, cancels its operations, and waits for them before it reports that the kernel no
 * longer uses the buffers of the link's requests.
 */
export class UringLink implements LinkTransport, SegmentSink {
  private readonly host: LinkHost;
  private readonly link: RemoteLink;
  private readonly fd: number;
  private readonly tls: TlsRecords | null;
  private readonly buffers: LinkBuffers;
  private readonly iovecs: Uint32Array;
  private readonly recvOp = new LinkOp((result) => this.onReceived(result));
  private readonly sendOp = new LinkOp((result) => this.onSendComplete(result));
  private readonly cancelRecv = new LinkOp(() => this.tryRelease());
  private readonly cancelSend = new LinkOp(() => this.tryRelease());
  /**
   * Removes peeked bytes from the socket. The operation has a CQE only if it fails, which
   * disconnects the link.
   */
  private readonly consumeOp = new LinkOp((result) =>
    this.link.disconnect(errnoName(-result), false),
  );
  private readonly ops = [
    this.recvOp,
    this.sendOp,
    this.consumeOp,
    this.cancelRecv,
    this.cancelSend,
  ];
  private readonly isPlainUnix: boolean;
  /** The size of the message that is being sent without a CQE, or 0. */
  private skipCqeBytes = 0;
  /**
   * True if the last send was meant to skip its CQE but failed. The next send then waits for space.
   */
  private wasSocketFull = false;
  private iovecCount = 0;
  /**
   * The end address of the last iovec, used to merge adjacent segments. -1 if the message is empty.
   */
  private lastEnd = -1;
  private needsFlush = false;
  /** True if the current receive goes straight into the buffer of a READ. */
  private isDirect = false;
  private isPeek = false;
  /** The number of bytes that have been peeked at and processed, but are still in the socket. */
  private peekedBytes = 0;
  /** True from a direct receive until the next receive into the receive buffer is queued. */
  private wasDirect = false;
  private isReleased = false;
  /**
   * The first network error, or 0. The socket reports such an error once and then looks cleanly
   * closed.
   */
  private networkErrno = 0;

  constructor(host: LinkHost, fd: number, link: RemoteLink, tls?: TlsHandle) {
    this.tls = tls === undefined ? null : new TlsRecords(tls, host.memory);
    this.host = host;
    this.fd = fd;
    this.link = link;
    this.buffers = host.freeLinkBuffers.pop() ?? new LinkBuffers(host.memory);
    this.iovecs = this.buffers.scratch.words;
    this.isPlainUnix = isUnixSocket(fd) && tls === undefined;
    setBlocking(fd);
    for (const op of this.ops) host.ring.register(op);
    host.linkCount += 1;
    link.attach(this);
    this.receive();
  }

  /** Null once the link is lost, because the control thread may then be using the session. */
  private get liveTls(): TlsRecords | null {
    return this.link.isLost ? null : this.tls;
  }

  // --- sending

  sendSoon(): void {
    if (this.needsFlush || this.sendOp.inFlight) return;
    this.needsFlush = true;
    this.host.scheduleFlush(this);
  }

  /**
   * Queues one message with the link's unsent requests, unless a send is in flight. A small message
   * is sent without a CQE if the kernel supports that and the socket was not full last time.
   */
  sendQueued(): void {
    this.needsFlush = false;
    if (this.sendOp.inFlight || this.isReleased || !this.link.hasUnsent) return;
    this.iovecCount = 0;
    this.lastEnd = -1;
    const plainBytes = this.link.gather(this);
    this.initMsghdr();
    const bytes = this.tls === null ? plainBytes : this.tls.seal(this.iovecs);
    const { ring } = this.host;
    const { address } = this.buffers.scratch;
    // Send through the ring, so that one system call submits this iteration's requests to all legs
    // before any of their servers can preempt this thread.
    if (bytes > MAX_SKIP_CQE_BYTES || this.wasSocketFull || !ring.supportsPollFirst) {
      ring.prepare(this.sendOp, IORING_OP.SENDMSG, this.fd, address, 1, 0, MSG_NOSIGNAL);
      return;
    }
    ring.prepare(this.sendOp, IORING_OP.SENDMSG, this.fd, address, 1, 0, MSG_ALL_OR_FAIL);
    // Skip the CQE of a successful send. The thread is only waiting for the reply, so that CQE
    // would cost a useless loop iteration.
    ring.setSkipCqe(this.sendOp);
    this.skipCqeBytes = bytes;
    this.host.trackSkipCqeSend(this);
  }

  /**
   * Treats a send that skips its CQE as successful if the kernel has taken the send and has posted
   * no failure. If the send has not been submitted yet, the check is scheduled again.
   */
  confirmSend(): void {
    if (!this.sendOp.inFlight || !this.sendOp.skipsCqe) return;
    const { ring } = this.host;
    if (!ring.isSubmitted(this.sendOp)) {
      this.host.trackSkipCqeSend(this);
      return;
    }
    // Do not confirm a send that has posted a CQE. That send has failed, and its CQE is queued
    // behind replies to earlier requests.
    if (ring.hasCqe(this.sendOp)) return;
    ring.retire(this.sendOp);
    const bytes = this.skipCqeBytes;
    this.skipCqeBytes = 0;
    this.handleSendResult(bytes);
  }

  /**
   * Handles the CQE of a send. A CQE for a send that was meant to have none sets `wasSocketFull`.
   */
  private onSendComplete(result: number): void {
    this.wasSocketFull = this.skipCqeBytes > 0;
    this.skipCqeBytes = 0;
    this.handleSendResult(result);
  }

  /**
   * Appends a segment to the message that is being built, merging it with the previous segment if
   * the two are adjacent. Returns false if the segment needs another iovec and all are in use.
   */
  addSegment(page: Uint8Array, offset: number, length: number): boolean {
    const address = this.host.memory.getAddress(page) + offset;
    const words = this.iovecs;
    if (address === this.lastEnd) {
      const at = MSGHDR_BYTES / 4 + (this.iovecCount - 1) * 4 + 2;
      words[at] = words[at]! + length;
    } else {
      if (this.iovecCount === MAX_IOVECS) return false;
      const at = MSGHDR_BYTES / 4 + this.iovecCount * 4;
      const high = Math.floor(address / TWO32);
      words[at] = address - high * TWO32;
      words[at + 1] = high;
      words[at + 2] = length;
      words[at + 3] = 0;
      this.iovecCount += 1;
    }
    this.lastEnd = address + length;
    return true;
  }

  /**
   * Initializes the struct msghdr. Words 4 and 5 are msg_iov, word 6 is msg_iovlen, and the rest is
   * zero.
   */
  private initMsghdr(): void {
    assert(this.iovecCount > 0, 'the message has no buffers');
    const words = this.iovecs;
    const address = this.buffers.scratch.address + MSGHDR_BYTES;
    const high = Math.floor(address / TWO32);
    words.fill(0, 0, MSGHDR_BYTES / 4);
    words[4] = address - high * TWO32;
    words[5] = high;
    words[6] = this.iovecCount;
  }

  private handleSendResult(wireResult: number): void {
    const result = this.liveTls?.finishSend(wireResult) ?? wireResult;
    this.recordNetworkError(result);
    if (this.link.isLost) {
      this.tryRelease();
      return;
    }
    if (result < 0 && result !== -ERRNO.EINTR && result !== -ERRNO.EAGAIN) {
      this.failLink();
      return;
    }
    if (result > 0) this.link.onSent(result);
    if (this.link.hasUnsent) this.sendSoon();
  }

  // --- receiving

  private receive(): void {
    if (this.recvOp.inFlight || this.peekedBytes > 0 || this.link.isLost) return;
    const { memory } = this.host;
    const wanted = this.link.dataWanted;
    if (wanted >= MIN_DIRECT_RECV_BYTES) {
      this.link.locateReadBuffer();
      const { page, pageOffset, pageBytes } = this.link;
      if (pageBytes >= MIN_DIRECT_RECV_BYTES) {
        this.isDirect = true;
        this.wasDirect = true;
        const address = memory.getAddress(page) + pageOffset;
        this.prepareReceive(address, pageBytes, MSG_WAITALL);
        return;
      }
    }
    this.isDirect = false;
    if (this.shouldPeek) {
      this.isPeek = true;
      this.prepareReceive(this.buffers.recvBufferAddress, PEEK_BYTES, MSG_PEEK);
      return;
    }
    const bytes = this.wasDirect && wanted === 0 ? HEADER_BYTES : RECV_BUFFER_BYTES;
    this.wasDirect = false;
    this.prepareReceive(this.buffers.recvBufferAddress, bytes, 0);
  }

  private prepareReceive(address: number, bytes: number, flags: number): void {
    const { ring } = this.host;
    if (this.tls !== null) this.tls.prepareReceive(ring, this.recvOp, this.fd, address, bytes);
    else ring.prepare(this.recvOp, IORING_OP.RECV, this.fd, address, bytes, 0, flags);
  }

  /**
   * Returns true if the next reply should be read with MSG_PEEK. Removing data from a Unix socket
   * needlessly wakes the server thread that is waiting for the next request. With at most one
   * request in flight, the reply therefore stays in the socket until the next request is sent,
   * which wakes the server anyway.
   *
   * Peeking also requires that the loop is busy-polling, that the kernel can skip CQEs, and that
   * the previous receive was not direct.
   */
  private get shouldPeek(): boolean {
    const { ring, isBusyPolling } = this.host;
    if (!this.isPlainUnix || !isBusyPolling || !ring.supportsPollFirst) return false;
    return this.link.inFlight <= 1 && !this.wasDirect;
  }

  /** Removes the peeked bytes from the socket and queues the next receive. */
  consumePeeked(): void {
    if (this.link.isLost) return;
    const { ring } = this.host;
    const { recvBufferAddress } = this.buffers;
    ring.prepare(
      this.consumeOp,
      IORING_OP.RECV,
      this.fd,
      recvBufferAddress,
      this.peekedBytes,
      0,
      MSG_DONTWAIT,
    );
    // Skip the CQE of the receive that removes the peeked bytes, because that CQE would wake this
    // thread just as it goes to sleep.
    ring.setSkipCqe(this.consumeOp);
    this.peekedBytes = 0;
    // Queue the next receive. The kernel runs it after the one that removes the peeked bytes, so
    // those bytes are not seen twice.
    this.receive();
  }

  /**
   * Handles a completed receive. First marks as finished the earlier operations that succeeded
   * without a CQE. Then passes the bytes to the protocol layer and continues receiving. Peeked
   * bytes are removed from the socket at once if requests are still in flight, and otherwise later.
   * End of stream, or an error other than EINTR or EAGAIN, fails the link. If the link is already
   * lost, the bytes are discarded and the method calls `tryRelease`.
   */
  private onReceived(wireResult: number): void {
    if (this.consumeOp.inFlight) this.host.ring.retire(this.consumeOp);
    // Confirm the send first, because this reply may answer a request in that message. A message
    // that has not been submitted cannot have been answered.
    const { ring } = this.host;
    if (this.sendOp.skipsCqe && ring.isSubmitted(this.sendOp)) this.confirmSend();
    const wasPeek = this.isPeek;
    this.isPeek = false;
    const result = this.liveTls?.finishReceive(wireResult) ?? wireResult;
    this.recordNetworkError(result);
    if (this.link.isLost) {
      this.tryRelease();
      return;
    }
    if (result > 0) {
      if (wasPeek) this.peekedBytes = result;
      if (this.isDirect) this.link.onDataReceived(result);
      else this.link.consume(this.buffers.recvBuffer, 0, result);
    } else if (result !== -ERRNO.EINTR && result !== -ERRNO.EAGAIN) this.failLink();
    if (this.peekedBytes === 0) this.receive();
    else if (this.link.inFlight === 0) this.host.deferConsume(this);
    else this.consumePeeked();
  }

  // --- closing

  /**
   * Remembers the first error that points to a network failure, and sets `link.hasNetworkError`.
   * End of stream, ECONNRESET and EPIPE do not count, because they show that the server closed the
   * connection. EAGAIN, EINTR and ECANCELED do not count either.
   */
  private recordNetworkError(result: number): void {
    if (result >= 0 || this.networkErrno !== 0) return;
    const errno = -result;
    if (errno === ERRNO.EAGAIN || errno === ERRNO.EINTR || errno === ERRNO.ECANCELED) return;
    if (errno === ERRNO.ECONNRESET || errno === ERRNO.EPIPE) return;
    this.networkErrno = errno;
    // After a TLS error, the socket can still show that the server closes the connection.
    this.link.hasNetworkError = errno !== ERRNO.EBADMSG;
  }

  /**
   * Reports the link as lost, either through a network error or because the server closed the
   * connection.
   */
  private failLink(): void {
    const errno = this.networkErrno;
    if (errno === 0) this.link.onClosed('the server has closed the connection');
    else this.link.disconnect(this.tls?.session.failure ?? errnoName(errno), false);
  }

  /**
   * Cancels the operations of a lost link. `link.onReleased` is called once all of them have
   * completed.
   */
  abandon(): void {
    const { ring } = this.host;
    if (this.recvOp.inFlight) ring.prepareCancel(this.cancelRecv, this.recvOp);
    if (this.sendOp.inFlight && !this.sendOp.skipsCqe) {
      ring.prepareCancel(this.cancelSend, this.sendOp);
    }
    this.tryRelease();
  }

  private tryRelease(): void {
    if (!this.link.isLost || this.isReleased) return;
    for (let i = 0; i < this.ops.length; i += 1) if (this.ops[i]!.inFlight) return;
    this.isReleased = true;
    this.tls?.release();
    this.host.linkCount -= 1;
    this.host.freeLinkBuffers.push(this.buffers);
    for (let i = 0; i < this.ops.length; i += 1) this.host.ring.unregister(this.ops[i]!);
    this.link.onReleased();
  }
}
