/*
 * Serves one NBD connection after the handshake. The session parses requests, allocates their
 * memory, starts them (request.ts) and queues their replies. A transport, called the stream, moves
 * the bytes.
 *
 * TERMS
 *
 *     arena       The payload memory that all connections share (core/block/arena.ts).
 *     slot        One request's buffer in the arena.
 *     spare slot  A 128 KiB buffer outside the shared part of the arena. There is one per connection.
 *     part        A piece of a READ or WRITE that was split to fit in a spare slot.
 *     quarantine  Keeping a slot out of use because an I/O that timed out may still access it.
 *
 * FLOW CONTROL
 *
 * Requests are admitted one at a time. If the next request cannot get a request object or a slot,
 * the session stops consuming input (see BLOCKED), and the socket pushes back on the client. Three
 * rules keep a stalled client from blocking the others:
 *
 * 1. A request allocates all its memory at once and holds none while waiting, which rules out
 *    deadlock.
 * 2. A connection that already holds memory may take only a share of the free memory
 *    (FREE_PER_HELD).
 * 3. A connection that holds no memory can use a spare slot, and splits a larger request into
 *    parts.
 *
 * DISCONNECTS
 *
 * A request that had to wait is dropped if its client has hung up in the meantime. The Linux nbd
 * driver resends such a request on another connection, so executing the old copy later could
 * overwrite newer data.
 */

import { assert } from '../base/assert.ts';
import { ERRNO } from '../base/errno.ts';
import { Pool } from '../base/pool.ts';
import type { ProtocolError } from '../base/reasons.ts';
import { IoOrigin } from '../block/buffer-ref.ts';
import {
  NO_SLOT,
  SlotRequest,
  SPARE_SLOT_BYTES,
  type Arena,
  type SlotWaiter,
} from '../block/arena.ts';
import { DEFAULT_NEGOTIATED, type NegotiatedOptions } from '../nbd/negotiated.ts';
import { REPLY_STYLE } from '../nbd/chunk.ts';
import { COMMAND, LIMIT } from '../nbd/proto.ts';
import { FRAME, RequestFramer } from '../nbd/transmission.ts';
import { BlockStatusHandler } from './block-status.ts';
import type { Export } from './export.ts';
import { quarantineSlot, ReplacementBuffers } from './buffer-quarantine.ts';
import { ReplyQueue, getReplyPayloadBytes } from './reply-queue.ts';
import { ExportRequest, type RequestOwner } from './request.ts';
import { REJECTION } from './rejections.ts';
import type { ResumeWaiter } from './suspension.ts';
import { validateRequest } from './validate.ts';

/**
 * The maximum number of concurrent requests per connection. Further input stays unread. Must be a
 * power of two.
 */
export const MAX_REQUESTS = 256;
/**
 * Limits a connection's share of the arena. A connection that already holds a slot gets another
 * only if, afterward, this many arena bytes are free for each byte that the connection holds.
 *
 * A single connection can therefore take a quarter of the arena, and each further connection a
 * fraction of the rest. This keeps clients that do not read their replies, or do not finish their
 * payloads, from filling the arena with pipelined requests.
 */
const FREE_PER_HELD = 3;

const BLOCKED = {
  NO: 0,
  REQUEST_POOL: 1,
  /** The connection already holds its share of the arena. */
  MEMORY_SHARE: 2,
  /** The current request is in the arena's queue for a slot. */
  SLOT: 3,
  // `unblock` ignores the following values, because freeing resources does not end these waits.
  DEVICE: 4,
  /** A part of a split request is at the device, or its data is being sent to the client. */
  PART: 5,
} as const;
type Blocked = (typeof BLOCKED)[keyof typeof BLOCKED];

/**
 * The transmission phase of one connection to one export. The stream drives the session as follows:
 *
 * - The stream passes received bytes to `consume`. While `payloadWanted` is above 0, the stream instead stores the
 *   bytes directly in the arena at `payloadOffset` and calls `onPayloadReceived`.
 * - The stream sends the entries of `replies` and calls `onRepliesSent`, which frees the slots of those
 *   replies.
 * - The stream calls `endInput` at the end of the input, and `abandon` if the connection is lost.
 */
export class Session implements RequestOwner, SlotWaiter, ResumeWaiter {
  readonly target: Export;
  readonly replies: ReplyQueue;

  private readonly stream: SessionStream;
  private readonly arena: Arena;
  private readonly negotiated: NegotiatedOptions;
  private readonly maxHeldBytes: number;
  private readonly framer: RequestFramer;
  private readonly requestPool: Pool<ExportRequest>;
  private readonly slotRequest = new SlotRequest();
  private readonly origin = new IoOrigin();
  private readonly replacementBuffers: ReplacementBuffers;
  private readonly blockStatus: BlockStatusHandler;
  /** The requests that have started and wait for a suspended device. */
  private readonly parked = new Map<ExportRequest, ResumeWaiter>();
  /**
   * The request that is being admitted: waiting for a slot, receiving its payload, or running in
   * parts.
   */
  private current: ExportRequest | null = null;
  private blocked: Blocked = BLOCKED.NO;
  private heldBytes = 0;
  /**
   * True if `current` has already been counted in the export's `requestsInFlight`, because the request is
   * waiting for a suspended device. A shutdown waits for such a request instead of rejecting it.
   */
  private isCountedInFlight = false;
  hasReceivedDisc = false;
  /** True after DISC, the end of the input, or a failure. Any further input is discarded. */
  private inputClosed = false;
  private abandoned = false;
  private ended = false;
  /** Called for each reply that reports an error. */
  private readonly onErrorReply: (() => void) | null;

  constructor(
    target: Export,
    arena: Arena,
    stream: SessionStream,
    negotiated = DEFAULT_NEGOTIATED,
    onErrorReply: (() => void) | null = null,
  ) {
    this.target = target;
    this.onErrorReply = onErrorReply;
    this.arena = arena;
    this.stream = stream;
    this.negotiated = negotiated;
    this.maxHeldBytes = negotiated.maxHeldBytes ?? arena.maxSlotBytes;
    this.replies = new ReplyQueue(MAX_REQUESTS, negotiated.style);
    this.framer = new RequestFramer(negotiated.style);
    this.requestPool = new Pool(
      4,
      MAX_REQUESTS,
      () => new ExportRequest(this, target, arena, negotiated.style, this.origin),
    );
    this.replacementBuffers = new ReplacementBuffers(arena);
    this.blockStatus = new BlockStatusHandler(target, negotiated, arena);
    this.slotRequest.owner = this;
    target.onClientConnected();
    if (!negotiated.readOnly) target.writers.set(this, negotiated);
  }

  /**
   * The number of requests that have been received and whose replies have not been sent completely.
   */
  get requestsInUse(): number {
    return this.requestPool.inUse;
  }

  get arenaBytes(): number {
    return this.heldBytes;
  }

  /**
   * True if long-running requests should stop early. That is the case if the client is gone, or if
   * the export is shutting down and the input has ended. The end of the input counts because it may
   * be the only visible sign that the client has left.
   */
  get shouldAbort(): boolean {
    return (this.inputClosed && this.target.isShuttingDown) || this.isClientGone;
  }

  /**
   * True if the connection was lost, or if the client has closed it for both sending and receiving.
   */
  get isClientGone(): boolean {
    return this.abandoned || this.stream.hasClientHungUp;
  }

  get isOpen(): boolean {
    return !this.inputClosed;
  }

  /**
   * True while the session cannot consume input. The stream's `onInputResumed` signals the end of
   * the wait.
   */
  get isBlocked(): boolean {
    return this.blocked !== BLOCKED.NO;
  }

  /** True while the session is blocked by a suspended device, which can last indefinitely. */
  get isWaitingForResume(): boolean {
    return this.blocked === BLOCKED.DEVICE;
  }

  /**
   * The number of payload bytes that the stream should store at `payloadOffset`. If 0, use
   * `consume`.
   */
  get payloadWanted(): number {
    const request = this.current;
    if (this.framer.state !== FRAME.PAYLOAD || this.blocked !== BLOCKED.NO) return 0;
    return request === null || request.error !== 0
      ? 0
      : this.framer.payloadLeft - request.remainingBytes;
  }

  get payloadOffset(): number {
    const request = this.current;
    assert(request !== null && request.slot !== NO_SLOT, 'no payload is expected');
    return request.payloadOffset + request.lengthBytes - this.payloadWanted;
  }

  /** True if the current request was rejected, so that its payload must be read and discarded. */
  private get isSkipping(): boolean {
    return this.current !== null && this.current.error !== 0;
  }

  /**
   * Parses the received bytes [start, end) and returns the number consumed. Bytes remain unconsumed
   * if they are payload (see `payloadWanted`), or if the session is blocked until `onInputResumed`.
   */
  consume(bytes: Uint8Array, start: number, end: number): number {
    let at = start;
    while (at < end && !this.inputClosed) {
      switch (this.framer.state) {
        case FRAME.HEADER:
          at = this.framer.feed(bytes, at, end);
          this.onHeaderBytes();
          break;
        case FRAME.PAYLOAD:
          if (!this.isSkipping) return at - start;
          at += this.skipPayload(end - at);
          break;
        case FRAME.REQUEST:
          assert(this.blocked !== BLOCKED.NO, 'a pending request is not blocked on anything');
          return at - start;
        case FRAME.DEAD:
          assert(false, 'the framer has failed, but its input is still open');
      }
    }
    return this.inputClosed ? end - start : at - start;
  }

  onPayloadReceived(count: number): void {
    assert(count <= this.payloadWanted, 'received more payload than expected');
    this.takePayload(count);
  }

  /**
   * Removes the oldest `count` entries of `replies`, which the stream has sent, and frees their
   * resources. This may start the next part of a split READ, resume blocked input, or end the
   * session.
   */
  onRepliesSent(count: number): void {
    assert(count <= this.replies.length, 'more replies sent than queued');
    for (let i = 0; i < count; i += 1) this.shiftReply();
    this.unblock();
    this.endIfDone();
  }

  /**
   * Handles the end of the client's input. Requests that have started are still answered, and a
   * partially received request is dropped. `closedUncleanly` means that the client did not send
   * DISC, and therefore may not receive the remaining replies.
   */
  endInput(closedUncleanly = true): void {
    this.closeInput(closedUncleanly);
    this.endIfDone();
  }

  /**
   * Handles the loss of the connection. Queued replies and a partially received request are
   * dropped, and so are parked requests, because a forwarder without clients never resumes. Other
   * requests that have started complete without a reply.
   */
  abandon(): void {
    if (this.abandoned) return;
    this.abandoned = true;
    this.closeInput(true);
    while (this.replies.length > 0) this.shiftReply();
    this.abortParked();
    this.endIfDone();
  }

  private onHeaderBytes(): void {
    if (this.framer.state === FRAME.DEAD) this.fail('invalid-magic' satisfies ProtocolError);
    else if (this.framer.state === FRAME.REQUEST) this.beginRequest();
  }

  private beginRequest(): void {
    const header = this.framer.header;
    if (header.type === COMMAND.DISC) {
      this.hasReceivedDisc = true;
      this.endInput(false);
      return;
    }
    if (this.framer.payloadBytes > LIMIT.REFUSED_PAYLOAD_BYTES) {
      this.fail('payload-too-large' satisfies ProtocolError);
      return;
    }
    const request = this.requestPool.get();
    if (request === undefined) {
      this.blocked = BLOCKED.REQUEST_POOL;
      return;
    }
    request.init(header, validateRequest(header, this.target, this.negotiated));
    this.current = request;
    if (this.allocateBuffer(request)) this.acceptRequest(request);
  }

  /**
   * Allocates the request's slot, splitting the request if only a spare slot is available. Returns
   * false if the session is now blocked, by a suspended device or for lack of memory. Returns true
   * if the request has its slot, needs none, or has failed. A request that is larger than the arena
   * can ever provide fails with ENOMEM.
   */
  private allocateBuffer(request: ExportRequest): boolean {
    const lengthBytes = request.error === 0 ? request.slotBytesNeeded : 0;
    if (lengthBytes > this.arena.maxSlotBytes) request.error = ERRNO.ENOMEM;
    if (lengthBytes === 0 || request.error !== 0) return true;
    if (this.target.suspension.isActive) {
      this.waitForResume();
      return false;
    }
    if (this.heldBytes > 0 && !this.fitsMemoryShare(lengthBytes)) {
      this.blocked = BLOCKED.MEMORY_SHARE;
      return false;
    }
    let slot = this.arena.allocate(lengthBytes);
    if (slot === NO_SLOT && this.canUseSpareSlot(request, lengthBytes)) {
      if (lengthBytes > SPARE_SLOT_BYTES) request.splitToFit(SPARE_SLOT_BYTES);
      slot = this.arena.allocateSpare(request.slotBytesNeeded);
    }
    if (slot === NO_SLOT) {
      this.blocked = BLOCKED.SLOT;
      this.arena.wait(this.slotRequest, lengthBytes);
      return false;
    }
    this.assignSlot(request, slot);
    return true;
  }

  /**
   * Returns true if the request may use a spare slot, which requires that the connection holds no
   * memory. A request that needs splitting must also be the connection's only request, because no
   * other reply may appear in the middle of the data of a simple reply.
   */
  private canUseSpareSlot(request: ExportRequest, lengthBytes: number): boolean {
    if (this.heldBytes > 0) return false;
    if (lengthBytes <= SPARE_SLOT_BYTES) return this.arena.hasSpareSlot(lengthBytes);
    return (
      request.isSplittable &&
      this.requestPool.inUse === 1 &&
      this.arena.hasSpareSlot(SPARE_SLOT_BYTES)
    );
  }

  /**
   * Blocks the current request until the device resumes. The request gets no slot before then,
   * because that memory would be unavailable for the whole suspension. Unless a shutdown has
   * already begun, the request now counts as in flight, so that a later shutdown waits for it.
   */
  private waitForResume(): void {
    const { target } = this;
    this.blocked = BLOCKED.DEVICE;
    if (!this.isCountedInFlight && !target.isShuttingDown) {
      this.isCountedInFlight = true;
      target.onRequestStarted();
    }
    target.suspension.addWaiter(this);
  }

  onDeviceResumed(): void {
    const request = this.current;
    assert(
      this.blocked === BLOCKED.DEVICE && request !== null,
      'resumed a session that was not waiting for the device',
    );
    // Initialize the request again, because the device's block size may have changed while the
    // device was suspended.
    request.init(this.framer.header, REJECTION.NONE, request.doneBytes);
    this.blocked = BLOCKED.MEMORY_SHARE;
    this.unblock();
  }

  /**
   * Returns true if the connection may hold `lengthBytes` more, according to both `maxHeldBytes`
   * and FREE_PER_HELD. If not, the session retries when this connection frees a slot. Call this
   * only while the connection holds a slot, because otherwise there would be no retry.
   */
  private fitsMemoryShare(lengthBytes: number): boolean {
    const freeBytes = this.arena.maxSlotBytes - this.arena.usedBytes - lengthBytes;
    if (this.heldBytes + lengthBytes > this.maxHeldBytes) return false;
    return FREE_PER_HELD * (this.heldBytes + lengthBytes) <= freeBytes;
  }

  private assignSlot(request: ExportRequest, slot: number): void {
    request.slot = slot;
    this.heldBytes += this.arena.slotBytes(slot);
  }

  /**
   * Continues the current request with the slot that it was waiting for. Releases the slot instead
   * if the input has closed or the device has been suspended in the meantime.
   */
  onSlotGranted(wait: SlotRequest): void {
    const slot = wait.slot;
    wait.slot = NO_SLOT;
    const request = this.current;
    if (this.inputClosed || request === null) {
      this.arena.release(slot);
      return;
    }
    assert(
      this.blocked === BLOCKED.SLOT,
      'granted memory to a session that was not waiting for it',
    );
    if (this.target.suspension.isActive) {
      this.arena.release(slot);
      this.waitForResume();
      return;
    }
    this.assignSlot(request, slot);
    this.acceptRequest(request);
    if (!this.inputClosed) this.stream.onInputResumed();
  }

  /**
   * Admits a request that has its slot or needs none: either executes the request or starts
   * receiving the payload. A split READ blocks further input until its last part. If the request
   * had to wait and the client has hung up meanwhile, drops the request and ends the session.
   */
  private acceptRequest(request: ExportRequest): void {
    if (this.blocked !== BLOCKED.NO && this.stream.hasClientHungUp) {
      // Close the session and drop the waiting request, because the client has disconnected and may
      // have resent the request on another connection and since written newer data. The session did
      // not see the disconnect earlier, because it reads nothing while it is blocked.
      this.fail('');
      return;
    }
    if (request.isSplit && request.type === COMMAND.READ) {
      // Keep the header in the framer and admit no other request until the last part has been
      // answered.
      this.blocked = BLOCKED.PART;
      this.execute(request);
      return;
    }
    this.blocked = BLOCKED.NO;
    if (this.framer.state === FRAME.REQUEST) this.framer.accept();
    if (this.framer.state === FRAME.PAYLOAD) return;
    this.current = null;
    this.execute(request);
  }

  private skipPayload(maxBytes: number): number {
    const left = this.framer.payloadLeft;
    const count = maxBytes < left ? maxBytes : left;
    this.takePayload(count);
    return count;
  }

  private takePayload(count: number): void {
    this.framer.onPayloadConsumed(count);
    const request = this.current;
    assert(request !== null, 'received payload without a request');
    if (this.framer.payloadLeft > request.remainingBytes) return;
    if (request.remainingBytes > 0) this.blocked = BLOCKED.PART;
    else this.current = null;
    this.execute(request);
  }

  private execute(request: ExportRequest): void {
    const { isCountedInFlight, target } = this;
    this.isCountedInFlight = false;
    // Reject a request that is not yet counted as in flight if the export is shutting down. The
    // check is repeated here because the shutdown may have begun while the payload was arriving.
    if (request.error === 0 && target.isShuttingDown && !isCountedInFlight)
      request.reject(REJECTION.SHUTTING_DOWN);
    if (request.error !== 0) {
      if (isCountedInFlight) target.onRequestCompleted();
      this.queueReply(request);
      return;
    }
    if (!isCountedInFlight) target.onRequestStarted();
    if (request.type === COMMAND.BLOCK_STATUS) this.blockStatus.handle(request, this);
    else request.start();
  }

  onRequestDone(request: ExportRequest): void {
    this.target.onRequestCompleted();
    this.queueReply(request);
  }

  onBufferQuarantined(request: ExportRequest): void {
    const lengthBytes = this.arena.slotBytes(request.slot);
    // Copy the client's data out first, so that the request holds no slot while it waits for a new
    // one.
    const retained = request.copyRetainedData();
    this.quarantineBuffer(request);
    this.reallocateBuffer(request, lengthBytes, retained);
  }

  private reallocateBuffer(
    request: ExportRequest,
    lengthBytes: number,
    retained: Uint8Array | null,
  ): void {
    let wasGranted = false;
    // eslint-disable-next-line no-restricted-syntax -- allocates only when a request loses its slot
    this.replacementBuffers.allocate(lengthBytes, this.heldBytes === 0, (slot) => {
      wasGranted = true;
      this.heldBytes += this.arena.slotBytes(slot);
      request.resumeInSlot(slot, retained);
    });
    // Release the write lock while waiting, because the requests that hold the memory may need that
    // lock.
    if (!wasGranted) request.releaseLock();
  }

  onDeviceSuspended(request: ExportRequest): void {
    // Park the request from the event loop instead of directly, to avoid deep recursion: parking
    // releases the write lock, which starts the next waiter, which finds the device suspended too.
    // eslint-disable-next-line no-restricted-syntax -- allocates only when a suspension interrupts a request
    this.target.device.loop.defer({ complete: () => this.parkUntilResumed(request) });
  }

  /**
   * Releases the request's slot and write lock, so that other requests can use them during the
   * suspension. A WRITE's data is copied out first. When the device resumes, the request continues
   * in a new slot, or is aborted if the client is gone.
   */
  private parkUntilResumed(request: ExportRequest): void {
    const hasSlot = request.slot !== NO_SLOT;
    const lengthBytes = hasSlot ? this.arena.slotBytes(request.slot) : 0;
    const retained = hasSlot ? request.copyRetainedData() : null;
    this.releaseSlot(request);
    request.releaseLock();
    // eslint-disable-next-line no-restricted-syntax -- allocates only when a suspension interrupts a request
    const onDeviceResumed = (): void => {
      this.parked.delete(request);
      if (hasSlot && !this.isClientGone) this.reallocateBuffer(request, lengthBytes, retained);
      else request.resumeInSlot(NO_SLOT, null);
    };
    this.parked.set(request, this.target.suspension.whenResumed(onDeviceResumed));
    if (this.abandoned) this.abortParked();
  }

  /** Wakes the parked requests of an abandoned session, which then find that the client is gone. */
  private abortParked(): void {
    // eslint-disable-next-line no-restricted-syntax -- allocates only when a connection ends
    for (const waiter of this.parked.values()) this.target.suspension.wakeEarly(waiter);
  }

  private quarantineBuffer(request: ExportRequest): void {
    const { slot, bufferRef } = request;
    if (slot !== NO_SLOT) {
      this.heldBytes -= this.arena.slotBytes(slot);
      quarantineSlot(this.arena, slot, bufferRef);
    }
    request.detachBuffer();
  }

  private queueReply(request: ExportRequest): void {
    // A forwarder would pass EIO on to its client. After ESHUTDOWN, it resends the request to the
    // host that has taken over.
    if (request.error !== 0 && this.negotiated.isForwarder === true && this.target.isTakenOver())
      request.reject(REJECTION.SHUTTING_DOWN);
    // If the input has closed, a request that was cut short gets no error reply. When the daemon is
    // restarting, the Linux nbd driver then resends the request on its next connection, and the
    // application sees no error.
    const isAborted = request.rejection === REJECTION.SHUTTING_DOWN || request.isPartiallyDone;
    if (this.abandoned || (this.inputClosed && isAborted)) {
      this.recycle(request);
      this.endIfDone();
      return;
    }
    if (this.blocked === BLOCKED.PART && !this.finishPart(request)) return;
    if (getReplyPayloadBytes(request) === 0) this.releaseSlot(request);
    if (request.error !== 0) this.onErrorReply?.();
    const wasEmpty = this.replies.length === 0;
    this.replies.push(request);
    if (wasEmpty) this.stream.onRepliesReady();
    this.unblock();
  }

  /**
   * Handles a completed part of a split request, and returns true if the caller should queue a
   * reply.
   *
   * Every part of a READ has a reply. A WRITE continues with its next part, and if a part fails,
   * `takePayload` sends the error after the rest of the payload has been skipped. A READ that fails
   * midway through a simple reply closes the connection, because the reply header has already
   * reported success.
   */
  private finishPart(request: ExportRequest): boolean {
    const isRead = request.type === COMMAND.READ;
    if (request.error === 0 && request.remainingBytes > 0) {
      if (!isRead) this.startNextPart(request);
      return isRead;
    }
    // This part is the last one. After a failed WRITE, the rest of the payload is read and
    // discarded.
    request.remainingBytes = 0;
    this.blocked = BLOCKED.NO;
    if (
      isRead &&
      request.error !== 0 &&
      request.doneBytes > 0 &&
      this.negotiated.style === REPLY_STYLE.SIMPLE
    ) {
      this.fail('a READ failed after part of its data had been sent');
      return false;
    }
    if (isRead) {
      this.current = null;
      this.framer.accept();
    } else this.releaseSlot(request);
    this.stream.onInputResumed();
    return isRead;
  }

  private startNextPart(request: ExportRequest): void {
    this.releaseSlot(request);
    request.init(this.framer.header, REJECTION.NONE, request.doneBytes + request.lengthBytes);
    this.blocked = BLOCKED.MEMORY_SHARE;
    if (this.allocateBuffer(request)) this.acceptRequest(request);
    if (!this.isBlocked && !this.inputClosed) this.stream.onInputResumed();
  }

  private shiftReply(): void {
    const request = this.replies.shift();
    if (request === null) return;
    if (request.remainingBytes > 0 && !this.inputClosed) this.startNextPart(request);
    else this.recycle(request);
  }

  private recycle(request: ExportRequest): void {
    this.releaseSlot(request);
    this.requestPool.put(request);
  }

  private releaseSlot(request: ExportRequest): void {
    if (request.bufferRef.isPinned) this.quarantineBuffer(request);
    if (request.slot === NO_SLOT) return;
    this.heldBytes -= this.arena.slotBytes(request.slot);
    this.arena.release(request.slot);
    request.slot = NO_SLOT;
  }

  private unblock(): void {
    if (this.heldBytes === 0 && this.replacementBuffers.isWaiting)
      this.replacementBuffers.grantSpareSlot();
    const waiting = this.blocked;
    if (waiting === BLOCKED.NO || waiting >= BLOCKED.DEVICE || this.inputClosed) return;
    if (waiting === BLOCKED.SLOT && !this.tryLeaveSlotQueue()) return;
    if (waiting === BLOCKED.REQUEST_POOL) {
      this.beginRequest();
    } else {
      const request = this.current;
      assert(request !== null, 'no request is waiting for the memory quota');
      if (this.allocateBuffer(request)) this.acceptRequest(request);
    }
    if (this.blocked === BLOCKED.NO && !this.inputClosed) this.stream.onInputResumed();
  }

  private tryLeaveSlotQueue(): boolean {
    const request = this.current;
    if (request === null || !this.canUseSpareSlot(request, this.slotRequest.lengthBytes))
      return false;
    return this.arena.cancel(this.slotRequest);
  }

  /**
   * Closes the input and ends the session immediately, without waiting for the requests in flight.
   * `failure` is the message for the stream, or empty if there is no error to report.
   */
  private fail(failure: string): void {
    this.closeInput(true);
    this.end(failure);
  }

  private closeInput(closedUncleanly: boolean): void {
    if (this.inputClosed) return;
    this.inputClosed = true;
    this.origin.closedUncleanly = closedUncleanly;
    this.framer.kill();
    if (this.blocked === BLOCKED.SLOT) this.arena.cancel(this.slotRequest);
    else if (this.blocked === BLOCKED.DEVICE) this.target.suspension.removeWaiter(this);
    // Recycle the current request below, unless one of its parts is in flight. That part must
    // complete before the request can be recycled.
    const request = this.blocked === BLOCKED.PART ? null : this.current;
    this.blocked = BLOCKED.NO;
    if (this.isCountedInFlight) this.target.onRequestCompleted();
    this.isCountedInFlight = false;
    this.current = null;
    if (request !== null) this.recycle(request);
  }

  private endIfDone(): void {
    if (!this.inputClosed || this.requestPool.inUse > 0) return;
    this.target.writers.delete(this);
    this.end('');
  }

  private end(failure: string): void {
    if (this.ended) return;
    this.ended = true;
    this.target.connections -= 1;
    this.stream.onSessionEnded(failure);
  }
}

/**
 * The transport as the session sees it. The session may make these calls from inside any of its
 * methods.
 */
export interface SessionStream {
  /** Called when `session.replies` changes from empty to non-empty. */
  onRepliesReady(): void;
  /** Called when a blocked session can consume input again. */
  onInputResumed(): void;
  /**
   * Called once, when the session ends. `failure` is a `ProtocolError` or describes another error.
   * It is empty if there is none to report, as after DISC or the end of the input.
   */
  onSessionEnded(failure: string): void;
  /**
   * True if the client has closed both directions of the connection, even if some of its bytes are
   * still unread. A client that has only shut down its sending side has not hung up.
   */
  readonly hasClientHungUp: boolean;
}
