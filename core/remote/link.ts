/*
 * The transmission phase of one NBD client connection, called a link. A remote device (device.ts)
 * owns one or more links. Requests are pipelined, and the server may answer them in any order.
 *
 * The link has no socket. To send, a transport calls `gather` and then `onSent`. To receive, the
 * transport calls `consume`, or avoids a copy of READ data by calling `locateReadBuffer`, receiving
 * into that memory, and calling `onDataReceived`.
 *
 * Each request in flight has a tag, which is its index in the link's request table. The NBD cookie
 * consists of the tag and a generation that increases whenever the tag is reused, so that the link
 * can detect a reply to an earlier request. Any reply that violates the protocol disconnects the
 * link.
 *
 * A link ends in two steps. `disconnect` marks the link as lost, but the kernel may still be using
 * the requests' buffers. Only after the transport has called `onReleased` may the device take the
 * requests back.
 */

import { assert } from '../base/assert.ts';
import { ERRNO } from '../base/errno.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import type { Bio } from '../block/bio.ts';
import { MAX_QUERY_SECTORS } from '../block/extent.ts';
import { REPLY_FRAME, REPLY_KIND, ReplyFramer } from '../nbd/client-replies.ts';
import { ALLOCATION, COMMAND, SIZE, NBD_ERROR } from '../nbd/proto.ts';
import { RequestHeader, writeRequest } from '../nbd/wire.ts';
import { copyBytes } from './copy.ts';
import type { RemoteRequest } from './request.ts';

/** Moves a link's bytes, for example over a Node.js socket or with io_uring. */
export interface LinkTransport {
  /** Signals that the link has data to send. The transport should call `link.gather` soon. */
  sendSoon(): void;
  /**
   * Stops sending and receiving. The transport must call `link.onReleased()`, during this call or
   * later, once the transport no longer accesses the buffers of the link's requests.
   */
  abandon(): void;
}

export interface LinkOwner {
  /** Called when a request has been fully sent and fully answered. `errno` is 0 on success. */
  onRequestCompleted(link: RemoteLink, request: RemoteRequest, errno: number): void;
  /** Called when the link becomes unusable. The link still owns its unanswered requests. */
  onLinkLost(link: RemoteLink, reason: string): void;
  /**
   * Called when the unanswered requests of a lost link can be taken back with
   * `link.reclaimRequest`.
   */
  onLinkReleased(link: RemoteLink): void;
}

export interface SegmentSink {
  /** Appends a segment. Returns false, without appending it, if the sink is full. */
  addSegment(page: Uint8Array, offset: number, length: number): boolean;
}

const LINK_DEPTH = 128;

/** Encodes requests for one connection, and matches the server's replies to them. */
export class RemoteLink {
  /** The index of this link among its device's links. */
  readonly slot: number;
  /**
   * True if the link was lost because the server closed the connection. The server then reads no
   * more requests from the connection, although it may still be completing the last ones.
   */
  isClosedByServer = false;
  /**
   * Set by the transport if the link was lost to a network error. A socket reports such an error
   * only once, and afterward looks as if the server had closed the connection.
   */
  hasNetworkError = false;
  inFlight = 0;
  // The destination of the next READ data, as set by `locateReadBuffer`.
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
  /** The write verifier that the server has announced on this connection (write-verifiers.ts). */
  readonly verifier: string | undefined;
  private readonly generations = new Uint32Array(LINK_DEPTH);
  private readonly freeTags = new Int32Array(LINK_DEPTH);
  private readonly headers = new Uint8Array(LINK_DEPTH * SIZE.REQUEST);
  private readonly headerView = new DataView(this.headers.buffer);
  private readonly header = new RequestHeader();
  /** A ring of the tags whose requests have not been sent completely, in submission order. */
  private readonly sendQueue = new Int32Array(LINK_DEPTH);
  private sendHead = 0;
  private sendTail = 0;
  /** The number of bytes of the first request in `sendQueue` that have already been sent. */
  private headSentBytes = 0;
  private readonly framer: ReplyFramer;
  /**
   * The READ whose data is arriving. `dataOffset` is the position of the next byte within that
   * READ.
   */
  private reading: RemoteRequest | null = null;
  private readingTag = 0;
  private dataOffset = 0;

  /**
   * @param isStructured Whether the handshake negotiated structured replies.
   * @param allocationId The context ID of base:allocation on this connection, or null if not
   *   negotiated.
   */
  constructor(
    slot: number,
    owner: LinkOwner,
    isStructured: boolean,
    allocationId: number | null = null,
    verifier?: string,
  ) {
    this.verifier = verifier;
    this.allocationId = allocationId;
    this.slot = slot;
    this.owner = owner;
    this.isStructured = isStructured;
    this.framer = new ReplyFramer(isStructured);
    this.page = this.headers;
    for (let i = 0; i < LINK_DEPTH; i += 1) this.freeTags[i] = LINK_DEPTH - 1 - i;
  }

  /** Connects the link to its transport. Call this exactly once, before using the link. */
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

  /**
   * Assigns a tag to `request` and queues it for sending. The link must be neither lost nor full.
   */
  start(request: RemoteRequest): void {
    assert(!this.lost && !this.isFull, 'submitted a request to a lost or full connection');
    this.inFlight += 1;
    const tag = this.freeTags[LINK_DEPTH - this.inFlight]!;
    this.generations[tag] = (this.generations[tag]! + 1) >>> 0;
    this.requests[tag] = request;
    this.enqueue(tag, request);
    this.transport!.sendSoon();
  }

  private enqueue(tag: number, request: RemoteRequest): void {
    const { type } = request;
    const { header } = this;
    const range = request.query ?? request.bio;
    const hasRange = range !== null && type !== COMMAND.FLUSH;
    header.type = type;
    header.flags = request.flags;
    header.cookieHigh = this.generations[tag]!;
    header.cookieLow = tag;
    header.offset = hasRange ? range.sector * SECTOR_SIZE : 0;
    header.lengthBytes = hasRange ? range.sectors * SECTOR_SIZE : 0;
    writeRequest(this.headerView, tag * SIZE.REQUEST, header);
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
    this.sendQueue[this.sendTail % LINK_DEPTH] = tag;
    this.sendTail += 1;
  }

  // Sending

  get hasUnsent(): boolean {
    return !this.lost && this.sendHead < this.sendTail;
  }

  /**
   * Passes the unsent headers and WRITE payloads to `sink` until the sink is full, and returns
   * their total length in bytes. The bytes stay queued until `onSent` confirms them.
   */
  gather(sink: SegmentSink): number {
    let skip = this.headSentBytes;
    let total = 0;
    for (let i = this.sendHead; i < this.sendTail && !this.lost; i += 1) {
      const tag = this.sendQueue[i % LINK_DEPTH]!;
      const request = this.requests[tag]!;
      if (skip < SIZE.REQUEST) {
        const length = SIZE.REQUEST - skip;
        if (!sink.addSegment(this.headers, tag * SIZE.REQUEST + skip, length)) return total;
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
    // Complete requests only after updating the queue, because a completion may start and send a
    // new request.
    const end = this.sendHead;
    for (let i = first; i < end && !this.lost; i += 1) {
      const tag = this.sendQueue[i % LINK_DEPTH]!;
      const request = this.requests[tag]!;
      if (request.replyErrno >= 0) this.completeRequest(tag, request, request.replyErrno);
    }
  }

  // Receiving

  /**
   * Processes the received bytes [start, end), which may be split at any point. Copies READ data
   * into the bios' buffers, and completes each request whose reply ends. A protocol violation
   * disconnects the link, and the remaining bytes are ignored.
   */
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

  /**
   * The number of READ data bytes that come next in the stream, or 0 if something else comes next.
   */
  get dataWanted(): number {
    return !this.lost && this.framer.state === REPLY_FRAME.DATA ? this.framer.dataLeft : 0;
  }

  /**
   * Points `page`, `pageOffset` and `pageBytes` at the part of the bio's buffer that receives the
   * next data.
   */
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

  /**
   * Records that `count` bytes were stored in the memory that `locateReadBuffer` selected, and
   * completes the READ if these bytes end its reply.
   */
  onDataReceived(count: number): void {
    const { framer } = this;
    this.dataOffset += count;
    framer.onDataConsumed(count);
    if (framer.state === REPLY_FRAME.DATA) return;
    const request = this.reading!;
    this.reading = null;
    if (framer.kind === REPLY_KIND.SIMPLE) this.completeRequest(this.readingTag, request, 0);
    else if (framer.isLast) this.finishStructuredReply(this.readingTag, request);
  }

  onClosed(reason: string): void {
    this.disconnect(reason, true);
  }

  disconnect(reason: string, isClosedByServer: boolean): void {
    if (this.lost) return;
    this.lost = true;
    this.isClosedByServer = isClosedByServer;
    this.reading = null;
    this.owner.onLinkLost(this, reason);
    this.transport!.abandon();
  }

  /** Called by the transport of a lost link when the transport no longer accesses the requests' buffers. */
  onReleased(): void {
    assert(this.lost, 'a link was released while still in use');
    this.owner.onLinkReleased(this);
  }

  /** Removes and returns one unanswered request of a released link, or null if none is left. */
  reclaimRequest(): RemoteRequest | null {
    for (let tag = 0; tag < LINK_DEPTH; tag += 1) {
      const request = this.requests[tag] ?? null;
      if (request === null) continue;
      this.freeTag(tag);
      return request;
    }
    return null;
  }

  private onReply(): void {
    const { framer } = this;
    const tag = framer.cookieLow;
    const request = tag < LINK_DEPTH ? this.requests[tag]! : null;
    if (request === null || framer.cookieHigh !== this.generations[tag]) {
      this.disconnect('received a reply with an unknown cookie', false);
    } else if (request.replyErrno >= 0) {
      this.disconnect('received a second reply to the same request', false);
    } else if (framer.kind === REPLY_KIND.SIMPLE) this.onSimple(tag, request);
    else this.onChunk(tag, request);
  }

  private onSimple(tag: number, request: RemoteRequest): void {
    const { framer } = this;
    if (request.type !== COMMAND.READ) {
      framer.accept(0);
      this.completeRequest(tag, request, nbdErrorToErrno(framer.error));
    } else if (this.isStructured) {
      this.disconnect(
        'received a simple reply to a READ although structured replies were negotiated',
        false,
      );
    } else if (framer.error !== 0) {
      framer.accept(0);
      this.completeRequest(tag, request, nbdErrorToErrno(framer.error));
    } else {
      this.expectData(tag, request, 0, request.bio!.sectors * SECTOR_SIZE);
    }
  }

  private onChunk(tag: number, request: RemoteRequest): void {
    const { framer } = this;
    const { kind } = framer;
    if (kind === REPLY_KIND.DATA || kind === REPLY_KIND.HOLE) {
      this.onContent(tag, request);
      return;
    }
    if (kind === REPLY_KIND.EXTENT && !this.onExtent(request)) return;
    if (kind === REPLY_KIND.ERROR && request.error === 0)
      request.error = nbdErrorToErrno(framer.error);
    framer.accept(0);
    if (framer.isLast) this.finishStructuredReply(tag, request);
  }

  /**
   * Handles one extent of a BLOCK_STATUS reply. If the extent reads as zeros, adds its whole
   * sectors to the zero ranges that `request.query` collects. Extents are consecutive from the
   * request's offset, and the last may extend beyond the requested range. Returns false if the
   * extent was invalid and the link has been disconnected.
   */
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

  private onContent(tag: number, request: RemoteRequest): void {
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
      this.expectData(tag, request, start, framer.lengthBytes);
    } else {
      zeroBytes(bio, start, end);
      framer.accept(0);
      if (framer.isLast) this.finishStructuredReply(tag, request);
    }
  }

  private expectData(tag: number, request: RemoteRequest, at: number, bytes: number): void {
    this.reading = request;
    this.readingTag = tag;
    this.dataOffset = at;
    this.framer.accept(bytes);
  }

  private finishStructuredReply(tag: number, request: RemoteRequest): void {
    const isRead = request.type === COMMAND.READ && request.error === 0;
    if (isRead && !request.coverage.isComplete(request.bio!.sectors * SECTOR_SIZE)) {
      this.disconnect('a READ reply did not cover the requested range', false);
    } else this.completeRequest(tag, request, request.error);
  }

  /**
   * Frees the tag of an answered request and reports the request to the device. If the request has
   * not been sent completely, those two steps wait for `onSent`, because the transport may still be
   * reading the request's buffer. An ESHUTDOWN reply disconnects the link instead, and the request
   * counts as unanswered.
   */
  private completeRequest(tag: number, request: RemoteRequest, errno: number): void {
    if (errno === ERRNO.SHUTTING_DOWN) {
      // Treat the request as unanswered. The device then resends the request after reconnecting, or
      // fails it if the device itself has failed.
      this.disconnect('the server is shutting down', false);
      return;
    }
    if (!request.isSent) {
      request.replyErrno = errno;
      return;
    }
    this.freeTag(tag);
    this.owner.onRequestCompleted(this, request, errno);
  }

  private freeTag(tag: number): void {
    this.requests[tag] = null;
    this.freeTags[LINK_DEPTH - this.inFlight] = tag;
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

/**
 * Returns the errno for an NBD error code, or 0 for success. Most NBD codes equal the Linux errno
 * values of the same names. A code that the NBD specification does not define becomes EIO.
 */
function nbdErrorToErrno(error: number): number {
  switch (error) {
    case NBD_ERROR.OK:
    case NBD_ERROR.EPERM:
    case NBD_ERROR.EIO:
    case NBD_ERROR.ENOMEM:
    case NBD_ERROR.EINVAL:
    case NBD_ERROR.ENOSPC:
    case NBD_ERROR.EOVERFLOW:
      return error;
    case NBD_ERROR.ESHUTDOWN:
      return ERRNO.SHUTTING_DOWN;
    case NBD_ERROR.ENOTSUP:
      return ERRNO.EOPNOTSUPP;
    default:
      return ERRNO.EIO;
  }
}
