/*
 * Moves bytes between one NBD client and its Session (core/export/session.ts), which parses and
 * executes the requests. The stream runs on an io_uring event loop (event-loop.ts), called the
 * host.
 *
 * Terms:
 * - An inline call is a nonblocking system call that is made directly instead of through the ring.
 * - The arena is the payload memory that the thread's clients share. Each request with data has a
 *   slot there.
 * - A stream yields by joining the host's run queue, so that one busy client cannot starve the
 *   others. A quantum is the amount of input that a stream may process before it yields.
 * - The budget is the number of bytes of synchronous page cache I/O that the host allows per
 *   iteration of its loop.
 * - A receive is linked to a reply if IOSQE_IO_LINK starts the receive after the reply has been
 *   sent.
 * - To flush means to send the finished replies. It is unrelated to a disk flush.
 */

import { assert } from '../../../core/base/assert.ts';
import { ERRNO, errnoName } from '../../../core/base/errno.ts';
import type { Session, SessionStream } from '../../../core/export/session.ts';
import { SIZE } from '../../../core/nbd/proto.ts';
import {
  MSG_DONTWAIT,
  MSG_NOSIGNAL,
  MSG_WAITALL,
  IORING_OP,
  OPCODE_WITH_FLAGS,
  SHUT,
} from '../../host/data-path/abi.ts';
import { THREAD_FAILED_REASON, type ClientSocket } from '../../nbd/server/socket-handoff.ts';
import { closeClient, isPeerClosed } from './client-socket.ts';
import { ReplyCoalescer } from './reply-coalescing.ts';
import type { ScratchBuffer } from '../../host/data-path/memory.ts';
import { MessageBuffers } from './message-buffers.ts';
import type { RingOp } from './ring.ts';
import { stopwatchUs } from './stopwatch.ts';
import {
  type StreamHost,
  RECV_BUFFER_BYTES,
  MIN_DIRECT_RECV_BYTES,
  LOW_DEPTH_BYTES,
  MAX_PAYLOAD_RECV_BYTES,
  QUANTUM_BYTES,
  QUANTUM_REQUESTS,
  MAX_LINKED_REPLY_BYTES,
  SEND_BUFFER_BYTES,
} from './stream-host.ts';
import { CancelOp, RecvOp, LinkedSendOp, SendOp, type StreamOpOwner } from './stream-ops.ts';
import { TlsRecords } from './tls-records.ts';
import {
  recvmsg,
  sendmsg,
  setBlocking,
  setSendBuffer,
  shutdown,
} from '../../host/data-path/syscall.ts';

/**
 * The connection of one client, with at most one receive and one send in flight.
 *
 * Small requests arrive in batches in the receive buffer and are parsed there. The rest of a large
 * payload is received directly into its arena slot, together with at most the next request header,
 * so that the payload is copied only once.
 *
 * Replies that are ready are sent inline in one message. The ring sends whatever the socket does
 * not accept immediately.
 *
 * Memory must not be released while the kernel can access it. A closing stream therefore shuts down
 * the socket, waits for its operations to complete, and only then tells the session to release its
 * memory (abandons it).
 */
export class UringStream implements SessionStream, StreamOpOwner {
  session: Session | null = null;
  /** True while the stream is in the host's queue of pending `sendQueued` calls. */
  needsFlush = false;
  /** True while the stream has yielded and is waiting in the host's run queue. */
  isQueued = false;
  /**
   * A counter that increases when the client makes progress. While the client holds arena memory
   * that only it can free (`isPinningMemory`), only progress toward freeing that memory counts.
   * stall-watch.ts uses the counter to find stalled clients.
   */
  activity = 0;
  /** The reason why the connection failed, or an empty string after a normal close. */
  failure = '';
  /** Called once, after the stream has closed. */
  readonly onClosed: (failure: string, byRequest: boolean) => void;
  /**
   * The offset of the receive buffer in `memory.bytes`. Bytes [start, end) of that buffer are
   * unprocessed.
   */
  readonly recvBufferOffset: number;
  readonly scratch: ScratchBuffer;
  private readonly fd: number;
  private readonly tls: TlsRecords | null;
  private readonly host: StreamHost<UringStream>;
  private readonly recvOp = new RecvOp(this);
  private readonly sendOp = new SendOp(this);
  private readonly linkedSendOp = new LinkedSendOp(this);
  private readonly cancelRecv = new CancelOp(this);
  private readonly messages: MessageBuffers;
  private readonly coalescer = new ReplyCoalescer(stopwatchUs);
  private start = 0;
  private end = 0;
  /** True if the current receive goes into an arena slot instead of the receive buffer. */
  private recvIsPayload = false;
  /** True if `hangUp` is waiting for the current receive, which will be the last. */
  private isHungUp = false;
  /**
   * True if the client's input has ended while earlier requests are still unprocessed. Those
   * requests are waiting for a suspended device to resume, for memory, or for the stream's turn in
   * the run queue.
   */
  private hasPendingEof = false;
  /** True if the next receive is being held back in order to link it to the reply. */
  private isReceiveDeferred = false;
  /**
   * True after a large write. The next request is probably a large write too, so only its header is
   * received into the receive buffer.
   */
  private headersOnly = false;
  private quantumBytesLeft = QUANTUM_BYTES;
  /**
   * True while `intake` runs. Prevents reentry, and postpones the end of a close until `intake` is
   * done.
   */
  private isInIntake = false;
  /** True while replies are held back, between `cork` and `shutdownAndUncork`. */
  private isCorked = false;
  private isClosing = false;
  private isClosed = false;

  constructor(
    host: StreamHost<UringStream>,
    { fd, tls }: ClientSocket,
    buffers: { readonly recvBufferOffset: number; readonly scratch: ScratchBuffer },
    onClosed: (failure: string, byRequest: boolean) => void,
  ) {
    this.host = host;
    this.fd = fd;
    this.tls = tls === undefined ? null : new TlsRecords(tls, host.memory);
    this.onClosed = onClosed;
    this.recvBufferOffset = buffers.recvBufferOffset;
    this.scratch = buffers.scratch;
    this.messages = new MessageBuffers(buffers.scratch, host.memory);
    setBlocking(fd);
    setSendBuffer(fd, SEND_BUFFER_BYTES);
    this.linkedSendOp.setAddress(host.memory.getAddress(host.memory.bytes) + this.recvBufferOffset);
    for (const op of this.ops()) host.ring.register(op);
  }

  /**
   * Starts serving the session. `earlyData` holds request bytes that arrived along with the
   * handshake.
   */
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

  /**
   * Stops accepting requests. The socket closes after the accepted requests have been answered. If
   * a receive into an arena slot is in flight, that receive is interrupted first.
   */
  hangUp(): void {
    if (!this.recvOp.inFlight || !this.recvIsPayload) {
      this.session?.endInput();
      return;
    }
    // A payload receive is in flight, so interrupt it and leave it to `onReceived` to end the
    // input. Until then, the kernel may still write to the request's slot.
    this.isHungUp = true;
    shutdown(this.fd, SHUT.RD);
  }

  /** Holds back all replies until `shutdownAndUncork`. The stream still accepts requests. */
  cork(): void {
    this.isCorked = true;
  }

  /** Returns true if every accepted request has finished, even if its reply has not been sent. */
  get isIdle(): boolean {
    const session = this.session;
    return session === null || session.requestsInUse === session.replies.length;
  }

  /**
   * Shuts down the receiving side, so that the client's further sends fail, and releases the held
   * replies. Requests that the client has already sent are still processed.
   */
  shutdownAndUncork(): void {
    this.isCorked = false;
    shutdown(this.fd, SHUT.RD);
    this.requestFlush();
  }

  /**
   * Closes the connection without answering requests in flight. `failure` is empty for a normal
   * close.
   */
  drop(failure: string): void {
    if (this.failure === '') this.failure = failure;
    this.beginClose();
  }

  /**
   * True if the client can no longer receive, which the getter tests by sending an empty message. A
   * client that has only shut down its sending side has not hung up.
   */
  get hasClientHungUp(): boolean {
    return isPeerClosed(this.fd);
  }

  /**
   * Returns true if the stream holds arena memory that only the client can free, by reading its
   * replies or by sending the rest of a payload.
   */
  get isPinningMemory(): boolean {
    const session = this.session;
    if (session === null || session.arenaBytes === 0) return false;
    return this.sendOp.inFlight || session.payloadWanted > 0;
  }

  private ops(): readonly RingOp[] {
    // eslint-disable-next-line no-restricted-syntax -- allocates only when a stream opens or closes
    return [this.recvOp, this.sendOp, this.linkedSendOp, this.cancelRecv];
  }

  // --- receiving

  onInputResumed(): void {
    // Do not reenter `intake` if the session calls this method from within it, because the running
    // `intake` continues by itself.
    if (!this.isInIntake) this.intake();
  }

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
      // Pass one header at a time, because any request may use up the iteration's budget.
      const end = this.end - this.start > SIZE.REQUEST ? this.start + SIZE.REQUEST : this.end;
      const consumed = session.consume(bytes, base + this.start, base + end);
      requests += 1;
      this.start += consumed;
      if (consumed === 0 && session.payloadWanted === 0) break;
      // A request without payload ends the run of large writes, so receive in batches again.
      if (session.payloadWanted === 0) this.headersOnly = false;
    }
    // Do not reset the offsets during a receive, because the kernel is writing at `end`.
    if (this.start !== this.end || this.recvOp.inFlight) return;
    this.start = 0;
    this.end = 0;
  }

  private yieldToOthers(): void {
    if (this.isQueued) return;
    this.isQueued = true;
    this.host.scheduleStream(this);
  }

  private canReceiveInline(): boolean {
    return (
      this.tls === null &&
      !this.isClosing &&
      !this.recvOp.inFlight &&
      !this.isQueued &&
      this.end === 0 &&
      this.session!.payloadWanted >= MIN_DIRECT_RECV_BYTES
    );
  }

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
    const result = recvmsg(this.fd, messages.input, MSG_DONTWAIT);
    // Give up if the call returned no data, end of input or an error. The next receive through the
    // ring will show which of these it was.
    if (result <= 0) return false;
    this.quantumBytesLeft -= result;
    const payload = result < wanted ? result : wanted;
    this.end = result - payload;
    this.onPayload(payload);
    return true;
  }

  private onPayload(bytes: number): void {
    const session = this.session!;
    const parts = Math.ceil(session.payloadWanted / MAX_PAYLOAD_RECV_BYTES);
    session.onPayloadReceived(bytes);
    if (Math.ceil(session.payloadWanted / MAX_PAYLOAD_RECV_BYTES) < parts) this.activity += 1;
  }

  /**
   * Queues the next receive if the stream can accept input. The receive goes into the arena slot
   * for a large payload, and otherwise into the receive buffer, which is compacted when full. If
   * `shouldDeferReceive` is true, the receive is held back instead. No receive is queued while the
   * session is blocked, unless the cause is a suspended device.
   */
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
    // Keep receiving while the device is suspended, so that a disconnect is noticed.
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
    if (this.end === 0 && wanted === 0 && this.shouldDeferReceive) {
      this.isReceiveDeferred = true;
      this.host.deferReceive(this);
      return;
    }
    this.receiveIntoBuffer();
  }

  /**
   * Returns true if the next receive should be held back and linked to the reply. This suits a
   * client that is waiting for a single reply, which will probably be ready in this iteration.
   * Returns false while the host is busy-polling, because sending the reply inline then lets the
   * client's CPU wake up while the receive is being queued. A linked reply would bypass TLS.
   */
  private get shouldDeferReceive(): boolean {
    const { ring, isBusyPolling } = this.host;
    if (!this.coalescer.isClientSynchronous || isBusyPolling || this.tls !== null) return false;
    return this.session!.requestsInUse === 1 && ring.supportsPollFirst;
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
    const { ring } = this.host;
    // A client that waits for each reply has not sent its next request yet, so tell the kernel to
    // poll the socket before trying to receive.
    const opcode =
      ring.supportsPollFirst && this.coalescer.isClientSynchronous
        ? OPCODE_WITH_FLAGS.RECV_POLL_FIRST
        : IORING_OP.RECV;
    if (this.tls !== null) this.tls.prepareReceive(ring, this.recvOp, this.fd, address, length);
    else ring.prepare(this.recvOp, opcode, this.fd, address, length, 0, flags);
  }

  /**
   * Handles a completed receive. `result` is a byte count, 0 at end of input, or a negative errno.
   * `mayBeStale` is true if the data may have been waiting in the socket for some time.
   *
   * - A closing stream ignores the result and tries to finish the close.
   * - End of input, or the last receive after `hangUp`, ends the session's input. If earlier
   *   requests are still unprocessed at end of input, the end is postponed, or the stream is
   *   dropped if the client has disconnected.
   * - EINTR and EAGAIN repeat the receive, and any other error drops the stream.
   * - Possibly stale data from a client that has disconnected is discarded, and the stream is
   *   dropped.
   * - Other data is processed at once. If other streams are waiting and more than `LOW_DEPTH_BYTES`
   *   arrived, the stream yields first.
   */
  onReceived(result: number, mayBeStale: boolean): void {
    if (this.linkedSendOp.inFlight) this.host.ring.retire(this.linkedSendOp);
    if (this.isClosing) this.tryFinishClose();
    else if (this.tls === null) this.onInput(result, mayBeStale);
    else this.onInput(this.tls.finishReceive(result), this.tls.wasBacklogged);
  }

  private onInput(result: number, mayBeStale: boolean): void {
    const session = this.session!;
    this.hasPendingEof = result === 0 && (session.isBlocked || this.start < this.end);
    if (this.hasPendingEof && this.hasClientHungUp) this.drop('');
    if (this.hasPendingEof) return;
    if (result === 0 || this.isHungUp) {
      // Pass any received bytes to the session before ending the input, because they may complete
      // the payload of a request.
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
      this.drop(this.tls?.session.failure ?? `receive failed with ${errnoName(-result)}`);
      return;
    }
    if (mayBeStale && this.hasClientHungUp) {
      // Discard requests that may be stale if the client has already hung up. The client may have
      // repeated them on a new connection and then written newer data, which these old writes would
      // overwrite.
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

  get awaitsMoreReplies(): boolean {
    const { isBudgetExhausted, mayPollForClient } = this.host;
    // Once the budget is spent, do not wait for the replies to requests that are still in the
    // receive buffer, so that read data is sent while still in the CPU cache.
    const hasBacklog = this.isQueued && this.start < this.end && !isBudgetExhausted;
    return this.coalescer.shouldDelay(this.session!.replies, mayPollForClient, hasBacklog);
  }

  /**
   * Sends the finished replies, one message at a time, until none remain or a send has to wait in
   * the ring. If a receive is being held back, first tries `replyAndReceive`. Sends nothing while
   * the stream is corked or closing.
   */
  sendQueued(): void {
    this.needsFlush = false;
    if (this.isReceiveDeferred && this.replyAndReceive()) return;
    const { replies } = this.session!;
    while (!this.sendOp.inFlight && !this.isClosing && !this.isCorked && replies.length > 0) {
      const bytes = this.gather();
      if (!this.sendInline(bytes)) this.prepareSend();
    }
  }

  /**
   * Queues a reply linked to the deferred receive, so that one system call submits both. The reply
   * is copied and counts as sent at once. Returns false, without queuing anything, unless exactly
   * one reply is ready, that reply has a payload of at most `MAX_LINKED_REPLY_BYTES`, and the
   * stream is open and not corked.
   */
  private replyAndReceive(): boolean {
    const session = this.session!;
    const { replies } = session;
    if (replies.length !== 1) return false;
    // Link the receive only to a reply that carries data. The next request is then probably another
    // READ, which arrives in one piece, whereas a WRITE would arrive in two parts with a wakeup for
    // each.
    const payload = replies.getPayloadBytes(0);
    if (payload === 0 || payload > MAX_LINKED_REPLY_BYTES) return false;
    if (this.isCorked || this.isClosing || !session.isOpen) return false;
    const { ring, memory } = this.host;
    // Copy the reply into the receive buffer. This is safe because the linked receive starts only
    // after the send.
    const bytes = replies.copyOldest(memory.bytes, this.recvBufferOffset);
    const flags = MSG_NOSIGNAL | MSG_WAITALL;
    ring.prepareLinked(this.linkedSendOp, OPCODE_WITH_FLAGS.SEND_IO_LINK, this.fd, bytes, flags);
    this.armDeferredReceive();
    this.accountSent(bytes);
    return true;
  }

  /**
   * Drops the stream after a linked send has failed. The linked receive has normally not started,
   * but it may have if the kernel took the two entries in separate submissions. The result of
   * canceling the receive shows which case applies (see `onCancelled`).
   */
  onLinkedSendFailed(result: number): void {
    this.host.ring.prepareCancel(this.cancelRecv, this.recvOp);
    if (!this.isClosing) this.drop(`send failed with ${errnoName(-result)}`);
  }

  /**
   * Sends the gathered message of `bytes` bytes without blocking. Returns true if the whole message
   * was sent or the stream is closing. Otherwise the message holds the unsent remainder, which the
   * caller must send through the ring.
   */
  private sendInline(bytes: number): boolean {
    const flags = MSG_NOSIGNAL | MSG_DONTWAIT;
    const result = sendmsg(this.fd, this.messages.output, flags);
    // If the send fails, leave the message to the ring, which repeats the send and reports any real
    // error.
    if (result < 0) return false;
    const sent = this.tls === null ? result : this.tls.finishSend(result);
    if (sent >= 0) this.accountSent(sent);
    if ((sent >= 0 && result === bytes) || this.isClosing) return true;
    this.gather();
    return false;
  }

  /** Builds the next message, and returns its size on the wire. */
  private gather(): number {
    const bytes = this.messages.gather(this.session!.replies);
    return this.tls === null ? bytes : this.tls.seal(this.messages.output);
  }

  private prepareSend(): void {
    const { ring } = this.host;
    const { outputAddress } = this.messages;
    const flags = MSG_NOSIGNAL | MSG_WAITALL;
    ring.prepare(this.sendOp, IORING_OP.SENDMSG, this.fd, outputAddress, 1, 0, flags);
  }

  /**
   * Handles a completed send, and schedules any remaining replies. An error other than EINTR or
   * EAGAIN drops the stream. A closing stream only tries to finish the close.
   */
  onSent(wireResult: number): void {
    if (this.isClosing) {
      this.tryFinishClose();
      return;
    }
    const result = this.tls === null ? wireResult : this.tls.finishSend(wireResult);
    if (result < 0 && result !== -ERRNO.EINTR && result !== -ERRNO.EAGAIN) {
      this.drop(`send failed with ${errnoName(-result)}`);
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

  // --- closing

  onSessionEnded(failure: string): void {
    this.drop(failure);
  }

  /**
   * Marks the stream as closing, and forces the operations in flight to complete by shutting down
   * the socket. The close finishes at once if nothing is in flight.
   */
  private beginClose(): void {
    if (this.isClosing || this.isClosed) return;
    this.isClosing = true;
    this.tls?.sendClose(this.fd);
    shutdown(this.fd, SHUT.RDWR);
    this.tryFinishClose();
  }

  /**
   * Handles a completed cancellation. ENOENT means that the linked receive never
   * started. That receive will produce no completion, so it is marked as finished here.
   */
  onCancelled(result: number): void {
    const wasNeverStarted = result === -ERRNO.ENOENT;
    if (wasNeverStarted && this.recvOp.inFlight) this.host.ring.retire(this.recvOp);
    this.tryFinishClose();
  }

  /**
   * Finishes a close once no operation is in flight and `intake` is not running. Abandons the
   * session, closes the socket, unregisters the operations and notifies the host, which calls
   * `onClosed`.
   */
  private tryFinishClose(): void {
    if (
      !this.isClosing ||
      this.isClosed ||
      this.isInIntake ||
      this.recvOp.inFlight ||
      this.sendOp.inFlight
    )
      return;
    if (this.cancelRecv.inFlight) return;
    this.isClosed = true;
    this.session!.abandon();
    this.tls?.release();
    closeClient(this.fd);
    const ops = this.ops();
    for (let i = 0; i < ops.length; i += 1) this.host.ring.unregister(ops[i]!);
    this.host.onStreamClosed(this);
  }

  /**
   * Closes the socket and calls `onClosed` with a failure, without waiting for operations in
   * flight. The host calls this after its event loop has failed and will reap no more completions.
   */
  abort(): void {
    closeClient(this.fd);
    this.onClosed(THREAD_FAILED_REASON, false);
  }
}
