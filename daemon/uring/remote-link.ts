import { assert } from '../../core/base/assert.ts';
import { errnoName } from '../../core/base/errno.ts';
import type { LinkTransport, SegmentSink, RemoteLink } from '../../core/remote/link.ts';
import { MSG_DONTWAIT, MSG_NOSIGNAL, MSG_PEEK, MSG_WAITALL, IORING_OP } from './abi.ts';
import type { RingMemory, ScratchBuffer } from './memory.ts';
import { RingOp, type IoUring } from './ring.ts';
import { isUnixSocket, setBlocking } from './syscall.ts';

/** Bytes taken in one gulp: many small replies. */
const RECV_BUFFER_BYTES = 256 * 1024;
/** From this on the data of a READ is received straight into its memory. */
const MIN_DIRECT_RECV_BYTES = 16 * 1024;
/** After such a READ no more than the next reply's header is taken: most likely it is another. */
const HEADER_BYTES = 28;
/** A reply to a small request, its chunk's header and all, which may stay in its socket a little longer. */
const PEEK_BYTES = 8 * 1024 + 64;
/** The socket takes so much at once, as a rule: a message that ends only if it does not. */
const MAX_SKIP_CQE_BYTES = 8 * 1024 + 64;
/** Pieces of one sendmsg; the kernel's limit is 1024. */
const MAX_IOVECS = 256;
const MSG_ALL_OR_FAIL = MSG_NOSIGNAL | MSG_WAITALL | MSG_DONTWAIT;
const IOVEC_BYTES = 16;
const MSGHDR_BYTES = 64;
const TWO32 = 4294967296;
const EINTR = 4;
const EAGAIN = 11;
const EPIPE = 32;
const ECONNRESET = 104;
const ECANCELED = 125;

/** What a link asks of the plane it lives on. */
interface LinkHost {
  readonly ring: IoUring;
  readonly memory: RingMemory;
  /** How many there are: each has a receive in the ring while nothing is under way. */
  linkCount: number;
  /** Of links that are over, for those to come. */
  readonly freeLinkBuffers: LinkBuffers[];
  /** `flushReplies()` will be called before the ring is next entered. */
  scheduleFlush(link: { flushReplies(): void }): void;
  /** It looks for news before it sleeps, and that pays. */
  readonly isBusyPolling: boolean;
  /** `consumePeeked()` will be called with the next requests to legs, or before the thread sleeps. */
  deferConsume(link: { consumePeeked(): void }): void;
  /** `confirmSend()` will be called when all that has ended has been told. */
  trackSkipCqeSend(link: { confirmSend(): void }): void;
}

/** Memory of a link; one that comes later has it again. */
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
 * A link's socket on the ring: at most one receive and one send in flight. The descriptor is the
 * control thread's to close; a link that is over takes its operations back before it lets go of the
 * memory of its requests, and says nothing more on the connection.
 */
export class UringLink implements LinkTransport, SegmentSink {
  private readonly host: LinkHost;
  private readonly link: RemoteLink;
  private readonly fd: number;
  private readonly buffers: LinkBuffers;
  private readonly iovecs: Uint32Array;
  private readonly recvOp = new LinkOp((result) => this.onReceived(result));
  private readonly sendOp = new LinkOp((result) => this.onSendComplete(result));
  private readonly cancelRecv = new LinkOp(() => this.tryRelease());
  private readonly cancelSend = new LinkOp(() => this.tryRelease());
  private readonly consumeOp = new LinkOp((result) =>
    this.link.disconnect(errnoName(-result), false),
  );
  private readonly ops = [
    ...[this.recvOp, this.sendOp, this.consumeOp],
    ...[this.cancelRecv, this.cancelSend],
  ];
  private readonly isUnix: boolean;
  /** Bytes of a message that ends only if the socket does not take all of them at once. */
  private skipCqeBytes = 0;
  /** It did not: the next one waits until it does. */
  private wasSocketFull = false;
  private iovecCount = 0;
  private lastEnd = -1;
  private needsFlush = false;
  private isDirect = false;
  /** What is received stays in the socket. */
  private isPeek = false;
  /** Bytes that have been looked at and acted upon, and are still in the socket. */
  private peekedBytes = 0;
  private wasDirect = false;
  private isReleased = false;
  /** The network's own error, if there was one: the socket tells it once, and is at a plain end from then on. */
  private networkErrno = 0;

  constructor(host: LinkHost, fd: number, link: RemoteLink) {
    this.host = host;
    this.fd = fd;
    this.link = link;
    this.buffers = host.freeLinkBuffers.pop() ?? new LinkBuffers(host.memory);
    this.iovecs = this.buffers.scratch.words;
    this.isUnix = isUnixSocket(fd);
    setBlocking(fd);
    for (const op of this.ops) host.ring.register(op);
    host.linkCount += 1;
    link.attach(this);
    this.receive();
  }

  // --- sending

  sendSoon(): void {
    if (this.needsFlush || this.sendOp.inFlight) return;
    this.needsFlush = true;
    this.host.scheduleFlush(this);
  }

  flushReplies(): void {
    this.needsFlush = false;
    if (this.sendOp.inFlight || this.isReleased || !this.link.hasUnsent) return;
    this.iovecCount = 0;
    this.lastEnd = -1;
    const bytes = this.link.gather(this);
    this.initMsghdr();
    const { ring } = this.host;
    const { address } = this.buffers.scratch;
    // By the ring: what all legs are asked in a turn leaves in one system call, before a server has our CPU.
    if (bytes > MAX_SKIP_CQE_BYTES || this.wasSocketFull || !ring.supportsPollFirst) {
      ring.prepare(this.sendOp, IORING_OP.SENDMSG, this.fd, address, 1, 0, MSG_NOSIGNAL);
      return;
    }
    ring.prepare(this.sendOp, IORING_OP.SENDMSG, this.fd, address, 1, 0, MSG_ALL_OR_FAIL);
    // Its end would be a turn of the thread for nothing: what it waits for is the reply.
    ring.setSkipCqe(this.sendOp);
    this.skipCqeBytes = bytes;
    this.host.trackSkipCqeSend(this);
  }

  confirmSend(): void {
    if (!this.sendOp.inFlight || !this.sendOp.skipsCqe) return;
    const { ring } = this.host;
    if (!ring.isSubmitted(this.sendOp)) {
      this.host.trackSkipCqeSend(this);
      return;
    }
    // A socket that was full: replies to what went before can be told first.
    if (ring.hasCqe(this.sendOp)) return;
    ring.retire(this.sendOp);
    const bytes = this.skipCqeBytes;
    this.skipCqeBytes = 0;
    this.handleSendResult(bytes);
  }

  private onSendComplete(result: number): void {
    this.wasSocketFull = this.skipCqeBytes > 0;
    this.skipCqeBytes = 0;
    this.handleSendResult(result);
  }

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

  /** struct msghdr: name, namelen, iov, iovlen, control, controllen, flags. */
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

  private handleSendResult(result: number): void {
    this.recordNetworkError(result);
    if (this.link.isLost) {
      this.tryRelease();
      return;
    }
    if (result < 0 && result !== -EINTR && result !== -EAGAIN) {
      this.failLink();
      return;
    }
    if (result > 0) this.link.onSent(result);
    if (this.link.hasUnsent) this.sendSoon();
  }

  // --- receiving

  private receive(): void {
    if (this.recvOp.inFlight || this.peekedBytes > 0 || this.link.isLost) return;
    const { ring, memory } = this.host;
    const wanted = this.link.dataWanted;
    if (wanted >= MIN_DIRECT_RECV_BYTES) {
      this.link.locateReadBuffer();
      const { page, pageOffset, pageBytes } = this.link;
      if (pageBytes >= MIN_DIRECT_RECV_BYTES) {
        this.isDirect = true;
        this.wasDirect = true;
        const address = memory.getAddress(page) + pageOffset;
        ring.prepare(this.recvOp, IORING_OP.RECV, this.fd, address, pageBytes, 0, MSG_WAITALL);
        return;
      }
    }
    this.isDirect = false;
    if (this.shouldPeek) {
      this.isPeek = true;
      const { recvBufferAddress } = this.buffers;
      ring.prepare(
        this.recvOp,
        IORING_OP.RECV,
        this.fd,
        recvBufferAddress,
        PEEK_BYTES,
        0,
        MSG_PEEK,
      );
      return;
    }
    const bytes = this.wasDirect && wanted === 0 ? HEADER_BYTES : RECV_BUFFER_BYTES;
    this.wasDirect = false;
    ring.prepare(this.recvOp, IORING_OP.RECV, this.fd, this.buffers.recvBufferAddress, bytes, 0, 0);
  }

  /**
   * Taking a reply out of a unix socket wakes the thread of the server that waits for our next request, for
   * nothing. With that request it is awake anyway. So the only reply of a client that waits for it stays.
   */
  private get shouldPeek(): boolean {
    const { ring, isBusyPolling } = this.host;
    if (!this.isUnix || !isBusyPolling || !ring.supportsPollFirst) return false;
    return this.link.inFlight <= 1 && !this.wasDirect;
  }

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
    // Its end would wake the thread that is about to sleep.
    ring.setSkipCqe(this.consumeOp);
    this.peekedBytes = 0;
    // The ring does it after that.
    this.receive();
  }

  private onReceived(result: number): void {
    if (this.consumeOp.inFlight) this.host.ring.retire(this.consumeOp);
    // What a reply is to has left; what is not with the kernel yet it cannot be to.
    const { ring } = this.host;
    if (this.sendOp.skipsCqe && ring.isSubmitted(this.sendOp)) this.confirmSend();
    const wasPeek = this.isPeek;
    this.isPeek = false;
    this.recordNetworkError(result);
    if (this.link.isLost) {
      this.tryRelease();
      return;
    }
    if (result > 0) {
      if (wasPeek) this.peekedBytes = result;
      if (this.isDirect) this.link.onDataReceived(result);
      else this.link.consume(this.buffers.recvBuffer, 0, result);
    } else if (result !== -EINTR && result !== -EAGAIN) this.failLink();
    if (this.peekedBytes === 0) this.receive();
    else if (this.link.inFlight === 0) this.host.deferConsume(this);
    else this.consumePeeked();
  }

  // --- the end

  /** Only an end, a reset, and what a send says after them, are the server's doing. */
  private recordNetworkError(result: number): void {
    if (result >= 0 || this.networkErrno !== 0) return;
    const errno = -result;
    if (errno === EAGAIN || errno === EINTR || errno === ECANCELED) return;
    if (errno === ECONNRESET || errno === EPIPE) return;
    this.networkErrno = errno;
    this.link.hasNetworkError = true;
  }

  private failLink(): void {
    const errno = this.networkErrno;
    if (errno === 0) this.link.onClosed('the server has closed the connection');
    else this.link.disconnect(errnoName(errno), false);
  }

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
    this.host.linkCount -= 1;
    this.host.freeLinkBuffers.push(this.buffers);
    for (let i = 0; i < this.ops.length; i += 1) this.host.ring.unregister(this.ops[i]!);
    this.link.onReleased();
  }
}
