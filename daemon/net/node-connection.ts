import { Socket } from 'node:net';
import type { Readable, Writable } from 'node:stream';

import { assert } from '../../core/base/assert.ts';
import type { Log } from '../../core/base/ports.ts';
import type { Arena } from '../../core/block/arena.ts';
import { Export } from '../../core/export/export.ts';
import type { ExportTable } from '../../core/export/export-table.ts';
import type { ServedExport } from '../../core/export/served-export.ts';
import { Session } from '../../core/export/session.ts';
import type { SessionStream } from '../../core/export/stream.ts';
import type { NegotiatedOptions } from '../../core/nbd/negotiated.ts';
import type { ClientPolicy } from '../../core/nbd/directory.ts';
import { SIZE } from '../../core/nbd/proto.ts';
import { ServerHandshake, type ByteSink } from '../../core/nbd/handshake.ts';
import { SHUT, systemCalls } from '../os/syscalls.ts';
import type { SecuredClient, TlsAttempt, TlsTerminator } from '../tls/terminator.ts';
import type { ClientIdentity } from './client.ts';
import type { ServerLimits } from './limits.ts';
import { ReplyBatch } from './reply-batch.ts';
import {
  countFlushedBytes,
  getStreamFds,
  QUIESCE,
  isHandoffTarget,
  type HandoffTarget,
  type HandedOffClient,
} from './socket-handoff.ts';

/** Who holds memory that others wait for moves so much of it, or the rest, in the stall time-out. */
const PROGRESS_UNIT_BYTES = 2 ** 20;
/** Under way at one device; from then on clients that have their part wait for an answer before they ask for more. */
const DEVICE_BUSY_REQUESTS = 32;
const FAIR_SHARE_REQUESTS = 2;

/** What a connection needs of its server. */
export interface ConnectionContext {
  readonly exports: ExportTable;
  readonly arena: Arena;
  /** The arena's bytes as Node copies and writes them. */
  readonly arenaBuffer: Buffer;
  readonly log: Log;
  /** About clients in the handshake: anybody can make as many of these lines as he likes. */
  readonly handshakeLog: Log;
  getLimits(): ServerLimits;
  rulesFor(client: ClientIdentity, peer: string): ClientPolicy;
  /** Undefined: nobody is told that TLS could be started. */
  readonly tls: TlsTerminator | undefined;
  /** Once, when nothing of the connection is left but requests still at the device. */
  onConnectionClosed(connection: NodeConnection): void;
}

/**
 * One client on a Node stream pair (a socket is both): handshake, then a session. Input is paused
 * while the session is blocked; one write is under way at a time, and slots of the arena are given
 * back when it has ended.
 */
export class NodeConnection implements SessionStream, ByteSink {
  readonly peer: string;
  /** Counts what the client takes and gives; stands still when it does neither. */
  private activity = 0;
  /** Payloads that have come whole, and batches of replies that have left. */
  private completedTransfers = 0;
  private payloadBytes = 0;

  /** Fulfilled when the client is gone. */
  readonly closed: Promise<void>;

  private resolveClosed: () => void = () => undefined;
  private input: Readable;
  private output: Writable;
  identity: ClientIdentity;
  /** Of a mirror that has chosen its export (core/nbd/writer.ts). */
  writerId: string | undefined;
  /** Told when the client is gone, also long after the handshake. */
  private tlsAttempt: TlsAttempt | undefined;
  private readonly context: ConnectionContext;
  private readonly handshakeTimer: NodeJS.Timeout;
  private handshake: ServerHandshake<ServedExport> | undefined;
  private session: Session | undefined;
  /** The client has been, or is being, given to the thread of this export. */
  private handoffTarget: HandoffTarget | undefined;
  private handoff: HandedOffClient | undefined;
  /** Bytes not taken yet, from `unconsumedOffset` on; the input is paused while there are some. */
  private unconsumed: Buffer | undefined;
  private unconsumedOffset = 0;
  /** Bytes the handshake has said to the chunk at hand. */
  private handshakeReplyBytes = 0;
  private inputEnded = false;
  /** No more bytes are taken; what is written still goes out. */
  private isCloseRequested = false;
  private isClosed = false;

  private readonly batch = new ReplyBatch();
  private flushScheduled = false;
  /** Replies wait: see `quiesce`. */
  private isCorked = false;
  /** Replies in the write under way. */
  private repliesInFlight = 0;

  constructor(
    input: Readable,
    output: Writable,
    peer: string,
    identity: ClientIdentity,
    context: ConnectionContext,
  ) {
    this.input = input;
    this.output = output;
    this.peer = peer;
    this.identity = identity;
    this.context = context;
    this.closed = new Promise((resolve) => {
      this.resolveClosed = resolve;
    });
    const { handshakeTimeoutMs } = context.getLimits();
    this.handshakeTimer = setTimeout(() => {
      this.drop(`the client did not select an export within ${String(handshakeTimeoutMs)} ms`);
    }, handshakeTimeoutMs);
    this.handshake = new ServerHandshake(context.exports, this, context.rulesFor(identity, peer));
    this.attachStreams();
  }

  /** Lives on `input` and `output` from now on. */
  private attachStreams(): void {
    const { input, output } = this;
    output.on('error', (error) => this.drop(error.message));
    output.on('close', () => {
      if (this.handoff === undefined) this.drop('closed by the client');
    });
    output.on('drain', () => {
      if (this.unconsumed === undefined) this.input.resume();
    });
    if (!Object.is(input, output)) {
      input.on('error', (error) => this.drop(error.message));
      input.on('close', () => {
        if (!this.inputEnded && this.handoff === undefined) this.drop('closed by the client');
      });
    }
    input.on('data', (chunk: Buffer) => this.onData(chunk));
    input.on('end', () => this.onInputEnd());
  }

  /** The export served; undefined while the client has chosen none. */
  get target(): ServedExport | undefined {
    return this.handoffTarget ?? this.session?.target;
  }

  private get log(): Log {
    return this.target === undefined ? this.context.handshakeLog : this.context.log;
  }

  /** It has chosen no export yet. */
  get isNegotiating(): boolean {
    return this.target === undefined && !this.isCloseRequested;
  }

  /** Nothing was asked that is not answered. */
  get isIdle(): boolean {
    return this.session === undefined || this.session.requestsInUse === 0;
  }

  /** It holds memory, and only the client can set it free: by reading, or by finishing a payload. */
  get isPinningMemory(): boolean {
    const session = this.session;
    if (session === undefined || session.arenaBytes === 0) return false;
    return this.repliesInFlight > 0 || session.payloadWanted > 0;
  }

  /** Changes when the client comes nearer to setting free what it holds. A byte now and then is no progress. */
  get progress(): number {
    return (
      this.completedTransfers +
      Math.floor((this.payloadBytes + countFlushedBytes(this.output)) / PROGRESS_UNIT_BYTES)
    );
  }

  get isClosing(): boolean {
    return this.isCloseRequested || this.inputEnded;
  }

  /**
   * The way to leave the kernel's nbd client, which sends again what was not taken (and only after
   * a time-out what was taken but not answered). Replies are held until it has nothing more to
   * ask; then its sends fail, and all replies leave at once. Nothing is refused.
   */
  quiesce(): void {
    if (this.handoff !== undefined) {
      this.handoff.quiesce();
      return;
    }
    const fd = getStreamFds(this.input, this.output)?.input;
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
      // What it has sent is still read, up to the end that this makes.
      systemCalls().shutdown(fd, SHUT.RD);
      this.isCorked = false;
      this.flush();
    };
    poll();
  }

  /** Hangs up when what is written has gone out. */
  close(): void {
    if (this.isCloseRequested) return;
    this.isCloseRequested = true;
    if (this.handoff !== undefined) {
      this.handoff.hangUp();
      return;
    }
    this.input.resume();
    this.output.end(() => this.drop(''));
  }

  /** Hangs up now. `why` is for the log; empty: nothing worth one. */
  drop(reason: string): void {
    if (this.isClosed) return;
    if (this.handoff !== undefined) {
      this.close();
      return;
    }
    this.isClosed = true;
    this.isCloseRequested = true;
    clearTimeout(this.handshakeTimer);
    this.tlsAttempt?.abandon();
    if (reason !== '') this.log.info({ peer: this.peer, why: reason }, 'client dropped');
    this.input.destroy();
    // Written to the end, it is left to who reads it; a socket is its own input, and is closed.
    if (!this.output.writableFinished) this.output.destroy();
    this.unconsumed = undefined;
    this.session?.abandon();
    this.context.onConnectionClosed(this);
    this.resolveClosed();
  }

  /** Seen also while nothing is read. Of two pipes one says nothing of the other. */
  get hasClientHungUp(): boolean {
    const fds = getStreamFds(this.input, this.output);
    const fd = this.handoff?.fd ?? (fds?.input === fds?.output ? fds?.input : undefined);
    return fd !== undefined && systemCalls().isHungUp(fd);
  }

  /** A session whose device does not answer waits for ever. */
  dropIfHungUp(): void {
    if (this.hasClientHungUp) this.abort('the client disconnected while its requests were waiting');
  }

  /** As `drop`, also in another thread: nothing that it has asked for is begun or answered any more. */
  abort(reason: string): void {
    (this.handoff ?? this).drop(reason);
  }

  /** ByteSink: the handshake's replies. A client that does not read them is not read from. */
  write(bytes: Uint8Array): void {
    this.handshakeReplyBytes += bytes.length;
    if (!this.isCloseRequested) this.output.write(bytes);
  }

  get isFull(): boolean {
    return (
      this.output.writableNeedDrain || this.handshakeReplyBytes >= this.output.writableHighWaterMark
    );
  }

  private onData(chunk: Buffer): void {
    this.activity += 1;
    if (this.unconsumed === undefined) this.consumeChunk(chunk, 0);
    else this.unconsumed = Buffer.concat([this.unconsumed, chunk]);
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
        this.input.pause();
        // The handshake goes on when its answers are with the kernel, and others have had their turn.
        if (session === undefined) this.output.write('', () => setImmediate(this.resumeIntake));
        return;
      }
      offset += consumed;
    }
    if (this.inputEnded) this.onInputEnd();
  }

  /** Bytes of a chunk into the session, payload straight into its slot. */
  private feedSession(session: Session, chunk: Buffer, offset: number): number {
    const wanted = session.payloadWanted;
    if (wanted === 0) {
      // One at a time: each may be the one that is too many.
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
   * Who has chosen no export shares nothing with others. So a defect that he finds in the handshake
   * ends his connection and not the daemon: the log has it, with its stack.
   */
  private negotiate(chunk: Buffer, offset: number): number {
    try {
      return this.advanceHandshake(chunk, offset);
    } catch (error) {
      const stack = (error as Error).stack ?? '';
      this.log.error(
        { peer: this.peer, stack },
        'internal error during the handshake; client dropped',
      );
      this.drop('');
      return chunk.length - offset;
    }
  }

  private advanceHandshake(chunk: Buffer, offset: number): number {
    const handshake = this.handshake;
    assert(handshake !== undefined, 'a connection with neither handshake nor session');
    const consumed = handshake.consume(chunk, offset, chunk.length);
    if (handshake.state === 'TRANSMISSION') {
      assert(handshake.selectedExport !== undefined, 'transmission without an export');
      clearTimeout(this.handshakeTimer);
      this.handshake = undefined;
      const { selectedExport } = handshake;
      this.writerId = handshake.negotiated.writerId;
      this.context.log.info({ peer: this.peer, export: selectedExport.name }, 'client connected');
      if (isHandoffTarget(selectedExport)) {
        this.handOff(
          selectedExport,
          this.applyLimits(handshake),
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
        this.applyLimits(handshake),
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

  private applyLimits({ negotiated }: ServerHandshake<ServedExport>): NegotiatedOptions {
    const { maxHeldBytes } = this.context.getLimits();
    return maxHeldBytes === undefined ? negotiated : { ...negotiated, maxHeldBytes };
  }

  /**
   * The socket goes elsewhere when the last reply is with the kernel. What the client sends before is
   * left to `read()`, which would give it to 'data' too; and 'drain' must not make it flow again.
   */
  private detachInput(): void {
    this.input.pause();
    this.input.removeAllListeners('data');
    this.output.removeAllListeners('drain');
  }

  /** When the handshake's last reply is with the kernel, the socket goes to the export's thread. */
  private handOff(
    handoffTarget: HandoffTarget,
    applyLimits: NegotiatedOptions,
    earlyData: Buffer,
  ): void {
    this.handoffTarget = handoffTarget;
    this.detachInput();
    this.output.write('', () => {
      const fds = getStreamFds(this.input, this.output);
      if (this.isClosed || fds === undefined) {
        this.drop('closed during the handshake');
        return;
      }
      const unconsumed = this.input.read() as Buffer | null;
      const bytes = unconsumed === null ? earlyData : Buffer.concat([earlyData, unconsumed]);
      this.handoff = handoffTarget.take(fds, new Uint8Array(bytes), applyLimits, (reason) =>
        this.onHandoffClosed(reason),
      );
      if (this.handoff === undefined) {
        this.reject('no file descriptors left');
        return;
      }
      this.input.destroy();
      this.output.destroy();
      if (this.isCloseRequested) this.handoff.hangUp();
    });
  }

  /**
   * The client's socket goes to the TLS thread, and comes back as one that speaks plain. Bytes that
   * came behind STARTTLS, before it was acknowledged, were put there by somebody who cannot speak
   * TLS in the client's name: an attacker on the line.
   */
  private startTls(handshake: ServerHandshake<ServedExport>, excessBytes: number): void {
    const socket = this.output;
    assert(
      socket instanceof Socket && this.context.tls !== undefined,
      'TLS requires a socket and a TLS context',
    );
    if (excessBytes > 0 || this.input.readableLength > 0) {
      this.reject('unencrypted data after STARTTLS');
      return;
    }
    this.detachInput();
    socket.write('', () => {
      const fd = getStreamFds(socket, socket)?.input;
      const { tls } = this.context;
      if (this.isClosed || fd === undefined || tls === undefined) return;
      const earlyData = (this.input.read() as Buffer | null) ?? new Uint8Array(0);
      this.tlsAttempt = tls.start(
        fd,
        new Uint8Array(earlyData),
        this.context.getLimits().handshakeTimeoutMs,
      );
      socket
        .removeAllListeners()
        .on('error', () => undefined)
        .destroy();
      this.tlsAttempt.done.then(
        (client) => this.onTlsEstablished(handshake, client),
        (error: unknown) => {
          this.tlsAttempt = undefined;
          this.reject(`TLS: ${(error as Error).message}`);
        },
      );
    });
  }

  private onTlsEstablished(
    handshake: ServerHandshake<ServedExport>,
    { plain, peer }: SecuredClient,
  ): void {
    if (this.isClosed) {
      plain.destroy();
      return;
    }
    this.input = plain;
    this.output = plain;
    this.identity = { ...this.identity, tls: peer };
    handshake.onTlsEstablished(this.context.rulesFor(this.identity, this.peer));
    this.attachStreams();
    if (this.isCloseRequested) this.output.end(() => this.drop(''));
  }

  private onHandoffClosed(reason: string): void {
    this.isClosed = true;
    this.tlsAttempt?.abandon();
    if (reason !== '') this.context.log.info({ peer: this.peer, why: reason }, 'client dropped');
    this.context.onConnectionClosed(this);
    this.resolveClosed();
  }

  private reject(reason: string): void {
    if (!this.isClosed) this.log.warn({ peer: this.peer, why: reason }, 'client refused');
    this.drop('');
  }

  /** The client sends no more. It may still read: what it asked for is answered. A taker sees the end itself. */
  private onInputEnd(): void {
    this.inputEnded = true;
    if (this.unconsumed !== undefined || this.handoffTarget !== undefined) return;
    if (this.session === undefined) this.drop('closed during the handshake');
    else if (!this.session.isBlocked) this.session.endInput();
  }

  onInputResumed(): void {
    const unconsumed = this.unconsumed;
    this.unconsumed = undefined;
    if (unconsumed !== undefined) {
      this.input.resume();
      this.consumeChunk(unconsumed, this.unconsumedOffset);
    } else if (this.inputEnded) {
      this.onInputEnd();
    }
  }

  onSessionEnded(failure: string): void {
    if (failure === '') this.close();
    else this.reject(failure);
  }

  /** Waits for the end of the tick: a run of the loop brings many replies, they leave together. */
  onRepliesReady(): void {
    if (this.flushScheduled || this.repliesInFlight > 0 || this.isCorked) return;
    this.flushScheduled = true;
    process.nextTick(this.flushNow);
  }

  flush(): void {
    this.flushScheduled = false;
    const session = this.session;
    if (session === undefined || this.isClosed || this.repliesInFlight > 0 || this.isCorked) return;
    if (session.replies.length === 0) return;
    this.repliesInFlight = this.batch.gather(session.replies, this.context.arenaBuffer);
    const { buffers } = this.batch;
    this.output.cork();
    const last = buffers.length - 1;
    for (let i = 0; i < last; i += 1) this.output.write(buffers[i]);
    this.output.write(buffers[last], this.onSent);
    this.output.uncork();
    buffers.length = 0;
  }

  private readonly flushNow = (): void => this.flush();
  private readonly resumeIntake = (): void => this.onInputResumed();
  private readonly onSent = (error?: Error | null): void => {
    const count = this.repliesInFlight;
    this.repliesInFlight = 0;
    // After an error the stream closes, and the session is abandoned with its replies.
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

/** It has its part, and the device enough to do: more would only stand before other clients' requests. */
function exceedsFairShare({ requestsInUse, target }: Session): boolean {
  const isShared = target.connections > 1;
  return (
    isShared &&
    requestsInUse >= FAIR_SHARE_REQUESTS &&
    target.requestsInFlight >= DEVICE_BUSY_REQUESTS
  );
}
