import { assert } from '../base/assert.ts';
import { ERRNO } from '../base/errno.ts';
import { Pool } from '../base/pool.ts';
import { Issuer } from '../block/buffer-ref.ts';
import { NO_SLOT, SlotWait, SPARE_BYTES, type Arena, type SlotOwner } from '../block/arena.ts';
import { PLAIN, type Agreement } from '../nbd/negotiated.ts';
import { REPLY_STYLE } from '../nbd/chunk.ts';
import { COMMAND, LIMIT } from '../nbd/proto.ts';
import { FRAME, RequestFramer } from '../nbd/transmission.ts';
import { BlockStatus } from './block-status.ts';
import type { Export } from './export.ts';
import { keepUntilFree, LateMemory } from './buffer-quarantine.ts';
import { ReplyQueue, replyPayloadBytes } from './reply-queue.ts';
import { Request, type RequestOwner } from './request.ts';
import { FAULT } from './rejections.ts';
import type { SessionStream } from './stream.ts';
import type { Sleeper } from './suspension.ts';
import { validate } from './validate.ts';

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
  RECORDS: 1,
  /** The connection holds its share of the arena. */
  SHARE: 2,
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
 * straight into the arena at `payloadAt` instead and says `payloadReceived`. It sends what waits in
 * `replies` and says `repliesSent`; only then is a READ's slot free again. When the stream is gone
 * it says `abandon`: requests under way still end, silently.
 */
export class Session implements RequestOwner, SlotOwner, Sleeper {
  readonly target: Export;
  readonly replies: ReplyQueue;

  private readonly stream: SessionStream;
  private readonly arena: Arena;
  private readonly agreed: Agreement;
  private readonly maxHeldBytes: number;
  private readonly framer: RequestFramer;
  private readonly records: Pool<Request>;
  private readonly wait = new SlotWait();
  private readonly issuer = new Issuer();
  private readonly late: LateMemory;
  private readonly status: BlockStatus;
  /** The request whose payload is coming in, or which waits for memory. */
  private current: Request | null = null;
  private blocked: Blocked = BLOCKED.NO;
  private heldBytes = 0;
  /** The waiting request came before its device was resumed: to the export it is one that was begun. */
  private isOwed = false;
  /** DISC, the end of input or a failure: no more bytes are looked at. */
  private inputClosed = false;
  private abandoned = false;
  private ended = false;

  constructor(target: Export, arena: Arena, stream: SessionStream, agreed: Agreement = PLAIN) {
    this.target = target;
    this.arena = arena;
    this.stream = stream;
    this.agreed = agreed;
    this.maxHeldBytes = agreed.maxHeldBytes ?? arena.maxSlotBytes;
    this.replies = new ReplyQueue(MAX_REQUESTS, agreed.style);
    this.framer = new RequestFramer(agreed.style);
    this.records = new Pool(
      4,
      MAX_REQUESTS,
      () => new Request(this, target, arena, agreed.style, this.issuer),
    );
    this.late = new LateMemory(arena);
    this.status = new BlockStatus(agreed, arena);
    this.wait.owner = this;
    target.clientCame();
    if (agreed.writerId !== undefined) target.writers.set(this, agreed.writerId);
  }

  /** Requests taken and not yet answered into the kernel. */
  get requestsInUse(): number {
    return this.records.inUse;
  }

  /** Bytes of the arena held now. */
  get arenaBytes(): number {
    return this.heldBytes;
  }

  /**
   * The client is gone. Or it asks no more, which is all that can be known of one that left without a word, and
   * the export shuts down.
   */
  get isForsaken(): boolean {
    return (this.inputClosed && this.target.isShuttingDown) || this.isClientGone;
  }

  get isClientGone(): boolean {
    return this.abandoned || this.stream.isClientGone;
  }

  /** The client may ask for more. */
  get isOpen(): boolean {
    return !this.inputClosed;
  }

  /** A request is taken and cannot go on: `intakeResumed` will be called. */
  get isBlocked(): boolean {
    return this.blocked !== BLOCKED.NO;
  }

  /** It is blocked until its device is resumed, and nobody knows when that is. */
  get awaitsDevice(): boolean {
    return this.blocked === BLOCKED.DEVICE;
  }

  /** Payload bytes due at `payloadAt`; 0: give bytes to `consume`. */
  get payloadWanted(): number {
    const request = this.current;
    if (this.framer.state !== FRAME.PAYLOAD || this.blocked !== BLOCKED.NO) return 0;
    return request === null || request.error !== 0
      ? 0
      : this.framer.payloadLeft - request.restBytes;
  }

  /** Offset in the arena where the next payload byte goes. */
  get payloadAt(): number {
    const request = this.current;
    assert(request !== null && request.slot !== NO_SLOT, 'no payload is expected');
    return request.payloadAt + request.lengthBytes - this.payloadWanted;
  }

  /** The payload of a refused WRITE is read and forgotten, however long it is. */
  private get isSkipping(): boolean {
    return this.current !== null && this.current.error !== 0;
  }

  /**
   * Takes bytes [start, end); returns how many. Fewer than given: payload is wanted, or the session
   * is blocked until `intakeResumed`.
   */
  consume(bytes: Uint8Array, start: number, end: number): number {
    let at = start;
    while (at < end && !this.inputClosed) {
      switch (this.framer.state) {
        case FRAME.HEADER:
          at = this.framer.feed(bytes, at, end);
          this.headerFed();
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
  payloadReceived(count: number): void {
    assert(count <= this.payloadWanted, 'received more payload than expected');
    this.takePayload(count);
  }

  /** The first `count` replies are with the kernel. */
  repliesSent(count: number): void {
    assert(count <= this.replies.length, 'more replies sent than queued');
    for (let i = 0; i < count; i += 1) this.shiftReply();
    this.unblock();
    this.endIfDone();
  }

  /**
   * The client will send no more: what was asked is answered, a half-sent request forgotten. `isCut`: it
   * has not said so, and may not hear the answers.
   */
  endInput(isCut = true): void {
    this.closeInput(isCut);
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

  private headerFed(): void {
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
    const request = this.records.get();
    if (request === undefined) {
      this.blocked = BLOCKED.RECORDS;
      return;
    }
    request.set(header, validate(header, this.target, this.agreed));
    this.current = request;
    if (this.findMemory(request)) this.acceptRequest(request);
  }

  /** False: blocked. A request waits for memory holding none itself, so waiting never locks up. */
  private findMemory(request: Request): boolean {
    const lengthBytes = request.error === 0 ? request.slotBytesNeeded : 0;
    if (lengthBytes > this.arena.maxSlotBytes) request.error = ERRNO.ENOMEM;
    if (lengthBytes === 0 || request.error !== 0) return true;
    if (this.target.suspension.isOn) {
      this.awaitDevice();
      return false;
    }
    if (this.heldBytes > 0 && !this.leavesEnough(lengthBytes)) {
      this.blocked = BLOCKED.SHARE;
      return false;
    }
    let slot = this.arena.allocate(lengthBytes);
    if (slot === NO_SLOT && this.mayHaveSpare(request, lengthBytes)) {
      if (lengthBytes > SPARE_BYTES) request.cut(SPARE_BYTES);
      slot = this.arena.allocateSpare(request.slotBytesNeeded);
    }
    if (slot === NO_SLOT) {
      this.blocked = BLOCKED.SLOT;
      this.arena.wait(this.wait, lengthBytes);
      return false;
    }
    this.hold(request, slot);
    return true;
  }

  /**
   * Who holds nothing waits for nobody: what is too long for a spare slot goes in parts. Alone, because the bytes
   * of a simple reply must not have another reply among them.
   */
  private mayHaveSpare(request: Request, lengthBytes: number): boolean {
    if (this.heldBytes > 0) return false;
    if (lengthBytes <= SPARE_BYTES) return this.arena.canSpare(lengthBytes);
    return request.canBeCut && this.records.inUse === 1 && this.arena.canSpare(SPARE_BYTES);
  }

  /** A suspended device gives nothing back: nothing is taken for it, and the request begins when it is resumed. */
  private awaitDevice(): void {
    const { target } = this;
    this.blocked = BLOCKED.DEVICE;
    if (!this.isOwed && !target.isShuttingDown) {
      this.isOwed = true;
      target.requestStarted();
    }
    target.suspension.sleep(this);
  }

  deviceResumed(): void {
    const request = this.current;
    assert(
      this.blocked === BLOCKED.DEVICE && request !== null,
      'resumed a session that was not waiting for the device',
    );
    // The next table may have other blocks.
    request.set(this.framer.header, FAULT.NONE, request.doneBytes);
    this.blocked = BLOCKED.SHARE;
    this.unblock();
  }

  /** Only what this connection gives back makes it ask again: it holds something, so it will. */
  private leavesEnough(lengthBytes: number): boolean {
    const freeBytes = this.arena.maxSlotBytes - this.arena.usedBytes - lengthBytes;
    if (this.heldBytes + lengthBytes > this.maxHeldBytes) return false;
    return FREE_PER_HELD * (this.heldBytes + lengthBytes) <= freeBytes;
  }

  private hold(request: Request, slot: number): void {
    request.slot = slot;
    this.heldBytes += this.arena.slotBytes(slot);
  }

  slotGranted(wait: SlotWait): void {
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
    if (this.target.suspension.isOn) {
      this.arena.release(slot);
      this.awaitDevice();
      return;
    }
    this.hold(request, slot);
    this.acceptRequest(request);
    if (!this.inputClosed) this.stream.intakeResumed();
  }

  /** The request has all it needs but its payload. */
  private acceptRequest(request: Request): void {
    if (this.blocked !== BLOCKED.NO && this.stream.isClientGone) {
      // Nothing was read while it waited, nor the end seen: its client may have asked again elsewhere, and gone on.
      this.fail('');
      return;
    }
    if (request.isPart && request.type === COMMAND.READ) {
      // Its header stays in the framer, and nothing else is taken, until the last part has its reply.
      this.blocked = BLOCKED.PART;
      this.run(request);
      return;
    }
    this.blocked = BLOCKED.NO;
    if (this.framer.state === FRAME.REQUEST) this.framer.accept();
    if (this.framer.state === FRAME.PAYLOAD) return;
    this.current = null;
    this.run(request);
  }

  private skipPayload(most: number): number {
    const left = this.framer.payloadLeft;
    const count = most < left ? most : left;
    this.takePayload(count);
    return count;
  }

  private takePayload(count: number): void {
    this.framer.payloadTaken(count);
    const request = this.current;
    assert(request !== null, 'received payload without a request');
    if (this.framer.payloadLeft > request.restBytes) return;
    if (request.restBytes > 0) this.blocked = BLOCKED.PART;
    else this.current = null;
    this.run(request);
  }

  private run(request: Request): void {
    const { isOwed, target } = this;
    this.isOwed = false;
    // A shutdown may have begun while the payload came in.
    if (request.error === 0 && target.isShuttingDown && !isOwed)
      request.refuse(FAULT.SHUTTING_DOWN);
    if (request.error !== 0) {
      if (isOwed) target.requestEnded();
      this.answer(request);
      return;
    }
    if (!isOwed) target.requestStarted();
    if (request.type === COMMAND.BLOCK_STATUS) {
      this.status.answer(request, target);
      this.requestDone(request);
    } else request.start();
  }

  requestDone(request: Request): void {
    this.target.requestEnded();
    this.answer(request);
  }

  memoryLost(request: Request): void {
    const lengthBytes = this.arena.slotBytes(request.slot);
    // What it holds of the client's goes along: who waits for memory must not keep any from coming back.
    const kept = request.copyOfKept();
    this.leaveSlot(request);
    this.moveToAnother(request, lengthBytes, kept);
  }

  private moveToAnother(request: Request, lengthBytes: number, kept: Uint8Array | null): void {
    let isHere = false;
    // eslint-disable-next-line no-restricted-syntax -- once for each request that lost its memory half-way
    this.late.replace(lengthBytes, this.heldBytes === 0, (slot) => {
      isHere = true;
      this.heldBytes += this.arena.slotBytes(slot);
      request.moveTo(slot, kept);
    });
    // Who holds the memory may wait for its claim.
    if (!isHere) request.putOff();
  }

  deviceSuspended(request: Request): void {
    // Not from inside: whoever gets its claim meets the same device, and so on.
    // eslint-disable-next-line no-restricted-syntax -- once for each request that a suspension meets half-way
    this.target.device.loop.defer({ complete: () => this.putOff(request) });
  }

  /** All that was under way when the device was suspended: what others wait for is given back. */
  private putOff(request: Request): void {
    const hasSlot = request.slot !== NO_SLOT;
    const lengthBytes = hasSlot ? this.arena.slotBytes(request.slot) : 0;
    const kept = hasSlot ? request.copyOfKept() : null;
    this.releaseSlot(request);
    request.putOff();
    // eslint-disable-next-line no-restricted-syntax -- once for each request that a suspension meets half-way
    this.target.suspension.whenResumed(() => {
      if (hasSlot && !this.isClientGone) this.moveToAnother(request, lengthBytes, kept);
      else request.moveTo(NO_SLOT, null);
    });
  }

  /** Somebody may still use it: the arena gets it back from him. It is not this client's share any more. */
  private leaveSlot(request: Request): void {
    const { slot, loan } = request;
    if (slot !== NO_SLOT) {
      this.heldBytes -= this.arena.slotBytes(slot);
      keepUntilFree(this.arena, slot, loan);
    }
    request.leaveMemory();
  }

  private answer(request: Request): void {
    // What was given up half-way is not answered: the kernel's client asks the next daemon, and sees no error.
    const isGivenUp = request.fault === FAULT.SHUTTING_DOWN || request.isHalfDone;
    if (this.abandoned || (this.inputClosed && isGivenUp)) {
      this.recycle(request);
      this.endIfDone();
      return;
    }
    if (this.blocked === BLOCKED.PART && !this.endPart(request)) return;
    // Only the reply of a READ or a BLOCK_STATUS still needs the memory.
    if (replyPayloadBytes(request) === 0) this.releaseSlot(request);
    const wasEmpty = this.replies.length === 0;
    this.replies.push(request);
    if (wasEmpty) this.stream.repliesReady();
    this.unblock();
  }

  /** A part is done. False: there is nothing to answer, or nobody. */
  private endPart(request: Request): boolean {
    const isRead = request.type === COMMAND.READ;
    if (request.error === 0 && request.restBytes > 0) {
      if (!isRead) this.nextPart(request);
      return isRead;
    }
    // What a WRITE that failed has still to come is read and forgotten.
    request.restBytes = 0;
    this.blocked = BLOCKED.NO;
    if (
      isRead &&
      request.error !== 0 &&
      request.doneBytes > 0 &&
      this.agreed.style === REPLY_STYLE.SIMPLE
    ) {
      this.fail('a READ failed after part of its data had been sent');
      return false;
    }
    if (isRead) {
      this.current = null;
      this.framer.accept();
    } else this.releaseSlot(request);
    this.stream.intakeResumed();
    return isRead;
  }

  /** What is left of a request in parts looks for memory anew: perhaps there is enough for all of it now. */
  private nextPart(request: Request): void {
    this.releaseSlot(request);
    request.set(this.framer.header, FAULT.NONE, request.doneBytes + request.lengthBytes);
    this.blocked = BLOCKED.SHARE;
    if (this.findMemory(request)) this.acceptRequest(request);
    if (!this.isBlocked && !this.inputClosed) this.stream.intakeResumed();
  }

  /** A reply of several pieces gives its record back with the last. */
  private shiftReply(): void {
    const request = this.replies.shift();
    if (request === null) return;
    if (request.restBytes > 0 && !this.inputClosed) this.nextPart(request);
    else this.recycle(request);
  }

  private recycle(request: Request): void {
    this.releaseSlot(request);
    this.records.put(request);
  }

  private releaseSlot(request: Request): void {
    if (request.loan.isOut) this.leaveSlot(request);
    if (request.slot === NO_SLOT) return;
    this.heldBytes -= this.arena.slotBytes(request.slot);
    this.arena.release(request.slot);
    request.slot = NO_SLOT;
  }

  /** A record or memory of ours has come back: perhaps the waiting request can go on. */
  private unblock(): void {
    if (this.heldBytes === 0 && this.late.isWaiting) this.late.spareOne();
    const waiting = this.blocked;
    if (waiting === BLOCKED.NO || waiting >= BLOCKED.DEVICE || this.inputClosed) return;
    if (waiting === BLOCKED.SLOT && !this.leavesLine()) return;
    if (waiting === BLOCKED.RECORDS) {
      this.beginRequest();
    } else {
      const request = this.current;
      assert(request !== null, 'no request is waiting for the memory quota');
      if (this.findMemory(request)) this.acceptRequest(request);
    }
    if (this.blocked === BLOCKED.NO && !this.inputClosed) this.stream.intakeResumed();
  }

  /** Who holds nothing any more need not wait. */
  private leavesLine(): boolean {
    const request = this.current;
    if (request === null || !this.mayHaveSpare(request, this.wait.lengthBytes)) return false;
    return this.arena.cancel(this.wait);
  }

  private fail(failure: string): void {
    this.closeInput(true);
    this.end(failure);
  }

  private closeInput(isCut: boolean): void {
    if (this.inputClosed) return;
    this.inputClosed = true;
    this.issuer.isCut = isCut;
    this.framer.kill();
    if (this.blocked === BLOCKED.SLOT) this.arena.cancel(this.wait);
    else if (this.blocked === BLOCKED.DEVICE) this.target.suspension.forget(this);
    // A part that is under way ends first.
    const request = this.blocked === BLOCKED.PART ? null : this.current;
    this.blocked = BLOCKED.NO;
    if (this.isOwed) this.target.requestEnded();
    this.isOwed = false;
    this.current = null;
    if (request !== null) this.recycle(request);
  }

  private endIfDone(): void {
    if (!this.inputClosed || this.records.inUse > 0) return;
    this.target.writers.delete(this);
    this.end('');
  }

  private end(failure: string): void {
    if (this.ended) return;
    this.ended = true;
    this.target.connections -= 1;
    this.stream.sessionEnded(failure);
  }
}
