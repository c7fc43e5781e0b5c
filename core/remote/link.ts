import { assert } from '../base/assert.ts';
import { ERRNO } from '../base/errno.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import type { Bio } from '../block/bio.ts';
import { MAX_QUERY_SECTORS } from '../block/extent.ts';
import { REPLY_FRAME, REPLY_KIND, ReplyFramer } from '../nbd/client-replies.ts';
import { ALLOCATION, COMMAND, SIZE } from '../nbd/proto.ts';
import { RequestHeader, writeRequest } from '../nbd/wire.ts';
import { copyBytes } from './copy.ts';
import { nbdErrorToErrno } from './errno.ts';
import type { RemoteRequest } from './request.ts';

/** What carries a link's bytes: a Node socket, a socket on a ring, a test's arrays. */
export interface LinkTransport {
  /** There is something to send: `link.gather` is to be called soon. */
  sendSoon(): void;
  /**
   * Nothing more may be sent, and nothing more is taken. When the memory of the link's requests is no
   * longer touched it says `link.released()`: from inside this call, or later.
   */
  abandon(): void;
}

/** The device's side of a link. */
export interface LinkOwner {
  onRequestCompleted(link: RemoteLink, request: RemoteRequest, errno: number): void;
  /** The link is of no use any more; its requests are still its own. */
  onLinkLost(link: RemoteLink, reason: string): void;
  /** Its requests are nobody's now: `link.takeBack` gives them. */
  onLinkReleased(link: RemoteLink): void;
}

/** Takes pieces of memory that are to be sent one after the other. */
export interface SegmentSink {
  /** False: there is no room for one more. */
  addSegment(page: Uint8Array, offset: number, length: number): boolean;
}

/** Requests with the server at once, on one link. The cookie is slot and generation. */
const LINK_DEPTH = 128;

/**
 * One connection in transmission: requests go out pipelined, replies come back in any order. It knows
 * no socket: the transport asks it what to send (`gather`, `sent`) and gives it what came (`consume`,
 * or straight into memory: `locate`, `placed`).
 */
export class RemoteLink {
  /** Which of its device's links it is. */
  readonly slot: number;
  /** Of a lost link: the server has ended it, and so has nothing of it left to do. */
  isClosedByServer = false;
  /** Of a lost link: the network gave up. Its socket has said so, once, and looks as if it was closed since. */
  hasNetworkError = false;
  /** Requests in the table. */
  inFlight = 0;
  // Set by `locate`: memory where the next bytes of a READ belong.
  page: Uint8Array;
  pageOffset = 0;
  pageBytes = 0;

  private readonly owner: LinkOwner;
  private readonly isStructured: boolean;
  private readonly allocationId: number | null;
  private transport: LinkTransport | null = null;
  private lost = false;
  private readonly requests: (RemoteRequest | null)[] = new Array<RemoteRequest | null>(
    LINK_DEPTH,
  ).fill(null);
  private readonly generations = new Uint32Array(LINK_DEPTH);
  private readonly freeSlots = new Int32Array(LINK_DEPTH);
  private readonly headers = new Uint8Array(LINK_DEPTH * SIZE.REQUEST);
  private readonly headerView = new DataView(this.headers.buffer);
  private readonly header = new RequestHeader();
  /** Slots whose bytes are to be sent, first come first served. */
  private readonly sendQueue = new Int32Array(LINK_DEPTH);
  private sendHead = 0;
  private sendTail = 0;
  /** Bytes of the first that are with the kernel. */
  private headSentBytes = 0;
  private readonly framer: ReplyFramer;
  /** The READ whose data is coming, and how far from its beginning the next byte belongs. */
  private reading: RemoteRequest | null = null;
  private readingSlot = 0;
  private dataOffset = 0;

  /** `allocationId`: the connection's id of base:allocation, if it has one. */
  constructor(
    slot: number,
    owner: LinkOwner,
    isStructured: boolean,
    allocationId: number | null = null,
  ) {
    this.allocationId = allocationId;
    this.slot = slot;
    this.owner = owner;
    this.isStructured = isStructured;
    this.framer = new ReplyFramer(isStructured);
    this.page = this.headers;
    for (let i = 0; i < LINK_DEPTH; i += 1) this.freeSlots[i] = LINK_DEPTH - 1 - i;
  }

  /** Once, before anything else. */
  attach(transport: LinkTransport): void {
    assert(this.transport === null, 'a link has two transports');
    this.transport = transport;
  }

  get isLost(): boolean {
    return this.lost;
  }

  get isFull(): boolean {
    return this.inFlight === LINK_DEPTH;
  }

  start(request: RemoteRequest): void {
    assert(!this.lost && !this.isFull, 'submitted a request to a lost or full connection');
    this.inFlight += 1;
    const slot = this.freeSlots[LINK_DEPTH - this.inFlight]!;
    this.generations[slot] = (this.generations[slot]! + 1) >>> 0;
    this.requests[slot] = request;
    this.enqueue(slot, request);
    this.transport!.sendSoon();
  }

  private enqueue(slot: number, request: RemoteRequest): void {
    const { type } = request;
    const { header } = this;
    const range = request.query ?? request.bio;
    const hasRange = range !== null && type !== COMMAND.FLUSH;
    header.type = type;
    header.flags = request.flags;
    header.cookieHigh = this.generations[slot]!;
    header.cookieLow = slot;
    header.offset = hasRange ? range.sector * SECTOR_SIZE : 0;
    header.lengthBytes = hasRange ? range.sectors * SECTOR_SIZE : 0;
    writeRequest(this.headerView, slot * SIZE.REQUEST, header);
    request.isSent = false;
    request.replyErrno = -1;
    request.error = 0;
    request.coverage.clear();
    request.reportedBytes = 0;
    if (request.query !== null) {
      assert(
        request.query.sectors <= MAX_QUERY_SECTORS,
        'the block status query exceeds the maximum length',
      );
      request.query.count = 0;
    }
    this.sendQueue[this.sendTail % LINK_DEPTH] = slot;
    this.sendTail += 1;
  }

  // --- sending

  get hasUnsent(): boolean {
    return !this.lost && this.sendHead < this.sendTail;
  }

  /** Gives what is to be sent, piece by piece, until the sink is full. Returns the bytes given. */
  gather(sink: SegmentSink): number {
    let skip = this.headSentBytes;
    let total = 0;
    for (let i = this.sendHead; i < this.sendTail && !this.lost; i += 1) {
      const slot = this.sendQueue[i % LINK_DEPTH]!;
      const request = this.requests[slot]!;
      if (skip < SIZE.REQUEST) {
        const length = SIZE.REQUEST - skip;
        if (!sink.addSegment(this.headers, slot * SIZE.REQUEST + skip, length)) return total;
        total += length;
        skip = 0;
      } else skip -= SIZE.REQUEST;
      if (request.type !== COMMAND.WRITE) continue;
      const bio = request.bio!;
      let rest = bio.sectors * SECTOR_SIZE - skip;
      for (let v = 0; rest > 0; v += 1) {
        const vec = bio.vecs[v]!;
        if (skip >= vec.length) {
          skip -= vec.length;
          continue;
        }
        const length = rest < vec.length - skip ? rest : vec.length - skip;
        if (!sink.addSegment(vec.page, vec.offset + skip, length)) return total;
        total += length;
        rest -= length;
        skip = 0;
      }
    }
    return total;
  }

  /** The kernel has taken so many bytes of what was gathered. */
  onSent(bytes: number): void {
    if (this.lost) return;
    const first = this.sendHead;
    let left = bytes + this.headSentBytes;
    while (this.sendHead < this.sendTail) {
      const request = this.requests[this.sendQueue[this.sendHead % LINK_DEPTH]!]!;
      const totalBytes = messageBytes(request);
      if (left < totalBytes) break;
      left -= totalBytes;
      request.isSent = true;
      this.sendHead += 1;
    }
    assert(left === 0 || this.sendHead < this.sendTail, 'more bytes sent than queued');
    this.headSentBytes = left;
    // Only now: who hears of an end may start the next request, and send it from inside.
    const end = this.sendHead;
    for (let i = first; i < end && !this.lost; i += 1) {
      const slot = this.sendQueue[i % LINK_DEPTH]!;
      const request = this.requests[slot]!;
      if (request.replyErrno >= 0) this.completeRequest(slot, request, request.replyErrno);
    }
  }

  // --- receiving

  /** Bytes of the server, split anywhere. */
  consume(bytes: Uint8Array, start: number, end: number): void {
    const { framer } = this;
    let at = start;
    while (at < end && !this.lost) {
      if (framer.state === REPLY_FRAME.DATA) {
        this.locateReadBuffer();
        const count = end - at < this.pageBytes ? end - at : this.pageBytes;
        copyBytes(bytes, at, this.page, this.pageOffset, count);
        at += count;
        this.onDataReceived(count);
        continue;
      }
      at = framer.feed(bytes, at, end);
      if (framer.state === REPLY_FRAME.REPLY) this.onReply();
      else if (framer.state === REPLY_FRAME.DEAD) this.disconnect(framer.failure, false);
    }
  }

  /** Bytes of data that come next and belong to one READ; 0: what comes next is a header. */
  get dataWanted(): number {
    return !this.lost && this.framer.state === REPLY_FRAME.DATA ? this.framer.dataLeft : 0;
  }

  /** Sets `page`, `pageAt`, `pageBytes` to the memory of the next bytes of data. */
  locateReadBuffer(): void {
    const bio = this.reading!.bio!;
    let skip = this.dataOffset;
    let v = 0;
    while (skip >= bio.vecs[v]!.length) {
      skip -= bio.vecs[v]!.length;
      v += 1;
    }
    const vec = bio.vecs[v]!;
    const left = this.framer.dataLeft;
    this.page = vec.page;
    this.pageOffset = vec.offset + skip;
    this.pageBytes = left < vec.length - skip ? left : vec.length - skip;
  }

  /** `count` bytes are where `locate` said. */
  onDataReceived(count: number): void {
    const { framer } = this;
    this.dataOffset += count;
    framer.onDataConsumed(count);
    if (framer.state === REPLY_FRAME.DATA) return;
    const request = this.reading!;
    this.reading = null;
    if (framer.kind === REPLY_KIND.SIMPLE) this.completeRequest(this.readingSlot, request, 0);
    else if (framer.isLast) this.finishStructuredReply(this.readingSlot, request);
  }

  /** The server has closed its end: what it was asked is not answered. */
  onClosed(reason: string): void {
    this.disconnect(reason, true);
  }

  /** The link cannot be used any more: bytes that cannot be, an error of the socket. */
  disconnect(reason: string, isClosedByServer: boolean): void {
    if (this.lost) return;
    this.lost = true;
    this.isClosedByServer = isClosedByServer;
    this.reading = null;
    this.owner.onLinkLost(this, reason);
    this.transport!.abandon();
  }

  /** By the transport: nobody touches the requests' memory any more. */
  onReleased(): void {
    assert(this.lost, 'a link was released that is in use');
    this.owner.onLinkReleased(this);
  }

  /** One request of a link that is over; null: there is none left. */
  reclaimRequest(): RemoteRequest | null {
    for (let slot = 0; slot < LINK_DEPTH; slot += 1) {
      const request = this.requests[slot] ?? null;
      if (request === null) continue;
      this.freeSlot(slot);
      return request;
    }
    return null;
  }

  private onReply(): void {
    const { framer } = this;
    const slot = framer.cookieLow;
    const request = slot < LINK_DEPTH ? this.requests[slot]! : null;
    if (request === null || framer.cookieHigh !== this.generations[slot]) {
      this.disconnect('received a reply with an unknown cookie', false);
    } else if (request.replyErrno >= 0) {
      this.disconnect('received a second reply to the same request', false);
    } else if (framer.kind === REPLY_KIND.SIMPLE) this.onSimple(slot, request);
    else this.onChunk(slot, request);
  }

  private onSimple(slot: number, request: RemoteRequest): void {
    const { framer } = this;
    if (request.type !== COMMAND.READ) {
      framer.accept(0);
      this.completeRequest(slot, request, nbdErrorToErrno(framer.error));
    } else if (this.isStructured) {
      this.disconnect(
        'received a simple reply to a READ although structured replies were negotiated',
        false,
      );
    } else if (framer.error !== 0) {
      framer.accept(0);
      this.completeRequest(slot, request, nbdErrorToErrno(framer.error));
    } else {
      this.expectData(slot, request, 0, request.bio!.sectors * SECTOR_SIZE);
    }
  }

  private onChunk(slot: number, request: RemoteRequest): void {
    const { framer } = this;
    const { kind } = framer;
    if (kind === REPLY_KIND.DATA || kind === REPLY_KIND.HOLE) {
      this.onContent(slot, request);
      return;
    }
    if (kind === REPLY_KIND.EXTENT && !this.onExtent(request)) return;
    if (kind === REPLY_KIND.ERROR && request.error === 0)
      request.error = nbdErrorToErrno(framer.error);
    framer.accept(0);
    if (framer.isLast) this.finishStructuredReply(slot, request);
  }

  /** "NBD_REPLY_TYPE_BLOCK_STATUS": in order from the request's offset; the last may go beyond its end. */
  private onExtent(request: RemoteRequest): boolean {
    const { framer } = this;
    const { query } = request;
    if (query === null || framer.contextId !== this.allocationId) {
      this.disconnect('received a block status that was not requested', false);
      return false;
    }
    const from = request.reportedBytes;
    const wanted = query.sectors * SECTOR_SIZE;
    if (from >= wanted) {
      this.disconnect('received a block status beyond the requested range', false);
      return false;
    }
    const extentEnd = from + framer.lengthBytes;
    const to = extentEnd < wanted ? extentEnd : wanted;
    request.reportedBytes = to;
    if ((framer.flags & ALLOCATION.ZERO) === 0) return true;
    const start = Math.ceil(from / SECTOR_SIZE);
    const end = Math.floor(to / SECTOR_SIZE);
    if (start < end) query.add(query.sector + start, query.sector + end);
    return true;
  }

  private onContent(slot: number, request: RemoteRequest): void {
    const { framer } = this;
    if (request.type !== COMMAND.READ) {
      this.disconnect('received data for a request that is not a READ', false);
      return;
    }
    const bio = request.bio!;
    const start = framer.offset - bio.sector * SECTOR_SIZE;
    const end = start + framer.lengthBytes;
    if (start < 0 || end > bio.sectors * SECTOR_SIZE) {
      this.disconnect('received data outside the requested range', false);
    } else if (!request.coverage.add(start, end)) {
      this.disconnect('received overlapping or too many data chunks', false);
    } else if (framer.kind === REPLY_KIND.DATA) {
      this.expectData(slot, request, start, framer.lengthBytes);
    } else {
      zeroBytes(bio, start, end);
      framer.accept(0);
      if (framer.isLast) this.finishStructuredReply(slot, request);
    }
  }

  private expectData(slot: number, request: RemoteRequest, at: number, bytes: number): void {
    this.reading = request;
    this.readingSlot = slot;
    this.dataOffset = at;
    this.framer.accept(bytes);
  }

  private finishStructuredReply(slot: number, request: RemoteRequest): void {
    const isRead = request.type === COMMAND.READ && request.error === 0;
    if (isRead && !request.coverage.isComplete(request.bio!.sectors * SECTOR_SIZE)) {
      this.disconnect('a READ reply did not cover the requested range', false);
    } else this.completeRequest(slot, request, request.error);
  }

  private completeRequest(slot: number, request: RemoteRequest, errno: number): void {
    if (errno === ERRNO.ESHUTDOWN) {
      // It goes away: what it did not do is done when it is back, or fails with the rest.
      this.disconnect('the server is shutting down', false);
      return;
    }
    if (!request.isSent) {
      request.replyErrno = errno;
      return;
    }
    this.freeSlot(slot);
    this.owner.onRequestCompleted(this, request, errno);
  }

  private freeSlot(slot: number): void {
    this.requests[slot] = null;
    this.freeSlots[LINK_DEPTH - this.inFlight] = slot;
    this.inFlight -= 1;
  }
}

function messageBytes(request: RemoteRequest): number {
  if (request.type !== COMMAND.WRITE) return SIZE.REQUEST;
  return SIZE.REQUEST + request.bio!.sectors * SECTOR_SIZE;
}

function zeroBytes(bio: Bio, start: number, end: number): void {
  let skip = start;
  let rest = end - start;
  for (let v = 0; rest > 0; v += 1) {
    const vec = bio.vecs[v]!;
    if (skip >= vec.length) {
      skip -= vec.length;
      continue;
    }
    const length = rest < vec.length - skip ? rest : vec.length - skip;
    vec.page.fill(0, vec.offset + skip, vec.offset + skip + length);
    rest -= length;
    skip = 0;
  }
}
