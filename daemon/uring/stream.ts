import { assert } from '../../core/base/assert.ts';
import { ERRNO } from '../../core/base/errno.ts';
import type { Session } from '../../core/export/session.ts';
import type { SessionStream } from '../../core/export/stream.ts';
import { SIZE } from '../../core/nbd/proto.ts';
import { MSG_DONTWAIT, MSG_NOSIGNAL, MSG_WAITALL, IORING_OP, SHUT } from './abi.ts';
import { closeClient, isPeerClosed } from './client-fds.ts';
import { ReplyCoalescer } from './reply-coalescing.ts';
import type { ScratchBuffer } from './memory.ts';
import { MessageBuffers } from './message-buffers.ts';
import type { RingOp } from './ring.ts';
import { stopwatchUs } from './stopwatch.ts';
import type { StreamFds, StreamHost } from './stream-host.ts';
import {
  RECV_BUFFER_BYTES,
  MIN_DIRECT_RECV_BYTES,
  LOW_DEPTH_BYTES,
  MAX_PAYLOAD_RECV_BYTES,
  QUANTUM_BYTES,
  QUANTUM_REQUESTS,
  MAX_LINKED_REPLY_BYTES,
  SEND_BUFFER_BYTES,
} from './stream-sizes.ts';
import { CancelOp, RecvOp, LinkedSendOp, SendOp, type StreamOpOwner } from './stream-ops.ts';
import { recvmsg, sendmsg, setBlocking, setSendBuffer, shutdown } from './syscall.ts';

/**
 * One client on the ring: at most one receive and one send in flight. Small requests arrive many at
 * a time in the gulp and are parsed in place; the rest of a large payload is received into its arena
 * slot, and with it no more than the header behind it, so that large payloads are copied once.
 *
 * All replies that are ready leave in one message, at once when the socket takes it; what it does
 * not take is the ring's to send.
 *
 * Memory the kernel may still touch is never given back: a stream that ends first shuts the socket
 * down, waits for both operations, and only then lets its session go.
 */
export class UringStream implements SessionStream, StreamOpOwner {
  session: Session | null = null;
  needsFlush = false;
  /** Waits for its turn: there was more to take than one turn's part. */
  isQueued = false;
  /** Counts what the client takes and gives; of one that holds others up only what sets memory free. */
  activity = 0;
  /** In words, why it ended; empty: as it should. */
  failure = '';
  /** Called once, when the stream is closed. */
  readonly onClosed: (failure: string) => void;
  /** Where in `memory.bytes` the gulp lies; [start, end) of it holds bytes not yet consumed. */
  readonly recvBufferOffset: number;
  readonly scratch: ScratchBuffer;
  private readonly fds: StreamFds;
  private readonly host: StreamHost<UringStream>;
  private readonly recvOp = new RecvOp(this);
  private readonly sendOp = new SendOp(this);
  private readonly linkedSendOp = new LinkedSendOp(this);
  private readonly cancelRecv = new CancelOp(this);
  private readonly cancelSend = new CancelOp(this);
  private readonly messages: MessageBuffers;
  private readonly coalescer = new ReplyCoalescer(stopwatchUs);
  private start = 0;
  private end = 0;
  private recvIsPayload = false;
  /** What is being received is the last. */
  private isHungUp = false;
  /** The client sends no more, and waits: for a suspended device, or since it was resumed for memory or his turn. */
  private hasPendingEof = false;
  /** The next receive waits for the reply, to go to the kernel together with it. */
  private isReceiveDeferred = false;
  /** The last request was a large write: the next will be, so only its header is taken with this one. */
  private headersOnly = false;
  private quantumBytesLeft = QUANTUM_BYTES;
  private isInIntake = false;
  /** Replies wait for `release`. */
  private isCorked = false;
  private isClosing = false;
  private isClosed = false;

  constructor(
    host: StreamHost<UringStream>,
    fds: StreamFds,
    buffers: { readonly recvBufferOffset: number; readonly scratch: ScratchBuffer },
    onClosed: (failure: string) => void,
  ) {
    this.host = host;
    this.fds = fds;
    this.onClosed = onClosed;
    this.recvBufferOffset = buffers.recvBufferOffset;
    this.scratch = buffers.scratch;
    this.messages = new MessageBuffers(buffers.scratch, host.memory);
    setBlocking(fds.input);
    setBlocking(fds.output);
    if (fds.isSocket) setSendBuffer(fds.output, SEND_BUFFER_BYTES);
    this.linkedSendOp.setAddress(host.memory.getAddress(host.memory.bytes) + this.recvBufferOffset);
    for (const op of this.ops()) host.ring.register(op);
  }

  /** Begins, with the bytes that came in during the handshake. */
  begin(session: Session, earlyData: Uint8Array): void {
    assert(
      this.session === null && earlyData.length <= RECV_BUFFER_BYTES,
      'a stream was started twice',
    );
    this.session = session;
    this.host.memory.bytes.set(earlyData, this.recvBufferOffset);
    this.end = earlyData.length;
    this.intake();
  }

  /** Takes no more from the client; what it asked for is answered, then the socket is closed. */
  hangUp(): void {
    if (!this.recvOp.inFlight || !this.recvIsPayload) {
      this.session?.endInput();
      return;
    }
    // The kernel may still write to the request's slot: `received` ends the input.
    this.isHungUp = true;
    if (this.fds.isSocket) shutdown(this.fds.input, SHUT.RD);
    else this.cancelOp(this.recvOp, this.cancelRecv);
  }

  /** Answers nothing until `release`; requests are still taken. */
  cork(): void {
    this.isCorked = true;
  }

  /** The client has asked for nothing that is not done. */
  get isIdle(): boolean {
    const session = this.session;
    return session === null || session.requestsInUse === session.replies.length;
  }

  /** Its sends fail from now on; what it has sent is taken, and all replies leave. */
  shutdownAndUncork(): void {
    this.isCorked = false;
    shutdown(this.fds.input, SHUT.RD);
    this.requestFlush();
  }

  /** Ends the connection: requests under way end silently. */
  drop(failure: string): void {
    if (this.failure === '') this.failure = failure;
    this.beginClose();
  }

  get hasClientHungUp(): boolean {
    return isPeerClosed(this.fds);
  }

  /** It holds memory, and only the client can set it free: by reading, or by finishing a payload. */
  get isPinningMemory(): boolean {
    const session = this.session;
    if (session === null || session.arenaBytes === 0) return false;
    return this.sendOp.inFlight || session.payloadWanted > 0;
  }

  private ops(): readonly RingOp[] {
    // eslint-disable-next-line no-restricted-syntax -- at the beginning and the end of a stream
    return [this.recvOp, this.sendOp, this.linkedSendOp, this.cancelRecv, this.cancelSend];
  }

  // --- receiving

  onInputResumed(): void {
    // Called from inside session methods too: the loop in `intake` sees it by itself.
    if (!this.isInIntake) this.intake();
  }

  /** A new turn. */
  resume(): void {
    this.isQueued = false;
    this.quantumBytesLeft = QUANTUM_BYTES;
    if (this.hasClientHungUp) this.drop('');
    else if (!this.isInIntake) this.intake();
  }

  private intake(): void {
    this.isInIntake = true;
    this.consume();
    while (this.canReceiveInline() && this.receiveInline()) this.consume();
    this.isInIntake = false;
    if (this.isClosing) this.tryFinishClose();
    else this.receive();
  }

  private consume(): void {
    const session = this.session!;
    const bytes = this.host.memory.bytes;
    const base = this.recvBufferOffset;
    let requests = 0;
    while (this.start < this.end) {
      const wanted = session.payloadWanted;
      if (wanted > 0) {
        const count = Math.min(this.end - this.start, wanted);
        bytes.copyWithin(session.payloadOffset, base + this.start, base + this.start + count);
        this.start += count;
        this.onPayload(count);
        continue;
      }
      if (
        this.host.isBudgetExhausted ||
        (requests >= QUANTUM_REQUESTS && this.host.hasQueuedStreams)
      ) {
        this.yieldToOthers();
        return;
      }
      // One at a time: each may fill the turn.
      const end = this.end - this.start > SIZE.REQUEST ? this.start + SIZE.REQUEST : this.end;
      const consumed = session.consume(bytes, base + this.start, base + end);
      requests += 1;
      this.start += consumed;
      if (consumed === 0 && session.payloadWanted === 0) break;
      // One header at a time while they announce much; many when they do not.
      if (session.payloadWanted === 0) this.headersOnly = false;
    }
    // What is being received comes behind `end`.
    if (this.start !== this.end || this.recvOp.inFlight) return;
    this.start = 0;
    this.end = 0;
  }

  private yieldToOthers(): void {
    if (this.isQueued) return;
    this.isQueued = true;
    this.host.scheduleStream(this);
  }

  /** A large payload is wanted, and the gulp is empty: more of it is probably there. */
  private canReceiveInline(): boolean {
    return (
      this.fds.isSocket &&
      !this.isClosing &&
      !this.recvOp.inFlight &&
      !this.isQueued &&
      this.end === 0 &&
      this.session!.payloadWanted >= MIN_DIRECT_RECV_BYTES
    );
  }

  /** Payload into its slot and the next header into the gulp, as far as they are there. True: go on. */
  private receiveInline(): boolean {
    if (this.quantumBytesLeft <= 0) {
      this.yieldToOthers();
      return false;
    }
    this.headersOnly = true;
    const session = this.session!;
    const { memory } = this.host;
    const base = memory.getAddress(memory.bytes);
    const wanted = session.payloadWanted;
    const { messages } = this;
    messages.setInput(
      base + session.payloadOffset,
      wanted,
      base + this.recvBufferOffset,
      SIZE.REQUEST,
    );
    const result = recvmsg(this.fds.input, messages.input, MSG_DONTWAIT);
    if (result <= 0) return false; // nothing yet, or the end: the ring will say which
    this.quantumBytesLeft -= result;
    const payload = result < wanted ? result : wanted;
    this.end = result - payload;
    this.onPayload(payload);
    return true;
  }

  /** A client moves with each payload that is whole, and with each part of a longer one. */
  private onPayload(bytes: number): void {
    const session = this.session!;
    const parts = Math.ceil(session.payloadWanted / MAX_PAYLOAD_RECV_BYTES);
    session.onPayloadReceived(bytes);
    if (Math.ceil(session.payloadWanted / MAX_PAYLOAD_RECV_BYTES) < parts) this.activity += 1;
  }

  private receive(): void {
    if (
      this.recvOp.inFlight ||
      this.isReceiveDeferred ||
      this.isQueued ||
      this.isClosing ||
      this.isClosed
    )
      return;
    const session = this.session!;
    // Of a suspended device's client at least the end is to be seen.
    if (session.isBlocked && (this.hasPendingEof || !session.isWaitingForResume)) return;
    const { memory } = this.host;
    const address = memory.getAddress(memory.bytes);
    const wanted = session.payloadWanted;
    if (this.end === 0 && wanted >= MIN_DIRECT_RECV_BYTES) {
      this.recvIsPayload = true;
      this.prepareReceive(
        address + session.payloadOffset,
        Math.min(wanted, MAX_PAYLOAD_RECV_BYTES),
        MSG_WAITALL,
      );
      return;
    }
    if (this.end === RECV_BUFFER_BYTES) {
      if (this.start === 0) return;
      const from = this.recvBufferOffset + this.start;
      memory.bytes.copyWithin(this.recvBufferOffset, from, this.recvBufferOffset + this.end);
      this.end -= this.start;
      this.start = 0;
    }
    this.recvIsPayload = false;
    if (this.end === 0 && wanted === 0 && this.canReplyFirst) {
      this.isReceiveDeferred = true;
      this.host.deferReceive(this);
      return;
    }
    this.receiveIntoBuffer();
  }

  /**
   * The client waits for one reply, which is probably ready in this turn. Where the thread will look
   * for the next request before it sleeps, the reply had better leave first: the client's CPU is
   * woken while we arm the receive.
   */
  private get canReplyFirst(): boolean {
    const { ring, isBusyPolling } = this.host;
    if (!this.coalescer.isClientSynchronous || isBusyPolling) return false;
    return this.session!.requestsInUse === 1 && this.fds.isSocket && ring.supportsPollFirst;
  }

  armDeferredReceive(): void {
    if (!this.isReceiveDeferred) return;
    this.isReceiveDeferred = false;
    if (!this.isClosing && !this.isClosed) this.receiveIntoBuffer();
  }

  private receiveIntoBuffer(): void {
    const { memory } = this.host;
    const capacity =
      this.headersOnly && this.end === 0 ? SIZE.REQUEST : RECV_BUFFER_BYTES - this.end;
    this.prepareReceive(
      memory.getAddress(memory.bytes) + this.recvBufferOffset + this.end,
      capacity,
      0,
    );
  }

  private prepareReceive(address: number, length: number, flags: number): void {
    this.recvOp.capacity = length;
    const { isSocket, input } = this.fds;
    const { ring } = this.host;
    // A client that waits for its reply has sent nothing yet: to look would be in vain.
    const opcode =
      ring.supportsPollFirst && this.coalescer.isClientSynchronous
        ? IORING_OP.RECV_POLL_FIRST
        : IORING_OP.RECV;
    if (isSocket) ring.prepare(this.recvOp, opcode, input, address, length, 0, flags);
    else ring.prepare(this.recvOp, IORING_OP.READ, input, address, length, 0, 0);
  }

  onReceived(result: number, mayBeStale: boolean): void {
    const session = this.session!;
    if (this.linkedSendOp.inFlight) this.host.ring.retire(this.linkedSendOp);
    if (this.isClosing) {
      this.tryFinishClose();
      return;
    }
    this.hasPendingEof = result === 0 && (session.isBlocked || this.start < this.end);
    if (this.hasPendingEof && this.hasClientHungUp) this.drop('');
    if (this.hasPendingEof) return;
    if (result === 0 || this.isHungUp) {
      // It may have been the rest of the payload.
      if (result > 0) session.onPayloadReceived(result);
      session.endInput();
      this.tryFinishClose();
      return;
    }
    if (result === -ERRNO.EINTR || result === -ERRNO.EAGAIN) {
      this.receive();
      return;
    }
    if (result < 0) {
      this.drop(`receive failed with errno ${-result}`);
      return;
    }
    if (mayBeStale && this.hasClientHungUp) {
      // He may have asked again elsewhere, and gone on.
      this.drop('');
      return;
    }
    if (!this.isPinningMemory) this.activity += 1;
    this.quantumBytesLeft = QUANTUM_BYTES;
    this.coalescer.onRequests();
    if (this.recvIsPayload) this.onPayload(result);
    else this.end += result;
    if (this.host.hasQueuedStreams && result > LOW_DEPTH_BYTES) this.yieldToOthers();
    else this.intake();
  }

  // --- sending

  onRepliesReady(): void {
    this.requestFlush();
  }

  private requestFlush(): void {
    if (this.needsFlush || this.sendOp.inFlight || this.isClosed || this.isCorked) return;
    this.needsFlush = true;
    this.host.scheduleFlush(this);
  }

  /** The replies that are ready had better leave with those of the next turn. */
  get awaitsMoreReplies(): boolean {
    const { isBudgetExhausted, mayPollForClient } = this.host;
    // After a full turn all leave, while their data is in the CPU's cache.
    const hasBacklog = this.isQueued && this.start < this.end && !isBudgetExhausted;
    return this.coalescer.shouldDelay(this.session!.replies, mayPollForClient, hasBacklog);
  }

  /** Sends all replies that are ready, a message at a time. */
  flushReplies(): void {
    this.needsFlush = false;
    if (this.isReceiveDeferred && this.replyAndReceive()) return;
    const { replies } = this.session!;
    while (!this.sendOp.inFlight && !this.isClosing && !this.isCorked && replies.length > 0) {
      const bytes = this.messages.gather(replies);
      if (!this.fds.isSocket || !this.sendInline(bytes)) this.prepareSend();
    }
  }

  /** One system call for both. False: the reply is not of that kind. */
  private replyAndReceive(): boolean {
    const session = this.session!;
    const { replies } = session;
    if (replies.length !== 1) return false;
    // A short request like this one comes whole; a WRITE would come in two parts, each with a wake-up.
    const payload = replies.getPayloadBytes(0);
    if (payload === 0 || payload > MAX_LINKED_REPLY_BYTES) return false;
    if (this.isCorked || this.isClosing || !session.isOpen) return false;
    const { ring, memory } = this.host;
    // What is received comes to the same place, but not before this has left.
    const bytes = replies.copyOldest(memory.bytes, this.recvBufferOffset);
    const flags = MSG_NOSIGNAL | MSG_WAITALL;
    ring.prepareLinked(this.linkedSendOp, IORING_OP.SEND_IO_LINK, this.fds.output, bytes, flags);
    this.armDeferredReceive();
    this.accountSent(bytes);
    return true;
  }

  /** Nothing is received after it. Whether it was given to the kernel in the same call, the kernel says. */
  onLinkedSendFailed(result: number): void {
    this.host.ring.prepareCancel(this.cancelRecv, this.recvOp);
    if (!this.isClosing) this.drop(`send failed with errno ${-result}`);
  }

  /** True: the socket took all, or as much as it could, and the rest is gathered anew. */
  private sendInline(bytes: number): boolean {
    const flags = MSG_NOSIGNAL | MSG_DONTWAIT;
    const result = sendmsg(this.fds.output, this.messages.output, flags);
    // What is wrong with the socket the ring will say, too.
    if (result < 0) return false;
    this.accountSent(result);
    if (result === bytes || this.isClosing) return true;
    this.messages.gather(this.session!.replies);
    return false;
  }

  private prepareSend(): void {
    const { isSocket, output } = this.fds;
    const { ring } = this.host;
    const { outputAddress, iovecsAddress, iovecCount } = this.messages;
    const flags = MSG_NOSIGNAL | MSG_WAITALL;
    if (isSocket) ring.prepare(this.sendOp, IORING_OP.SENDMSG, output, outputAddress, 1, 0, flags);
    else ring.prepare(this.sendOp, IORING_OP.WRITEV, output, iovecsAddress, iovecCount, 0, 0);
  }

  onSent(result: number): void {
    if (this.isClosing) {
      this.tryFinishClose();
      return;
    }
    if (result < 0 && result !== -ERRNO.EINTR && result !== -ERRNO.EAGAIN) {
      this.drop(`send failed with errno ${-result}`);
      return;
    }
    if (result > 0) this.accountSent(result);
    if (this.isClosing) this.tryFinishClose();
    else if (this.session!.replies.length > 0) this.requestFlush();
  }

  private accountSent(bytes: number): void {
    const session = this.session!;
    this.activity += 1;
    const completed = this.messages.advance(session.replies, bytes);
    this.coalescer.onRepliesSent(completed);
    if (completed > 0) session.onRepliesSent(completed);
  }

  // --- the end

  onSessionEnded(failure: string): void {
    this.drop(failure);
  }

  private beginClose(): void {
    if (this.isClosing || this.isClosed) return;
    this.isClosing = true;
    if (this.fds.isSocket) shutdown(this.fds.input, SHUT.RDWR);
    else {
      this.cancelOp(this.recvOp, this.cancelRecv);
      this.cancelOp(this.sendOp, this.cancelSend);
    }
    this.tryFinishClose();
  }

  /** A pipe has no shutdown. */
  private cancelOp(op: RingOp, cancel: CancelOp): void {
    if (op.inFlight && !cancel.inFlight) this.host.ring.prepareCancel(cancel, op);
  }

  onCancelled(result: number): void {
    const wasNeverStarted = this.fds.isSocket && result === -ERRNO.ENOENT;
    if (wasNeverStarted && this.recvOp.inFlight) this.host.ring.retire(this.recvOp);
    this.tryFinishClose();
  }

  private tryFinishClose(): void {
    if (
      !this.isClosing ||
      this.isClosed ||
      this.isInIntake ||
      this.recvOp.inFlight ||
      this.sendOp.inFlight
    )
      return;
    if (this.cancelRecv.inFlight || this.cancelSend.inFlight) return;
    this.isClosed = true;
    this.session!.abandon();
    closeClient(this.fds);
    const ops = this.ops();
    for (let i = 0; i < ops.length; i += 1) this.host.ring.unregister(ops[i]!);
    this.host.onStreamClosed(this);
  }

  /** The plane is broken, and will not look at the ring again. */
  abort(): void {
    closeClient(this.fds);
    this.onClosed('the I/O thread of the device has failed');
  }
}
