import { assert } from '../base/assert.ts';
import { ERRNO } from '../base/errno.ts';
import { Pool } from '../base/pool.ts';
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
import type { SessionStream } from './stream.ts';
import type { ResumeWaiter } from './suspension.ts';
import { validateRequest } from './validate.ts';

/** Requests of one connection at a time; beyond, its bytes are left unread. A power of two. */
export const MAX_REQUESTS = 256;
/**
 * What one connection leaves free for each byte it holds with more than one request. Alone it gets a
 * quarter of the arena, and each that comes later a part of what is left: clients that do not read
 * their replies, or do not finish their payloads, never hold all of it, on however many connections.
 */
const FREE_PER_HELD = 3;

/** Why no bytes are taken just now. */
const BLOCKED = {
  NO: 0,
  /** All request records are in use. */
  REQUEST_POOL: 1,
  /** The connection holds its share of the arena. */
  MEMORY_SHARE: 2,
  /** In the arena's line. */
  SLOT: 3,
  // What this connection gives back does not end the following.
  /** The device is suspended. */
  DEVICE: 4,
  /** A request goes in parts, and one is at the device or on its way to the client. */
  PART: 5,
} as const;
type Blocked = (typeof BLOCKED)[keyof typeof BLOCKED];

/**
 * One connection in transmission with one export: requests in, bios to the device, replies out.
 *
 * The stream gives bytes to `consume`; while `payloadWanted` is above 0 it puts the next bytes
 * straight into the arena at `payloadAt` instead and says `onPayloadReceived`. It sends what waits in
 * `replies` and says `onRepliesSent`; only then is a READ's slot free again. When the stream is gone
 * it says `abandon`: requests under way still end, silently.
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
  /** The request whose payload is coming in, or which waits for memory. */
  private current: ExportRequest | null = null;
  private blocked: Blocked = BLOCKED.NO;
  private heldBytes = 0;
  /** The waiting request came before its device was resumed: to the export it is one that was begun. */
  private isCountedInFlight = false;
  /** DISC, the end of input or a failure: no more bytes are looked at. */
  private inputClosed = false;
  private abandoned = false;
  private ended = false;

  constructor(
    target: Export,
    arena: Arena,
    stream: SessionStream,
    negotiated: NegotiatedOptions = DEFAULT_NEGOTIATED,
  ) {
    this.target = target;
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
    this.blockStatus = new BlockStatusHandler(negotiated, arena);
    this.slotRequest.owner = this;
    target.onClientConnected();
    if (negotiated.writerId !== undefined) target.writers.set(this, negotiated.writerId);
  }

  /** Requests taken and not yet answered into the kernel. */
  get requestsInUse(): number {
    return this.requestPool.inUse;
  }

  /** Bytes of the arena held now. */
  get arenaBytes(): number {
    return this.heldBytes;
  }

  /**
   * The client is gone. Or it asks no more, which is all that can be known of one that left without a word, and
   * the export shuts down.
   */
  get shouldAbort(): boolean {
    return (this.inputClosed && this.target.isShuttingDown) || this.isClientGone;
  }

  get isClientGone(): boolean {
    return this.abandoned || this.stream.hasClientHungUp;
  }

  /** The client may ask for more. */
  get isOpen(): boolean {
    return !this.inputClosed;
  }

  /** A request is taken and cannot go on: `onInputResumed` will be called. */
  get isBlocked(): boolean {
    return this.blocked !== BLOCKED.NO;
  }

  /** It is blocked until its device is resumed, and nobody knows when that is. */
  get isWaitingForResume(): boolean {
    return this.blocked === BLOCKED.DEVICE;
  }

  /** Payload bytes due at `payloadAt`; 0: give bytes to `consume`. */
  get payloadWanted(): number {
    const request = this.current;
    if (this.framer.state !== FRAME.PAYLOAD || this.blocked !== BLOCKED.NO) return 0;
    return request === null || request.error !== 0
      ? 0
      : this.framer.payloadLeft - request.remainingBytes;
  }

  /** Offset in the arena where the next payload byte goes. */
  get payloadOffset(): number {
    const request = this.current;
    assert(request !== null && request.slot !== NO_SLOT, 'no payload is expected');
    return request.payloadOffset + request.lengthBytes - this.payloadWanted;
  }

  /** The payload of a refused WRITE is read and forgotten, however long it is. */
  private get isSkipping(): boolean {
    return this.current !== null && this.current.error !== 0;
  }

  /**
   * Takes bytes [start, end); returns how many. Fewer than given: payload is wanted, or the session
   * is blocked until `onInputResumed`.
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

  /** `count` bytes of payload are in the arena. */
  onPayloadReceived(count: number): void {
    assert(count <= this.payloadWanted, 'received more payload than expected');
    this.takePayload(count);
  }

  /** The first `count` replies are with the kernel. */
  onRepliesSent(count: number): void {
    assert(count <= this.replies.length, 'more replies sent than queued');
    for (let i = 0; i < count; i += 1) this.shiftReply();
    this.unblock();
    this.endIfDone();
  }

  /**
   * The client will send no more: what was asked is answered, a half-sent request forgotten. `isCut`: it
   * has not said so, and may not hear the answers.
   */
  endInput(closedUncleanly = true): void {
    this.closeInput(closedUncleanly);
    this.endIfDone();
  }

  /** The client is gone. Nothing half-received is done; what was begun ends without an answer. */
  abandon(): void {
    if (this.abandoned) return;
    this.abandoned = true;
    this.closeInput(true);
    while (this.replies.length > 0) this.shiftReply();
    this.endIfDone();
  }

  private onHeaderBytes(): void {
    if (this.framer.state === FRAME.DEAD) this.fail('invalid request magic');
    else if (this.framer.state === FRAME.REQUEST) this.beginRequest();
  }

  /** The framer has a request: finds it a record and memory, or stays blocked. */
  private beginRequest(): void {
    const header = this.framer.header;
    if (header.type === COMMAND.DISC) {
      this.endInput(false);
      return;
    }
    if (this.framer.payloadBytes > LIMIT.REFUSED_PAYLOAD_BYTES) {
      this.fail('the payload of an oversized WRITE is too large to skip');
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

  /** False: blocked. A request waits for memory holding none itself, so waiting never locks up. */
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
   * Who holds nothing waits for nobody: what is too long for a spare slot goes in parts. Alone, because the bytes
   * of a simple reply must not have another reply among them.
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

  /** A suspended device gives nothing back: nothing is taken for it, and the request begins when it is resumed. */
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
    // The next table may have other blocks.
    request.init(this.framer.header, REJECTION.NONE, request.doneBytes);
    this.blocked = BLOCKED.MEMORY_SHARE;
    this.unblock();
  }

  /** Only what this connection gives back makes it ask again: it holds something, so it will. */
  private fitsMemoryShare(lengthBytes: number): boolean {
    const freeBytes = this.arena.maxSlotBytes - this.arena.usedBytes - lengthBytes;
    if (this.heldBytes + lengthBytes > this.maxHeldBytes) return false;
    return FREE_PER_HELD * (this.heldBytes + lengthBytes) <= freeBytes;
  }

  private assignSlot(request: ExportRequest, slot: number): void {
    request.slot = slot;
    this.heldBytes += this.arena.slotBytes(slot);
  }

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

  /** The request has all it needs but its payload. */
  private acceptRequest(request: ExportRequest): void {
    if (this.blocked !== BLOCKED.NO && this.stream.hasClientHungUp) {
      // Nothing was read while it waited, nor the end seen: its client may have asked again elsewhere, and gone on.
      this.fail('');
      return;
    }
    if (request.isSplit && request.type === COMMAND.READ) {
      // Its header stays in the framer, and nothing else is taken, until the last part has its reply.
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
    // A shutdown may have begun while the payload came in.
    if (request.error === 0 && target.isShuttingDown && !isCountedInFlight)
      request.reject(REJECTION.SHUTTING_DOWN);
    if (request.error !== 0) {
      if (isCountedInFlight) target.onRequestCompleted();
      this.queueReply(request);
      return;
    }
    if (!isCountedInFlight) target.onRequestStarted();
    if (request.type === COMMAND.BLOCK_STATUS) {
      this.blockStatus.handle(request, target);
      this.onRequestDone(request);
    } else request.start();
  }

  onRequestDone(request: ExportRequest): void {
    this.target.onRequestCompleted();
    this.queueReply(request);
  }

  onBufferQuarantined(request: ExportRequest): void {
    const lengthBytes = this.arena.slotBytes(request.slot);
    // What it holds of the client's goes along: who waits for memory must not keep any from coming back.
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
    // eslint-disable-next-line no-restricted-syntax -- once for each request that lost its memory half-way
    this.replacementBuffers.allocate(lengthBytes, this.heldBytes === 0, (slot) => {
      wasGranted = true;
      this.heldBytes += this.arena.slotBytes(slot);
      request.resumeInSlot(slot, retained);
    });
    // Who holds the memory may wait for its claim.
    if (!wasGranted) request.releaseLock();
  }

  onDeviceSuspended(request: ExportRequest): void {
    // Not from inside: whoever gets its claim meets the same device, and so on.
    // eslint-disable-next-line no-restricted-syntax -- once for each request that a suspension meets half-way
    this.target.device.loop.defer({ complete: () => this.parkUntilResumed(request) });
  }

  /** All that was under way when the device was suspended: what others wait for is given back. */
  private parkUntilResumed(request: ExportRequest): void {
    const hasSlot = request.slot !== NO_SLOT;
    const lengthBytes = hasSlot ? this.arena.slotBytes(request.slot) : 0;
    const retained = hasSlot ? request.copyRetainedData() : null;
    this.releaseSlot(request);
    request.releaseLock();
    // eslint-disable-next-line no-restricted-syntax -- once for each request that a suspension meets half-way
    this.target.suspension.whenResumed(() => {
      if (hasSlot && !this.isClientGone) this.reallocateBuffer(request, lengthBytes, retained);
      else request.resumeInSlot(NO_SLOT, null);
    });
  }

  /** Somebody may still use it: the arena gets it back from him. It is not this client's share any more. */
  private quarantineBuffer(request: ExportRequest): void {
    const { slot, bufferRef } = request;
    if (slot !== NO_SLOT) {
      this.heldBytes -= this.arena.slotBytes(slot);
      quarantineSlot(this.arena, slot, bufferRef);
    }
    request.detachBuffer();
  }

  private queueReply(request: ExportRequest): void {
    // What was given up half-way is not answered: the kernel's client asks the next daemon, and sees no error.
    const isAborted = request.rejection === REJECTION.SHUTTING_DOWN || request.isPartiallyDone;
    if (this.abandoned || (this.inputClosed && isAborted)) {
      this.recycle(request);
      this.endIfDone();
      return;
    }
    if (this.blocked === BLOCKED.PART && !this.finishPart(request)) return;
    // Only the reply of a READ or a BLOCK_STATUS still needs the memory.
    if (getReplyPayloadBytes(request) === 0) this.releaseSlot(request);
    const wasEmpty = this.replies.length === 0;
    this.replies.push(request);
    if (wasEmpty) this.stream.onRepliesReady();
    this.unblock();
  }

  /** A part is done. False: there is nothing to answer, or nobody. */
  private finishPart(request: ExportRequest): boolean {
    const isRead = request.type === COMMAND.READ;
    if (request.error === 0 && request.remainingBytes > 0) {
      if (!isRead) this.startNextPart(request);
      return isRead;
    }
    // What a WRITE that failed has still to come is read and forgotten.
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

  /** What is left of a request in parts looks for memory anew: perhaps there is enough for all of it now. */
  private startNextPart(request: ExportRequest): void {
    this.releaseSlot(request);
    request.init(this.framer.header, REJECTION.NONE, request.doneBytes + request.lengthBytes);
    this.blocked = BLOCKED.MEMORY_SHARE;
    if (this.allocateBuffer(request)) this.acceptRequest(request);
    if (!this.isBlocked && !this.inputClosed) this.stream.onInputResumed();
  }

  /** A reply of several pieces gives its record back with the last. */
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

  /** A record or memory of ours has come back: perhaps the waiting request can go on. */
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

  /** Who holds nothing any more need not wait. */
  private tryLeaveSlotQueue(): boolean {
    const request = this.current;
    if (request === null || !this.canUseSpareSlot(request, this.slotRequest.lengthBytes))
      return false;
    return this.arena.cancel(this.slotRequest);
  }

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
    // A part that is under way ends first.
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
