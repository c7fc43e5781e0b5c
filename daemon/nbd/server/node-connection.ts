/*
 * One NBD client connection on Node's streams, from the handshake until the connection closes.
 *
 * Every client starts here, in the daemon's main thread, with the NBD handshake. If the client
 * sends NBD_OPT_STARTTLS, all further bytes pass through a `TlsChannel`. Once the client has
 * selected an export, the connection continues in one of two ways:
 *
 * - If the export runs in this thread, a `Session` (core/export) parses and executes the requests.
 *   This module feeds received bytes to the session and writes the session's replies.
 * - If the export runs in an I/O thread, the socket is handed off to that thread
 *   (socket-handoff.ts). The `NodeConnection` remains as a handle with which the server can count
 *   and close the connection.
 *
 * A request holds a slot of the arena until its reply has been written.
 */

import type { Socket } from 'node:net';

import { assert } from '../../../core/base/assert.ts';
import type { Log } from '../../../core/base/ports.ts';
import type { Arena } from '../../../core/block/arena.ts';
import { Export } from '../../../core/export/export.ts';
import type { ExportTable } from '../../../core/export/export-table.ts';
import type { ServedExport } from '../../../core/export/served-export.ts';
import { Session, type SessionStream } from '../../../core/export/session.ts';
import type { NegotiatedOptions } from '../../../core/nbd/negotiated.ts';
import type { ClientPolicy } from '../../../core/nbd/directory.ts';
import { SIZE } from '../../../core/nbd/proto.ts';
import { ServerHandshake, type ByteSink } from '../../../core/nbd/handshake.ts';
import { SHUT, systemCalls } from '../../host/os/syscalls.ts';
import { closeTls, TlsChannel } from '../tls/channel.ts';
import { describeClientTlsError } from '../tls/error-messages.ts';
import { TlsHandshake } from '../tls/handshake.ts';
import { TlsSession } from '../tls/session.ts';
import type { TlsTerminator } from '../tls/terminator.ts';
import { getHandshakeOrigin, type ClientIdentity } from './client.ts';
import type { ServerLimits } from './limits.ts';
import {
  countFlushedBytes,
  getSocketFd,
  QUIESCE,
  THREAD_FAILED_REASON,
  isHandoffTarget,
  type HandoffTarget,
  type HandedOffClient,
} from './socket-handoff.ts';
import type { ReplyQueue } from '../../../core/export/reply-queue.ts';

/**
 * The number of transferred bytes that count as one step of `NodeConnection.progress`. Completing a
 * write payload or a batch of replies also counts as a step. The server drops a client that holds
 * memory which other clients need, and makes no step within a configurable timeout.
 */
const PROGRESS_UNIT_BYTES = 2 ** 20;
/**
 * An export with this many requests in flight counts as busy. On a busy export with several
 * connections, a connection that has `FAIR_SHARE_REQUESTS` unanswered requests must wait for a
 * reply before more of its requests are read.
 */
const DEVICE_BUSY_REQUESTS = 32;
const FAIR_SHARE_REQUESTS = 2;

export interface ConnectionContext {
  readonly exports: ExportTable;
  readonly arena: Arena;
  /** The arena's memory as a `Buffer`, for Node's copy and write functions. */
  readonly arenaBuffer: Buffer;
  readonly log: Log;
  /**
   * A rate-limited log for clients that are still in the handshake, because any unauthenticated
   * client can cause an unlimited number of these messages.
   */
  readonly handshakeLog: Log;
  getLimits(): ServerLimits;
  /** Returns the TLS mode and access checks for the client's handshake. */
  rulesFor(connection: NodeConnection): ClientPolicy;
  /** Returns a promise if the connection's handshake must wait before it continues with the export. */
  findExportDelay(exportName: string, connection: NodeConnection): Promise<void> | undefined;
  /**
   * Called when the client has selected an export. The last reply of the handshake is held back until the returned
   * promise, if any, has resolved.
   */
  onExportSelected(connection: NodeConnection, name: string): Promise<void> | undefined;
  /** Returns the server side of TLS for the client's listener, or undefined if that offers no TLS. */
  getTls(client: ClientIdentity): TlsTerminator | undefined;
  /** Called when TLS has established the connection's `identity`. May drop the connection. */
  onSecured(connection: NodeConnection): void;
  /**
   * Called once, when the connection has closed. Requests of the connection may still be in flight
   * on the device. `byRequest` is true if the client sent NBD_CMD_DISC. `reason` is empty unless
   * the connection was dropped.
   */
  onConnectionClosed(connection: NodeConnection, byRequest: boolean, reason: string): void;
  /** Called when the client named `peer` is sent an error. */
  onErrorReply(peer: string): void;
}

/**
 * Serves one client on a pair of Node streams, which are the same object for a socket. Input is
 * paused while the session cannot accept more. At most one batch of replies is being written at a
 * time, and the arena slots of the batch are released when that write completes.
 */
export class NodeConnection implements SessionStream, ByteSink {
  /** The client's name in log messages, such as `IP:PORT`, "unix" or "/dev/nbd0". */
  readonly peer: string;
  /**
   * Increases with every chunk received and every batch of replies sent. `quiesce` uses this
   * counter to detect a quiet client.
   */
  private activity = 0;
  /**
   * The number of write payloads that were received completely, plus the number of reply batches
   * that were sent.
   */
  private completedTransfers = 0;
  private payloadBytes = 0;

  /** Resolves when the connection has closed, with true if the client sent NBD_CMD_DISC. */
  readonly closed: Promise<boolean>;

  private readonly resolveClosed: (byRequest: boolean) => void;
  private readonly socket: Socket;
  identity: ClientIdentity;
  /** The result of the handshake, or undefined until the client has selected an export. */
  negotiated: NegotiatedOptions | undefined;
  /** True if the connection ends for a reason that lies in the daemon, so that the client may return. */
  isEndedByServer = false;
  private tls: TlsChannel | undefined;
  private readonly context: ConnectionContext;
  private handshakeTimer: NodeJS.Timeout;
  /** True while the handshake waits for a device that is starting. */
  private isAwaitingExport = false;
  private handshake: ServerHandshake<ServedExport> | undefined;
  private session: Session | undefined;
  /** The export to whose thread the socket is being, or has been, handed off. */
  private handoffTarget: HandoffTarget | undefined;
  /** Controls the connection in the export's thread, once the handoff is complete. */
  private handoff: HandedOffClient | undefined;
  /**
   * A received chunk whose bytes from `unconsumedOffset` on have not been processed yet. Input is
   * paused while this is set.
   */
  private unconsumed: Buffer | undefined;
  private unconsumedOffset = 0;
  /** The number of reply bytes that the handshake has produced for the current input chunk. */
  private handshakeReplyBytes = 0;
  private inputEnded = false;
  /**
   * True once the connection processes no more input. Output that is already queued is still sent.
   */
  private isCloseRequested = false;
  private isClosed = false;

  private readonly batch = new ReplyBatch();
  private flushScheduled = false;
  /** True while `quiesce` holds back replies. */
  private isCorked = false;
  /** The number of replies in the write that is in flight, or 0 if there is no such write. */
  private repliesInFlight = 0;

  constructor(socket: Socket, peer: string, identity: ClientIdentity, context: ConnectionContext) {
    this.socket = socket;
    this.peer = peer;
    this.identity = identity;
    this.context = context;
    ({ promise: this.closed, resolve: this.resolveClosed } = Promise.withResolvers<boolean>());
    this.handshakeTimer = this.startHandshakeTimer();
    this.handshake = new ServerHandshake(context.exports, this, context.rulesFor(this));
    this.attachSocket();
  }

  private startHandshakeTimer(): NodeJS.Timeout {
    const { handshakeTimeoutMs } = this.context.getLimits();
    return setTimeout(() => {
      if (this.tls?.isSecured === false)
        this.reject('TLS: the client did not finish the TLS handshake in time');
      else this.drop(`the client did not select an export within ${String(handshakeTimeoutMs)} ms`);
    }, handshakeTimeoutMs);
  }

  /** Installs the event handlers. An error or an unexpected close of the socket drops the connection. */
  private attachSocket(): void {
    const { socket } = this;
    const afterInput = (action: () => void): void => {
      if (this.tls === undefined) action();
      else this.tls.afterInput(action);
    };
    socket.on('error', (error) => afterInput(() => this.onHangUp(error.message)));
    socket.on('close', () =>
      afterInput(() => {
        if (this.handoff === undefined) this.drop('closed by the client');
      }),
    );
    socket.on('drain', () => {
      if (this.unconsumed === undefined) this.socket.resume();
    });
    socket.on('data', (chunk: Buffer) => this.onData(chunk));
    socket.on('end', () => afterInput(() => this.onInputEnd()));
  }

  get target(): ServedExport | undefined {
    return this.handoffTarget ?? this.session?.target;
  }

  private get log(): Log {
    return this.target === undefined ? this.context.handshakeLog : this.context.log;
  }

  get isNegotiating(): boolean {
    return this.target === undefined && !this.isCloseRequested;
  }

  /** True if no request is waiting for a reply in this thread. Always true after a handoff. */
  get isIdle(): boolean {
    return this.session === undefined || this.session.requestsInUse === 0;
  }

  /**
   * True if the connection holds arena memory whose release depends on the client, which must
   * either read its replies or finish sending a write payload.
   */
  get isPinningMemory(): boolean {
    const session = this.session;
    if (session === undefined || session.arenaBytes === 0) return false;
    return this.repliesInFlight > 0 || session.payloadWanted > 0;
  }

  /**
   * A counter that changes when the client makes progress toward releasing its arena memory. Bytes
   * count only in units of `PROGRESS_UNIT_BYTES`, so that a client cannot evade stall detection by
   * trickling single bytes.
   */
  get progress(): number {
    return (
      this.completedTransfers +
      Math.floor((this.payloadBytes + countFlushedBytes(this.socket)) / PROGRESS_UNIT_BYTES)
    );
  }

  get isClosing(): boolean {
    return this.isCloseRequested || this.inputEnded;
  }

  /**
   * Closes the connection without failing any request. The kernel's nbd driver needs the most care: it
   * immediately retries a request whose send failed, but it retries a request that was sent and not
   * answered only after a timeout.
   *
   * This method therefore holds back replies until the driver stops sending and all received
   * requests have completed, or until `QUIESCE.MAX_POLLS` checks have passed. It then shuts down
   * the read side of the socket, so that further sends by the driver fail, and sends all replies at
   * once.
   *
   * After a handoff, the export's thread performs these steps. A connection that is still in the
   * handshake, or has no descriptor, is simply closed with `close`.
   */
  quiesce(): void {
    this.isEndedByServer = true;
    if (this.handoff !== undefined) {
      this.handoff.quiesce();
      return;
    }
    const fd = getSocketFd(this.socket);
    if (this.session === undefined || fd === undefined) {
      this.close();
      return;
    }
    if (this.isCorked || this.isCloseRequested) return;
    this.isCorked = true;
    let polls = 0;
    let lastActivity = -1;
    const poll = (): void => {
      if (this.isClosed) return;
      polls += 1;
      const { session } = this;
      const isQuiescent =
        lastActivity === this.activity && session?.requestsInUse === session?.replies.length;
      if (!isQuiescent && polls < QUIESCE.MAX_POLLS) {
        lastActivity = this.activity;
        setTimeout(poll, QUIESCE.POLL_MS);
        return;
      }
      // Shut down the receiving side of the socket. Data that the client has already sent is still
      // read, up to the end-of-file that the shutdown causes.
      systemCalls().shutdown(fd, SHUT.RD);
      this.isCorked = false;
      this.flush();
    };
    poll();
  }

  /**
   * Closes the connection after the output that was already written to the stream has been sent.
   * Further input is discarded, and requests in flight are not waited for. After a handoff, the
   * export's thread instead answers the requests that it has received and then closes the
   * connection.
   */
  close(): void {
    if (this.isCloseRequested) return;
    this.isCloseRequested = true;
    if (this.handoff !== undefined) {
      this.handoff.hangUp();
      return;
    }
    this.socket.resume();
    if (this.tls?.isSecured === true) closeTls(this.tls.session, this.socket);
    else this.tls?.cancel();
    this.socket.end(() => this.drop(''));
  }

  /**
   * Closes the connection immediately and logs `reason`, unless `reason` is empty. Unanswered
   * requests get no reply, the server is notified and `closed`
   * resolves. A connection that was handed off is closed gracefully instead; use `abort` to cut off
   * such a connection.
   */
  drop(reason: string): void {
    if (this.isClosed) return;
    if (this.handoff !== undefined) {
      this.close();
      return;
    }
    this.isClosed = true;
    this.isCloseRequested = true;
    clearTimeout(this.handshakeTimer);
    if (reason !== '') this.log.info({ peer: this.peer, why: reason }, 'client dropped');
    this.socket.destroy();
    this.tls?.cancel();
    this.unconsumed = undefined;
    this.session?.abandon();
    const byRequest = this.session?.hasReceivedDisc === true;
    this.context.onConnectionClosed(this, byRequest, reason);
    this.resolveClosed(byRequest);
  }

  /**
   * True if the client has hung up. This asks the kernel, so it works even while input is paused.
   */
  get hasClientHungUp(): boolean {
    const fd = this.handoff?.fd ?? getSocketFd(this.socket);
    return fd !== undefined && systemCalls().isHungUp(fd);
  }

  /**
   * Aborts the connection if the client has hung up. Without this check, a session whose device
   * does not respond would wait forever.
   */
  dropIfHungUp(): void {
    if (this.hasClientHungUp) this.abort('the client disconnected while its requests were waiting');
  }

  /**
   * Like `drop`, but also takes effect immediately after a handoff: no further request of the
   * client is started or answered.
   */
  abort(reason: string): void {
    if (!this.isClosed) (this.handoff ?? this).drop(reason);
  }

  write(bytes: Uint8Array): void {
    this.handshakeReplyBytes += bytes.length;
    if (!this.isCloseRequested) this.send(bytes);
  }

  private send(bytes: Uint8Array, done?: (error?: Error | null) => void): void {
    if (this.tls === undefined) this.socket.write(bytes, done);
    else this.tls.write(bytes, done);
  }

  /**
   * True if the handshake must pause because too many reply bytes are queued (`ByteSink`). As a
   * result, the server stops reading from a client that does not read its replies.
   */
  get isFull(): boolean {
    return (
      this.socket.writableNeedDrain || this.handshakeReplyBytes >= this.socket.writableHighWaterMark
    );
  }

  private onData(received: Buffer): void {
    this.activity += 1;
    if (this.isCloseRequested) return;
    const chunk = this.decrypt(received);
    if (chunk === null) return;
    this.inputEnded ||= this.tls?.session.hasEnded === true;
    if (this.unconsumed === undefined) this.consumeChunk(chunk, 0);
    else {
      this.unconsumed = Buffer.concat([this.unconsumed, chunk]);
      this.socket.pause();
    }
  }

  /** Returns the plaintext of received bytes. After a TLS error, refuses the client and returns null. */
  private decrypt(received: Buffer): Buffer | null {
    const { tls } = this;
    if (tls === undefined) return received;
    try {
      const plaintext = tls.decrypt(received);
      if (tls.session.failure === null) return plaintext;
      this.reject(`TLS: ${describeClientTlsError(tls.session, tls.isSecured)}`);
    } catch (error) {
      this.onInternalError(error);
    }
    return null;
  }

  private consumeChunk(chunk: Buffer, start: number): void {
    let offset = start;
    this.handshakeReplyBytes = 0;
    while (offset < chunk.length && !this.isCloseRequested) {
      const session = this.session;
      const consumed =
        session === undefined
          ? this.negotiate(chunk, offset)
          : this.feedSession(session, chunk, offset);
      if (consumed === 0) {
        this.unconsumed = chunk;
        this.unconsumedOffset = offset;
        this.socket.pause();
        // Resume the handshake after its replies have reached the kernel and other connections have
        // had a turn.
        if (session === undefined && !this.isAwaitingExport)
          this.socket.write('', () => setImmediate(this.resumeIntake));
        return;
      }
      offset += consumed;
    }
    if (this.inputEnded) this.onInputEnd();
  }

  /**
   * Passes bytes of `chunk` to the session and returns the number consumed. The result is 0 if the
   * session is blocked or already has its fair share of requests (`exceedsFairShare`). Write
   * payload is copied directly into the request's arena slot.
   */
  private feedSession(session: Session, chunk: Buffer, offset: number): number {
    const wanted = session.payloadWanted;
    if (wanted === 0) {
      // Pass one request header at a time, because any request may be the one that uses up the fair
      // share.
      const end = Math.min(offset + SIZE.REQUEST, chunk.length);
      return exceedsFairShare(session) ? 0 : session.consume(chunk, offset, end);
    }
    const count = Math.min(wanted, chunk.length - offset);
    chunk.copy(this.context.arenaBuffer, session.payloadOffset, offset, offset + count);
    this.payloadBytes += count;
    if (count === wanted) this.completedTransfers += 1;
    session.onPayloadReceived(count);
    return count;
  }

  /**
   * Runs `advanceHandshake` and catches its exceptions. A client that has not selected an export
   * shares no state with other clients, so an internal error here closes only this connection
   * instead of stopping the daemon. The error is logged with its stack trace.
   */
  private negotiate(chunk: Buffer, offset: number): number {
    try {
      return this.advanceHandshake(chunk, offset);
    } catch (error) {
      this.onInternalError(error);
      return chunk.length - offset;
    }
  }

  private onInternalError(error: unknown): void {
    const stack = (error as Error).stack ?? '';
    this.log.error(
      { peer: this.peer, stack },
      'internal error during the handshake; client dropped',
    );
    this.drop('');
  }

  private advanceHandshake(chunk: Buffer, offset: number): number {
    const handshake = this.handshake;
    assert(handshake !== undefined, 'a connection with neither handshake nor session');
    if (this.isAwaitingExport) return 0;
    const { socket } = this;
    socket.cork();
    const consumed = handshake.consume(chunk, offset, chunk.length);
    const selected = handshake.selectedExport;
    if (selected !== undefined) this.negotiated = handshake.negotiated;
    const registered = selected && this.context.onExportSelected(this, selected.name);
    if (registered === undefined) socket.uncork();
    else void registered.then(() => socket.uncork());
    if (handshake.awaitedExport !== undefined) {
      void this.awaitExport(handshake.awaitedExport);
    } else if (handshake.state === 'TRANSMISSION') {
      assert(handshake.selectedExport !== undefined, 'transmission without an export');
      clearTimeout(this.handshakeTimer);
      this.handshake = undefined;
      const { selectedExport } = handshake;
      this.context.log.info({ peer: this.peer, export: selectedExport.name }, 'client connected');
      if (isHandoffTarget(selectedExport)) {
        this.handOff(
          selectedExport,
          this.buildSessionOptions(handshake),
          chunk.subarray(offset + consumed),
        );
        return chunk.length - offset;
      }
      assert(
        selectedExport instanceof Export,
        'the export neither serves requests nor accepts sockets',
      );
      this.session = new Session(
        selectedExport,
        this.context.arena,
        this,
        this.buildSessionOptions(handshake),
        () => this.context.onErrorReply(this.peer),
      );
    } else if (handshake.state === 'TLS') {
      this.startTls(handshake, chunk.length - offset - consumed);
      return chunk.length - offset;
    } else if (handshake.state === 'CLOSED') {
      if (handshake.failure === '') this.close();
      else this.reject(handshake.failure);
    }
    return consumed;
  }

  /**
   * Continues the handshake once the export's device has started. The delay is not the client's
   * fault, so the handshake timeout begins again afterward.
   */
  private async awaitExport(name: string): Promise<void> {
    this.isAwaitingExport = true;
    clearTimeout(this.handshakeTimer);
    await this.context.findExportDelay(name, this);
    this.isAwaitingExport = false;
    if (this.isCloseRequested) return;
    this.handshakeTimer = this.startHandshakeTimer();
    const rest = this.unconsumed?.subarray(this.unconsumedOffset) ?? Buffer.alloc(0);
    this.unconsumed = undefined;
    this.socket.resume();
    this.consumeChunk(rest, this.negotiate(rest, 0));
  }

  private buildSessionOptions({ negotiated }: ServerHandshake<ServedExport>): NegotiatedOptions {
    const { maxHeldBytes } = this.context.getLimits();
    const isForwarder = this.identity.forwarder !== undefined;
    return { ...negotiated, isForwarder, ...(maxHeldBytes !== undefined && { maxHeldBytes }) };
  }

  /**
   * Stops reading, in preparation for passing the socket to another thread once the last handshake
   * reply has reached the kernel. Bytes that arrive in the meantime are collected later with
   * `read()`. The 'data' handler is removed because `read()` would emit those bytes there too, and
   * the 'drain' handler because it would resume the input.
   */
  private detachInput(): void {
    this.socket.pause();
    this.socket.removeAllListeners('data');
    this.socket.removeAllListeners('drain');
    this.tls?.cancel();
  }

  /**
   * Passes the socket to the export's thread once the last handshake reply has reached the kernel,
   * and then destroys this thread's streams. `earlyData` holds the bytes that were received after
   * the end of the handshake. The client is dropped instead if the connection has closed by then,
   * or if the process has no file descriptors left.
   */
  private handOff(
    handoffTarget: HandoffTarget,
    options: NegotiatedOptions,
    earlyData: Buffer,
  ): void {
    this.handoffTarget = handoffTarget;
    this.detachInput();
    this.socket.write('', () => {
      const fd = getSocketFd(this.socket);
      if (this.isClosed || fd === undefined) {
        this.drop('closed during the handshake');
        return;
      }
      const rest = this.decrypt((this.socket.read() as Buffer | null) ?? Buffer.alloc(0));
      if (rest === null) return;
      const bytes = new Uint8Array(Buffer.concat([earlyData, rest]));
      const tls = this.tls && new TlsSession(this.tls.session.handle);
      void this.closed.then(() => tls?.release());
      this.handoff = handoffTarget.take(
        { fd, tls: tls?.handle },
        bytes,
        options,
        (reason, byRequest) => this.onHandoffClosed(reason, byRequest),
        () => this.context.onErrorReply(this.peer),
      );
      if (this.handoff === undefined) {
        this.reject('no file descriptors left');
        return;
      }
      this.socket.destroy();
      if (this.isCloseRequested) this.handoff.hangUp();
    });
  }

  /**
   * Starts the TLS handshake. If it fails, the client is refused with a warning.
   *
   * `excessBytes` is the number of bytes that followed NBD_OPT_STARTTLS in the same chunk. Any data
   * that arrives between that option and its acknowledgment closes the connection, because a
   * man-in-the-middle could have injected the data to have it treated as authenticated.
   */
  private startTls(handshake: ServerHandshake<ServedExport>, excessBytes: number): void {
    const terminator = this.context.getTls(this.identity);
    assert(terminator !== undefined, 'TLS was offered without credentials');
    if (excessBytes > 0 || this.socket.readableLength > 0) {
      this.reject('unencrypted data after STARTTLS');
      return;
    }
    const origin = getHandshakeOrigin(this.identity);
    this.tls = new TlsChannel(this.socket, new TlsHandshake(terminator.credentials, origin), {
      onSecured: (peer) => {
        this.identity = { ...this.identity, tls: peer };
        try {
          handshake.onTlsEstablished(this.context.rulesFor(this));
          this.context.onSecured(this);
        } catch (error) {
          this.onInternalError(error);
        }
      },
      onReceived: (ciphertext) => this.onData(ciphertext),
    });
  }

  /** Drops a client that has left. That suggests a TLS problem if the client can have seen our certificate. */
  private onHangUp(reason: string): void {
    const { tls } = this;
    const usesNoKey =
      tls?.isSecured === false && tls.hasReceived && !tls.handshake.result?.keyIdentity;
    if (usesNoKey && this.context.getTls(this.identity)?.credentials.cert !== null)
      this.reject(
        'TLS: the client closed the connection during the TLS handshake: it may not trust our certificate',
      );
    else this.drop(reason);
  }

  private onHandoffClosed(reason: string, byRequest: boolean): void {
    this.isClosed = true;
    if (reason !== '') this.context.log.info({ peer: this.peer, why: reason }, 'client dropped');
    this.isEndedByServer ||= reason === THREAD_FAILED_REASON;
    this.context.onConnectionClosed(this, byRequest, reason);
    this.resolveClosed(byRequest);
  }

  private reject(reason: string): void {
    if (!this.isClosed) this.log.warn({ peer: this.peer, why: reason }, 'client refused');
    this.drop('');
  }

  /**
   * Handles end-of-file from the client. A client that is still in the handshake is dropped.
   * Otherwise the client may still be reading, so the session ends only after all received requests
   * have been processed and answered. After a handoff there is nothing to do, because the export's
   * thread sees the end-of-file itself.
   */
  private onInputEnd(): void {
    this.inputEnded = true;
    if (this.unconsumed !== undefined || this.handoffTarget !== undefined) return;
    if (this.session === undefined) this.onHangUp('closed during the handshake');
    else if (!this.session.isBlocked) this.session.endInput();
  }

  onInputResumed(): void {
    const unconsumed = this.unconsumed;
    this.unconsumed = undefined;
    if (unconsumed !== undefined) {
      this.socket.resume();
      this.consumeChunk(unconsumed, this.unconsumedOffset);
    } else if (this.inputEnded) {
      this.onInputEnd();
    }
  }

  onSessionEnded(failure: string): void {
    if (failure === '') this.close();
    else this.drop(failure);
  }

  /**
   * Schedules `flush` for the end of the current tick, so that replies that complete together are
   * sent in one write. Does nothing while a write is in flight or `quiesce` holds back replies,
   * because both end with a `flush`.
   */
  onRepliesReady(): void {
    if (this.flushScheduled || this.repliesInFlight > 0 || this.isCorked) return;
    this.flushScheduled = true;
    process.nextTick(this.flushNow);
  }

  /**
   * Writes the next batch of replies, unless a write is already in flight or `quiesce` is holding
   * replies back.
   */
  flush(): void {
    this.flushScheduled = false;
    const session = this.session;
    if (session === undefined || this.isClosed || this.repliesInFlight > 0 || this.isCorked) return;
    if (session.replies.length === 0) return;
    this.repliesInFlight = this.batch.gather(session.replies, this.context.arenaBuffer);
    const { buffers } = this.batch;
    this.socket.cork();
    const last = buffers.length - 1;
    buffers.forEach((bytes, i) => this.send(bytes, i === last ? this.onSent : undefined));
    this.socket.uncork();
    buffers.length = 0;
  }

  private readonly flushNow = (): void => this.flush();
  private readonly resumeIntake = (): void => this.onInputResumed();
  /**
   * Completes the write of a batch: releases its replies, starts the next batch, and resumes paused
   * input if possible.
   */
  private readonly onSent = (error?: Error | null): void => {
    const count = this.repliesInFlight;
    this.repliesInFlight = 0;
    // Do nothing if the write failed or the connection is closed. A failed write closes the stream,
    // which discards the session and its unsent replies.
    if (error || this.isClosed) return;
    this.activity += 1;
    this.completedTransfers += 1;
    const { session } = this;
    session?.onRepliesSent(count);
    this.flush();
    if (this.unconsumed === undefined || session === undefined || session.isBlocked) return;
    if (!exceedsFairShare(session)) this.onInputResumed();
  };
}

/**
 * Returns true if the session has its fair share of requests on a busy export that other
 * connections also use. Further requests from this session would only queue ahead of the requests
 * of other connections.
 */
function exceedsFairShare({ requestsInUse, target }: Session): boolean {
  const isShared = target.connections > 1;
  return (
    isShared &&
    requestsInUse >= FAIR_SHARE_REQUESTS &&
    target.requestsInFlight >= DEVICE_BUSY_REQUESTS
  );
}

/**
 * The size of the staging buffer. Reply headers and small payloads are copied there, so that a
 * batch of 4 KiB reads is sent as a single buffer. Copying up to 16 KiB is cheaper than adding
 * another element to the writev call.
 */
const STAGING_BYTES = 256 * 2 ** 10;
const MAX_COPIED_PAYLOAD_BYTES = 16 * 2 ** 10;

/**
 * The buffers for one write of replies. The staging buffer is reused, so the previous write must
 * complete before the next `gather`.
 */
class ReplyBatch {
  readonly buffers: Buffer[] = [];
  private staging: Buffer | undefined;

  /**
   * Appends replies from the front of the queue to `buffers` until the staging buffer is full, and
   * returns the number of replies added. The queue must not be empty, and is not modified. `arena`
   * is the memory that holds the read payloads; large payloads are referenced there instead of
   * being copied.
   */
  gather(replies: ReplyQueue, arena: Buffer): number {
    this.staging ??= Buffer.allocUnsafeSlow(STAGING_BYTES);
    const { staging, buffers } = this;
    const { headers, length } = replies;
    let from = 0;
    let end = 0;
    let count = 0;
    for (; count < length; count += 1) {
      const payload = replies.getPayloadBytes(count);
      const payloadAt = replies.getPayloadOffset(count);
      const copied = payload <= MAX_COPIED_PAYLOAD_BYTES ? payload : 0;
      const headBytes = replies.getHeaderBytes(count);
      if (end + headBytes + copied > STAGING_BYTES) break;
      const head = replies.getHeaderOffset(count);
      for (let i = 0; i < headBytes; i += 1) staging[end + i] = headers[head + i] ?? 0;
      end += headBytes;
      if (copied > 0) {
        end += arena.copy(staging, end, payloadAt, payloadAt + copied);
      } else if (payload > 0) {
        buffers.push(staging.subarray(from, end), arena.subarray(payloadAt, payloadAt + payload));
        from = end;
      }
    }
    if (end > from) buffers.push(staging.subarray(from, end));
    assert(count > 0 && buffers.length > 0, 'the reply batch is empty');
    return count;
  }
}
