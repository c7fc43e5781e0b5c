import { assert } from '../../core/base/assert.ts';
import { errnoName } from '../../core/base/errno.ts';
import type { LinkTransport, PieceSink, RemoteLink } from '../../core/remote/link.ts';
import { MSG_DONTWAIT, MSG_NOSIGNAL, MSG_PEEK, MSG_WAITALL, OP } from './abi.ts';
import type { Memory, Room } from './memory.ts';
import { RingOp, type Ring } from './ring.ts';
import { isUnixSocket, setBlocking } from './syscall.ts';

/** Bytes taken in one gulp: many small replies. */
const GULP_BYTES = 256 * 1024;
/** From this on the data of a READ is received straight into its memory. */
const DIRECT_BYTES = 16 * 1024;
/** After such a READ no more than the next reply's header is taken: most likely it is another. */
const HEADER_BYTES = 28;
/** A reply to a small request, its chunk's header and all, which may stay in its socket a little longer. */
const SMALL_REPLY_BYTES = 8 * 1024 + 64;
/** The socket takes so much at once, as a rule: a message that ends only if it does not. */
const SILENT_BYTES = 8 * 1024 + 64;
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
  readonly ring: Ring;
  readonly memory: Memory;
  /** How many there are: each has a receive in the ring while nothing is under way. */
  links: number;
  /** Of links that are over, for those to come. */
  readonly linkPlaces: LinkPlace[];
  /** `flushReplies()` will be called before the ring is next entered. */
  wantsFlush(link: { flushReplies(): void }): void;
  /** It looks for news before it sleeps, and that pays. */
  readonly looksBeforeSleeping: boolean;
  /** `takeReply()` will be called with the next requests to legs, or before the thread sleeps. */
  leavesReply(link: { takeReply(): void }): void;
  /** `hasSent()` will be called when all that has ended has been told. */
  sendsSilently(link: { hasSent(): void }): void;
}

/** Memory of a link; one that comes later has it again. */
export class LinkPlace {
  readonly gulp: Uint8Array;
  readonly gulpAddress: number;
  readonly room: Room;

  constructor(memory: Memory) {
    const { address, bytes } = memory.pages(GULP_BYTES);
    this.gulp = bytes;
    this.gulpAddress = address;
    this.room = memory.carve(MSGHDR_BYTES + MAX_IOVECS * IOVEC_BYTES);
  }
}

class LinkOp extends RingOp {
  private readonly tell: (result: number) => void;

  constructor(tell: (result: number) => void) {
    super();
    this.tell = tell;
  }

  ended(result: number): void {
    this.tell(result);
  }
}

/**
 * A link's socket on the ring: at most one receive and one send in flight. The descriptor is the
 * control thread's to close; a link that is over takes its operations back before it lets go of the
 * memory of its requests, and says nothing more on the connection.
 */
export class UringLink implements LinkTransport, PieceSink {
  private readonly host: LinkHost;
  private readonly link: RemoteLink;
  private readonly fd: number;
  private readonly place: LinkPlace;
  private readonly iovecs: Uint32Array;
  private readonly recvOp = new LinkOp((result) => this.received(result));
  private readonly sendOp = new LinkOp((result) => this.sendEnded(result));
  private readonly cancelRecv = new LinkOp(() => this.finish());
  private readonly cancelSend = new LinkOp(() => this.finish());
  private readonly takeOp = new LinkOp((result) => this.link.lose(errnoName(-result), false));
  private readonly ops = [
    ...[this.recvOp, this.sendOp, this.takeOp],
    ...[this.cancelRecv, this.cancelSend],
  ];
  private readonly isUnix: boolean;
  /** Bytes of a message that ends only if the socket does not take all of them at once. */
  private silentBytes = 0;
  /** It did not: the next one waits until it does. */
  private isFull = false;
  private pieces = 0;
  private lastEnd = -1;
  private needsFlush = false;
  private isDirect = false;
  /** What is received stays in the socket. */
  private isLook = false;
  /** Bytes that have been looked at and acted upon, and are still in the socket. */
  private lookedAt = 0;
  private wasDirect = false;
  private isDone = false;
  /** The network's own error, if there was one: the socket tells it once, and is at a plain end from then on. */
  private networkErrno = 0;

  constructor(host: LinkHost, fd: number, link: RemoteLink) {
    this.host = host;
    this.fd = fd;
    this.link = link;
    this.place = host.linkPlaces.pop() ?? new LinkPlace(host.memory);
    this.iovecs = this.place.room.words;
    this.isUnix = isUnixSocket(fd);
    setBlocking(fd);
    for (const op of this.ops) host.ring.register(op);
    host.links += 1;
    link.attach(this);
    this.receive();
  }

  // --- sending

  sendSoon(): void {
    if (this.needsFlush || this.sendOp.inFlight) return;
    this.needsFlush = true;
    this.host.wantsFlush(this);
  }

  flushReplies(): void {
    this.needsFlush = false;
    if (this.sendOp.inFlight || this.isDone || !this.link.hasUnsent) return;
    this.pieces = 0;
    this.lastEnd = -1;
    const bytes = this.link.gather(this);
    this.setMessage();
    const { ring } = this.host;
    const { address } = this.place.room;
    // By the ring: what all legs are asked in a turn leaves in one system call, before a server has our CPU.
    if (bytes > SILENT_BYTES || this.isFull || !ring.canWaitFirst) {
      ring.prepare(this.sendOp, OP.SENDMSG, this.fd, address, 1, 0, MSG_NOSIGNAL);
      return;
    }
    ring.prepare(this.sendOp, OP.SENDMSG, this.fd, address, 1, 0, MSG_ALL_OR_FAIL);
    // Its end would be a turn of the thread for nothing: what it waits for is the reply.
    ring.setSilent(this.sendOp);
    this.silentBytes = bytes;
    this.host.sendsSilently(this);
  }

  hasSent(): void {
    if (!this.sendOp.inFlight || !this.sendOp.isSilent) return;
    const { ring } = this.host;
    if (!ring.isWithKernel(this.sendOp)) {
      this.host.sendsSilently(this);
      return;
    }
    // A socket that was full: replies to what went before can be told first.
    if (ring.hasEnded(this.sendOp)) return;
    ring.forget(this.sendOp);
    const bytes = this.silentBytes;
    this.silentBytes = 0;
    this.sent(bytes);
  }

  private sendEnded(result: number): void {
    this.isFull = this.silentBytes > 0;
    this.silentBytes = 0;
    this.sent(result);
  }

  piece(page: Uint8Array, offset: number, length: number): boolean {
    const address = this.host.memory.addressOf(page) + offset;
    const words = this.iovecs;
    if (address === this.lastEnd) {
      const at = MSGHDR_BYTES / 4 + (this.pieces - 1) * 4 + 2;
      words[at] = words[at]! + length;
    } else {
      if (this.pieces === MAX_IOVECS) return false;
      const at = MSGHDR_BYTES / 4 + this.pieces * 4;
      const high = Math.floor(address / TWO32);
      words[at] = address - high * TWO32;
      words[at + 1] = high;
      words[at + 2] = length;
      words[at + 3] = 0;
      this.pieces += 1;
    }
    this.lastEnd = address + length;
    return true;
  }

  /** struct msghdr: name, namelen, iov, iovlen, control, controllen, flags. */
  private setMessage(): void {
    assert(this.pieces > 0, 'the message has no buffers');
    const words = this.iovecs;
    const address = this.place.room.address + MSGHDR_BYTES;
    const high = Math.floor(address / TWO32);
    words.fill(0, 0, MSGHDR_BYTES / 4);
    words[4] = address - high * TWO32;
    words[5] = high;
    words[6] = this.pieces;
  }

  private sent(result: number): void {
    this.note(result);
    if (this.link.isLost) {
      this.finish();
      return;
    }
    if (result < 0 && result !== -EINTR && result !== -EAGAIN) {
      this.lose();
      return;
    }
    if (result > 0) this.link.sent(result);
    if (this.link.hasUnsent) this.sendSoon();
  }

  // --- receiving

  private receive(): void {
    if (this.recvOp.inFlight || this.lookedAt > 0 || this.link.isLost) return;
    const { ring, memory } = this.host;
    const wanted = this.link.dataWanted;
    if (wanted >= DIRECT_BYTES) {
      this.link.locate();
      const { page, pageAt, pageBytes } = this.link;
      if (pageBytes >= DIRECT_BYTES) {
        this.isDirect = true;
        this.wasDirect = true;
        const address = memory.addressOf(page) + pageAt;
        ring.prepare(this.recvOp, OP.RECV, this.fd, address, pageBytes, 0, MSG_WAITALL);
        return;
      }
    }
    this.isDirect = false;
    if (this.mayLeaveReply) {
      this.isLook = true;
      const { gulpAddress } = this.place;
      ring.prepare(this.recvOp, OP.RECV, this.fd, gulpAddress, SMALL_REPLY_BYTES, 0, MSG_PEEK);
      return;
    }
    const bytes = this.wasDirect && wanted === 0 ? HEADER_BYTES : GULP_BYTES;
    this.wasDirect = false;
    ring.prepare(this.recvOp, OP.RECV, this.fd, this.place.gulpAddress, bytes, 0, 0);
  }

  /**
   * Taking a reply out of a unix socket wakes the thread of the server that waits for our next request, for
   * nothing. With that request it is awake anyway. So the only reply of a client that waits for it stays.
   */
  private get mayLeaveReply(): boolean {
    const { ring, looksBeforeSleeping } = this.host;
    if (!this.isUnix || !looksBeforeSleeping || !ring.canWaitFirst) return false;
    return this.link.inFlight <= 1 && !this.wasDirect;
  }

  takeReply(): void {
    if (this.link.isLost) return;
    const { ring } = this.host;
    const { gulpAddress } = this.place;
    ring.prepare(this.takeOp, OP.RECV, this.fd, gulpAddress, this.lookedAt, 0, MSG_DONTWAIT);
    // Its end would wake the thread that is about to sleep.
    ring.setSilent(this.takeOp);
    this.lookedAt = 0;
    // The ring does it after that.
    this.receive();
  }

  private received(result: number): void {
    if (this.takeOp.inFlight) this.host.ring.forget(this.takeOp);
    // What a reply is to has left; what is not with the kernel yet it cannot be to.
    const { ring } = this.host;
    if (this.sendOp.isSilent && ring.isWithKernel(this.sendOp)) this.hasSent();
    const wasLook = this.isLook;
    this.isLook = false;
    this.note(result);
    if (this.link.isLost) {
      this.finish();
      return;
    }
    if (result > 0) {
      if (wasLook) this.lookedAt = result;
      if (this.isDirect) this.link.placed(result);
      else this.link.consume(this.place.gulp, 0, result);
    } else if (result !== -EINTR && result !== -EAGAIN) this.lose();
    if (this.lookedAt === 0) this.receive();
    else if (this.link.inFlight === 0) this.host.leavesReply(this);
    else this.takeReply();
  }

  // --- the end

  /** Only an end, a reset, and what a send says after them, are the server's doing. */
  private note(result: number): void {
    if (result >= 0 || this.networkErrno !== 0) return;
    const errno = -result;
    if (errno === EAGAIN || errno === EINTR || errno === ECANCELED) return;
    if (errno === ECONNRESET || errno === EPIPE) return;
    this.networkErrno = errno;
    this.link.isBlind = true;
  }

  private lose(): void {
    const errno = this.networkErrno;
    if (errno === 0) this.link.closed('the server has closed the connection');
    else this.link.lose(errnoName(errno), false);
  }

  abandon(): void {
    const { ring } = this.host;
    if (this.recvOp.inFlight) ring.prepareCancel(this.cancelRecv, this.recvOp);
    if (this.sendOp.inFlight && !this.sendOp.isSilent) {
      ring.prepareCancel(this.cancelSend, this.sendOp);
    }
    this.finish();
  }

  private finish(): void {
    if (!this.link.isLost || this.isDone) return;
    for (let i = 0; i < this.ops.length; i += 1) if (this.ops[i]!.inFlight) return;
    this.isDone = true;
    this.host.links -= 1;
    this.host.linkPlaces.push(this.place);
    for (let i = 0; i < this.ops.length; i += 1) this.host.ring.unregister(this.ops[i]!);
    this.link.released();
  }
}
