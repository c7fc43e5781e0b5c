/*
 * The daemon's end of a simulated NBD connection. It drives the real handshake (core/nbd) and
 * session (core/export) from a simulated socket, as daemon/nbd/server and daemon/engine/uring do from a real one.
 * The "arena" is the server's pool of request buffers. The session is the server's state for the
 * transmission phase. It is "blocked" while it accepts no input, for example because a request
 * waits for arena memory. An `IoOrigin` identifies the client from which a request came.
 */

import { IoOrigin, nextSerial } from '../../../core/block/buffer-ref.ts';
import { Export } from '../../../core/export/export.ts';
import type { ServedExport } from '../../../core/export/served-export.ts';
import { Session, type SessionStream } from '../../../core/export/session.ts';
import { ServerHandshake, type ByteSink } from '../../../core/nbd/handshake.ts';
import { noIoAfterCloseChecker } from '../checkers/c2-no-io-after-close.ts';
import { fail } from '../checkers/checker.ts';
import type { ExportHost } from './export-host.ts';
import type { Peer, SimWire } from './wire.ts';

/**
 * Bytes that wait for the socket. Reply chunks refer to the session's memory, which must stay valid
 * until the send completes.
 */
interface OutputChunk {
  readonly bytes: Uint8Array;
  offset: number;
  readonly end: number;
}

/** The maximum delay before the simulated kernel reports a completed send. */
const MAX_SEND_LATENCY_US = 60;
const MAX_REPLIES_PER_WRITE = 64;

/**
 * One server-side connection. Write payloads go directly into the arena. Reply bytes are read only
 * when the socket accepts them, so that a buffer that is reused too early corrupts the reply.
 */
export class SimServerConnection implements SessionStream, ByteSink, Peer {
  /**
   * Identifies this connection in the simulator's own bookkeeping. The session has a separate
   * `IoOrigin`.
   */
  readonly origin = new IoOrigin();
  session: Session | null = null;
  /**
   * The number of transmission-phase bytes that the session has consumed. A request that ends later
   * in the stream was never fully received.
   */
  consumedBytes = 0;
  /**
   * A counter that increases whenever the client sends data or accepts replies. A client looks
   * stalled if the counter stops changing.
   */
  activity = 0;
  /**
   * Every `IoOrigin` gets a serial number from one increasing counter. These two numbers were taken
   * just before and just after the session was created. The serial number of the session's
   * `IoOrigin` lies between them, which lets a checker attribute bios to this connection.
   */
  serialBefore = 0;
  serialAfter = 0;
  /** Whether the connection is closed, so that further input is discarded. */
  isClosed = false;
  /**
   * The reason with which the handshake or the session ended: empty for an orderly end, and null if
   * neither has reported an end.
   */
  failure: string | null = null;
  private readonly host: ExportHost;
  private readonly wire: SimWire;
  private readonly handshake: ServerHandshake<ServedExport>;
  private readonly output: OutputChunk[] = [];
  private repliesInFlight = 0;
  private isSendCompletionPending = false;
  private isFlushScheduled = false;
  private isInputEnded = false;
  /** Whether the client has hung up, even if the server has not noticed yet. */
  private isHungUp = false;
  private isClosing = false;

  constructor(host: ExportHost, wire: SimWire) {
    this.host = host;
    this.wire = wire;
    wire.serverEnd = this;
    wire.toClient.onWritable = (): void => this.writeOutput();
    this.handshake = new ServerHandshake<ServedExport>(host.table, this);
  }

  /** Whether the connection is closed and has no request in flight. */
  get isDrained(): boolean {
    return this.isClosed && (this.session === null || this.session.requestsInUse === 0);
  }

  /**
   * Whether the session holds arena memory that only the client can release, by reading replies or
   * sending a payload.
   */
  get isPinningMemory(): boolean {
    const { session } = this;
    if (session === null || session.arenaBytes === 0) return false;
    return this.repliesInFlight > 0 || session.payloadWanted > 0;
  }

  get hasClientHungUp(): boolean {
    return this.isClosed || this.isHungUp;
  }

  // --- Input from the client

  /**
   * Passes client bytes to the handshake or the session, and returns the number consumed, which is
   * less than all if the session blocks. A closed connection discards all input.
   */
  onData(bytes: Uint8Array): number {
    this.activity += 1;
    let position = 0;
    while (position < bytes.length) {
      if (this.isClosed) return bytes.length;
      const consumed =
        this.session === null ? this.negotiate(bytes, position) : this.feed(bytes, position);
      if (consumed === 0) break;
      position += consumed;
    }
    return position;
  }

  /**
   * Handles end of file from the client. During the handshake, drops the connection. Afterward,
   * ends the session's input, or leaves that to `onInputResumed` if the session is blocked.
   */
  onEnd(): void {
    this.isInputEnded = true;
    const { session } = this;
    if (session === null) this.drop();
    else if (!session.isBlocked) session.endInput();
  }

  /**
   * Handles a reset by dropping the connection. The real daemon does not notice a reset while a
   * blocked session is not reading, so in that case this method only records the hangup. A session
   * that waits for a suspended device is dropped even though it is blocked.
   */
  onLost(): void {
    const { session } = this;
    this.isHungUp = true;
    if (session?.isBlocked !== true || session.isWaitingForResume) this.drop();
  }

  // --- Output to the client

  /** Queues handshake output (`ByteSink`). */
  write(bytes: Uint8Array): void {
    this.output.push({ bytes, offset: 0, end: bytes.length });
    this.writeOutput();
  }

  // --- Session callbacks (`SessionStream`)

  /**
   * Schedules a send of the session's replies after a short random delay, unless a send is already
   * scheduled or in flight.
   */
  onRepliesReady(): void {
    if (this.isFlushScheduled || this.repliesInFlight > 0) return;
    this.isFlushScheduled = true;
    this.host.clock.schedule(this.host.prng.below(20), () => {
      this.isFlushScheduled = false;
      this.sendReadyReplies();
      this.closeIfSent();
    });
  }

  /**
   * Resumes the delivery of input after the session was blocked, including a postponed end of file.
   * Fails the run if the client has hung up and the server has not closed the connection, because
   * the server must not start a waiting request for a client that is gone.
   */
  onInputResumed(): void {
    if (this.isHungUp && !this.isClosed)
      fail(noIoAfterCloseChecker, 'a blocked request resumed after its client hung up');
    this.wire.toServer.resume();
    if (!this.isInputEnded) return;
    this.host.clock.schedule(0, () => {
      if (!this.isClosed && this.session?.isBlocked === false) this.session.endInput();
    });
  }

  /** Closes the connection gracefully if `failure` is empty, and otherwise schedules a reset. */
  onSessionEnded(failure: string): void {
    this.failure = failure;
    if (failure === '') this.close();
    else this.host.clock.schedule(0, () => this.drop());
  }

  /** Closes the connection after all pending output has been sent. */
  close(): void {
    this.isClosing = true;
    this.host.clock.schedule(0, () => this.closeIfSent());
  }

  private closeIfSent(): void {
    const isWaiting = this.output.length > 0 || this.repliesInFlight > 0 || this.isFlushScheduled;
    if (this.isClosing && !isWaiting) this.endOutput();
  }

  /** Resets the connection at once and discards pending output. */
  drop(): void {
    if (this.isClosed) return;
    this.isClosed = true;
    this.output.length = 0;
    this.wire.reset();
    this.session?.abandon();
  }

  /** Marks the connection as closed, sends end of file to the client and abandons the session. */
  private endOutput(): void {
    if (this.isClosed) return;
    this.isClosed = true;
    this.wire.toClient.end();
    this.session?.abandon();
  }

  /**
   * Feeds the handshake, creates the session when it completes, and returns the number of bytes
   * consumed. If the handshake ends without selecting an export, closes the connection, or resets
   * it after a failure.
   */
  private negotiate(bytes: Uint8Array, position: number): number {
    const { handshake } = this;
    const consumed = handshake.consume(bytes, position, bytes.length);
    if (handshake.state === 'CLOSED') {
      this.failure = handshake.failure;
      if (handshake.failure === '') this.close();
      else this.drop();
    }
    const { selectedExport } = handshake;
    if (handshake.state !== 'TRANSMISSION') return consumed;
    if (!(selectedExport instanceof Export))
      throw new Error('the handshake selected an object that is not an Export');
    this.serialBefore = nextSerial();
    this.session = new Session(selectedExport, this.host.arena, this, handshake.negotiated);
    this.serialAfter = nextSerial();
    return consumed;
  }

  /** Feeds the session or its pending write payload, and returns the number of bytes consumed. */
  private feed(bytes: Uint8Array, position: number): number {
    const { session } = this;
    if (session === null) return 0;
    const payloadRemaining = session.payloadWanted;
    if (payloadRemaining === 0) {
      const consumed = session.consume(bytes, position, bytes.length);
      this.consumedBytes += consumed;
      return consumed;
    }
    const count = Math.min(payloadRemaining, bytes.length - position);
    this.host.arena.bytes.set(bytes.subarray(position, position + count), session.payloadOffset);
    this.consumedBytes += count;
    session.onPayloadReceived(count);
    return count;
  }

  /** Combines a random number of the ready replies into one send, unless a send is in flight. */
  private sendReadyReplies(): void {
    const { session, host } = this;
    if (session === null || this.isClosed || this.repliesInFlight > 0) return;
    const { replies } = session;
    if (replies.length === 0) return;
    const { prng } = host;
    const maxReplies = prng.ratio(1, 3)
      ? prng.between(1, MAX_REPLIES_PER_WRITE)
      : MAX_REPLIES_PER_WRITE;
    const count = Math.min(replies.length, maxReplies);
    for (let i = 0; i < count; i += 1) {
      const head = replies.getHeaderOffset(i);
      this.output.push({
        bytes: replies.headers,
        offset: head,
        end: head + replies.getHeaderBytes(i),
      });
      const payload = replies.getPayloadOffset(i);
      const end = payload + replies.getPayloadBytes(i);
      if (end > payload) this.output.push({ bytes: host.arena.bytes, offset: payload, end });
    }
    this.repliesInFlight = count;
    this.writeOutput();
  }

  /**
   * Writes as much output as the socket accepts, and schedules the send completion when all of it
   * is written.
   */
  private writeOutput(): void {
    if (this.isClosed) return;
    for (let chunk = this.output[0]; chunk !== undefined; chunk = this.output[0]) {
      chunk.offset += this.wire.toClient.write(chunk.bytes, chunk.offset, chunk.end);
      if (chunk.offset < chunk.end) return;
      this.output.shift();
    }
    const { repliesInFlight } = this;
    if (repliesInFlight === 0) this.closeIfSent();
    if (repliesInFlight === 0 || this.isSendCompletionPending) return;
    this.isSendCompletionPending = true;
    this.host.clock.schedule(this.host.prng.below(MAX_SEND_LATENCY_US), () =>
      this.onSent(repliesInFlight),
    );
  }

  /**
   * Completes a send of `count` replies: notifies the session, starts the next send, and finishes a
   * pending close.
   */
  private onSent(count: number): void {
    this.isSendCompletionPending = false;
    if (this.isClosed) return;
    this.repliesInFlight = 0;
    this.activity += 1;
    this.session?.onRepliesSent(count);
    this.sendReadyReplies();
    this.closeIfSent();
  }
}
