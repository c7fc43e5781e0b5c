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
import type { Agreement } from '../../core/nbd/negotiated.ts';
import type { ClientRules } from '../../core/nbd/directory.ts';
import { SIZE } from '../../core/nbd/proto.ts';
import { Handshake, type ByteSink } from '../../core/nbd/handshake.ts';
import { SHUT, systemCalls } from '../os/syscalls.ts';
import type { SecuredClient, TlsAttempt, TlsTerminator } from '../tls/terminator.ts';
import type { ClientIdentity } from './client.ts';
import type { ServerLimits } from './limits.ts';
import { ReplyBatch } from './reply-batch.ts';
import {
  bytesTaken,
  fdsOf,
  STAND_DOWN,
  takesSockets,
  type SocketTaker,
  type TakenClient,
} from './socket-handoff.ts';

/** Who holds memory that others wait for moves so much of it, or the rest, in the stall time-out. */
const PART_BYTES = 2 ** 20;
/** Under way at one device; from then on clients that have their part wait for an answer before they ask for more. */
const BUSY_REQUESTS = 32;
const PART_REQUESTS = 2;

/** What a connection needs of its server. */
export interface ConnectionContext {
  readonly exports: ExportTable;
  readonly arena: Arena;
  /** The arena's bytes as Node copies and writes them. */
  readonly arenaBuffer: Buffer;
  readonly log: Log;
  /** About clients in the handshake: anybody can make as many of these lines as he likes. */
  readonly strangers: Log;
  limitsNow(): ServerLimits;
  rulesFor(client: ClientIdentity, peer: string): ClientRules;
  /** Undefined: nobody is told that TLS could be started. */
  readonly tls: TlsTerminator | undefined;
  /** Once, when nothing of the connection is left but requests still at the device. */
  connectionEnded(connection: NodeConnection): void;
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
  private done = 0;
  private payloadBytes = 0;

  /** Fulfilled when the client is gone. */
  readonly ended: Promise<void>;

  private resolveEnded: () => void = () => undefined;
  private input: Readable;
  private output: Writable;
  identity: ClientIdentity;
  /** Of a mirror that has chosen its export (core/nbd/writer.ts). */
  writerId: string | undefined;
  /** Told when the client is gone, also long after the handshake. */
  private securing: TlsAttempt | undefined;
  private readonly context: ConnectionContext;
  private readonly handshakeTimer: NodeJS.Timeout;
  private handshake: Handshake<ServedExport> | undefined;
  private session: Session | undefined;
  /** The client has been, or is being, given to the thread of this export. */
  private taker: SocketTaker | undefined;
  private taken: TakenClient | undefined;
  /** Bytes not taken yet, from `restAt` on; the input is paused while there are some. */
  private rest: Buffer | undefined;
  private restAt = 0;
  /** Bytes the handshake has said to the chunk at hand. */
  private answered = 0;
  private inputEnded = false;
  /** No more bytes are taken; what is written still goes out. */
  private closing = false;
  private gone = false;

  private readonly batch = new ReplyBatch();
  private flushScheduled = false;
  /** Replies wait: see `standDown`. */
  private holding = false;
  /** Replies in the write under way. */
  private sending = 0;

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
    this.ended = new Promise((resolve) => {
      this.resolveEnded = resolve;
    });
    const { handshakeTimeoutMs } = context.limitsNow();
    this.handshakeTimer = setTimeout(() => {
      this.drop(`the client did not select an export within ${String(handshakeTimeoutMs)} ms`);
    }, handshakeTimeoutMs);
    this.handshake = new Handshake(context.exports, this, context.rulesFor(identity, peer));
    this.live();
  }

  /** Lives on `input` and `output` from now on. */
  private live(): void {
    const { input, output } = this;
    output.on('error', (error) => this.drop(error.message));
    output.on('close', () => {
      if (this.taken === undefined) this.drop('closed by the client');
    });
    output.on('drain', () => {
      if (this.rest === undefined) this.input.resume();
    });
    if (!Object.is(input, output)) {
      input.on('error', (error) => this.drop(error.message));
      input.on('close', () => {
        if (!this.inputEnded && this.taken === undefined) this.drop('closed by the client');
      });
    }
    input.on('data', (chunk: Buffer) => this.received(chunk));
    input.on('end', () => this.inputHasEnded());
  }

  /** The export served; undefined while the client has chosen none. */
  get target(): ServedExport | undefined {
    return this.taker ?? this.session?.target;
  }

  private get log(): Log {
    return this.target === undefined ? this.context.strangers : this.context.log;
  }

  /** It has chosen no export yet. */
  get isNegotiating(): boolean {
    return this.target === undefined && !this.closing;
  }

  /** Nothing was asked that is not answered. */
  get isQuiet(): boolean {
    return this.session === undefined || this.session.requestsInUse === 0;
  }

  /** It holds memory, and only the client can set it free: by reading, or by finishing a payload. */
  get isHoldingUp(): boolean {
    const session = this.session;
    if (session === undefined || session.arenaBytes === 0) return false;
    return this.sending > 0 || session.payloadWanted > 0;
  }

  /** Changes when the client comes nearer to setting free what it holds. A byte now and then is no progress. */
  get progress(): number {
    return this.done + Math.floor((this.payloadBytes + bytesTaken(this.output)) / PART_BYTES);
  }

  get isClosing(): boolean {
    return this.closing || this.inputEnded;
  }

  /**
   * The way to leave the kernel's nbd client, which sends again what was not taken (and only after
   * a time-out what was taken but not answered). Replies are held until it has nothing more to
   * ask; then its sends fail, and all replies leave at once. Nothing is refused.
   */
  standDown(): void {
    if (this.taken !== undefined) {
      this.taken.standDown();
      return;
    }
    const fd = fdsOf(this.input, this.output)?.input;
    if (this.session === undefined || fd === undefined) {
      this.close();
      return;
    }
    if (this.holding || this.closing) return;
    this.holding = true;
    let looks = 0;
    let seen = -1;
    const look = (): void => {
      if (this.gone) return;
      looks += 1;
      const { session } = this;
      const isCalm = seen === this.activity && session?.requestsInUse === session?.replies.length;
      if (!isCalm && looks < STAND_DOWN.LOOKS) {
        seen = this.activity;
        setTimeout(look, STAND_DOWN.LOOK_MS);
        return;
      }
      // What it has sent is still read, up to the end that this makes.
      systemCalls().shutdown(fd, SHUT.RD);
      this.holding = false;
      this.flush();
    };
    look();
  }

  /** Hangs up when what is written has gone out. */
  close(): void {
    if (this.closing) return;
    this.closing = true;
    if (this.taken !== undefined) {
      this.taken.hangUp();
      return;
    }
    this.input.resume();
    this.output.end(() => this.drop(''));
  }

  /** Hangs up now. `why` is for the log; empty: nothing worth one. */
  drop(why: string): void {
    if (this.gone) return;
    if (this.taken !== undefined) {
      this.close();
      return;
    }
    this.gone = true;
    this.closing = true;
    clearTimeout(this.handshakeTimer);
    this.securing?.abandon();
    if (why !== '') this.log.info({ peer: this.peer, why }, 'client dropped');
    this.input.destroy();
    // Written to the end, it is left to who reads it; a socket is its own input, and is closed.
    if (!this.output.writableFinished) this.output.destroy();
    this.rest = undefined;
    this.session?.abandon();
    this.context.connectionEnded(this);
    this.resolveEnded();
  }

  /** Seen also while nothing is read. Of two pipes one says nothing of the other. */
  get isClientGone(): boolean {
    const fds = fdsOf(this.input, this.output);
    const fd = this.taken?.fd ?? (fds?.input === fds?.output ? fds?.input : undefined);
    return fd !== undefined && systemCalls().isHungUp(fd);
  }

  /** A session whose device does not answer waits for ever. */
  dropIfOver(): void {
    if (this.isClientGone) this.cutOff('the client disconnected while its requests were waiting');
  }

  /** As `drop`, also in another thread: nothing that it has asked for is begun or answered any more. */
  cutOff(why: string): void {
    (this.taken ?? this).drop(why);
  }

  /** ByteSink: the handshake's replies. A client that does not read them is not read from. */
  write(bytes: Uint8Array): void {
    this.answered += bytes.length;
    if (!this.closing) this.output.write(bytes);
  }

  get isFull(): boolean {
    return this.output.writableNeedDrain || this.answered >= this.output.writableHighWaterMark;
  }

  private received(chunk: Buffer): void {
    this.activity += 1;
    if (this.rest === undefined) this.take(chunk, 0);
    else this.rest = Buffer.concat([this.rest, chunk]);
  }

  private take(chunk: Buffer, start: number): void {
    let at = start;
    this.answered = 0;
    while (at < chunk.length && !this.closing) {
      const session = this.session;
      const taken =
        session === undefined ? this.negotiate(chunk, at) : this.feed(session, chunk, at);
      if (taken === 0) {
        this.rest = chunk;
        this.restAt = at;
        this.input.pause();
        // The handshake goes on when its answers are with the kernel, and others have had their turn.
        if (session === undefined) this.output.write('', () => setImmediate(this.goOn));
        return;
      }
      at += taken;
    }
    if (this.inputEnded) this.inputHasEnded();
  }

  /** Bytes of a chunk into the session, payload straight into its slot. */
  private feed(session: Session, chunk: Buffer, at: number): number {
    const wanted = session.payloadWanted;
    if (wanted === 0) {
      // One at a time: each may be the one that is too many.
      const end = Math.min(at + SIZE.REQUEST, chunk.length);
      return isCrowding(session) ? 0 : session.consume(chunk, at, end);
    }
    const count = Math.min(wanted, chunk.length - at);
    chunk.copy(this.context.arenaBuffer, session.payloadAt, at, at + count);
    this.payloadBytes += count;
    if (count === wanted) this.done += 1;
    session.payloadReceived(count);
    return count;
  }

  /**
   * Who has chosen no export shares nothing with others. So a defect that he finds in the handshake
   * ends his connection and not the daemon: the log has it, with its stack.
   */
  private negotiate(chunk: Buffer, at: number): number {
    try {
      return this.negotiateOn(chunk, at);
    } catch (error) {
      const stack = (error as Error).stack ?? '';
      this.log.error(
        { peer: this.peer, stack },
        'internal error during the handshake; client dropped',
      );
      this.drop('');
      return chunk.length - at;
    }
  }

  private negotiateOn(chunk: Buffer, at: number): number {
    const handshake = this.handshake;
    assert(handshake !== undefined, 'a connection with neither handshake nor session');
    const taken = handshake.consume(chunk, at, chunk.length);
    if (handshake.state === 'TRANSMISSION') {
      assert(handshake.chosen !== undefined, 'transmission without an export');
      clearTimeout(this.handshakeTimer);
      this.handshake = undefined;
      const { chosen } = handshake;
      this.writerId = handshake.agreement.writerId;
      this.context.log.info({ peer: this.peer, export: chosen.name }, 'client connected');
      if (takesSockets(chosen)) {
        this.handOver(chosen, this.agreed(handshake), chunk.subarray(at + taken));
        return chunk.length - at;
      }
      assert(chosen instanceof Export, 'the export neither serves requests nor accepts sockets');
      this.session = new Session(chosen, this.context.arena, this, this.agreed(handshake));
    } else if (handshake.state === 'TLS') {
      this.startTls(handshake, chunk.length - at - taken);
      return chunk.length - at;
    } else if (handshake.state === 'CLOSED') {
      if (handshake.failure === '') this.close();
      else this.refuse(handshake.failure);
    }
    return taken;
  }

  private agreed({ agreement }: Handshake<ServedExport>): Agreement {
    const { maxHeldBytes } = this.context.limitsNow();
    return maxHeldBytes === undefined ? agreement : { ...agreement, maxHeldBytes };
  }

  /**
   * The socket goes elsewhere when the last reply is with the kernel. What the client sends before is
   * left to `read()`, which would give it to 'data' too; and 'drain' must not make it flow again.
   */
  private stopListening(): void {
    this.input.pause();
    this.input.removeAllListeners('data');
    this.output.removeAllListeners('drain');
  }

  /** When the handshake's last reply is with the kernel, the socket goes to the export's thread. */
  private handOver(taker: SocketTaker, agreed: Agreement, early: Buffer): void {
    this.taker = taker;
    this.stopListening();
    this.output.write('', () => {
      const fds = fdsOf(this.input, this.output);
      if (this.gone || fds === undefined) {
        this.drop('closed during the handshake');
        return;
      }
      const rest = this.input.read() as Buffer | null;
      const bytes = rest === null ? early : Buffer.concat([early, rest]);
      this.taken = taker.take(fds, new Uint8Array(bytes), agreed, (why) => this.takenEnded(why));
      if (this.taken === undefined) {
        this.refuse('no file descriptors left');
        return;
      }
      this.input.destroy();
      this.output.destroy();
      if (this.closing) this.taken.hangUp();
    });
  }

  /**
   * The client's socket goes to the TLS thread, and comes back as one that speaks plain. Bytes that
   * came behind STARTTLS, before it was acknowledged, were put there by somebody who cannot speak
   * TLS in the client's name: an attacker on the line.
   */
  private startTls(handshake: Handshake<ServedExport>, excessBytes: number): void {
    const socket = this.output;
    assert(
      socket instanceof Socket && this.context.tls !== undefined,
      'TLS requires a socket and a TLS context',
    );
    if (excessBytes > 0 || this.input.readableLength > 0) {
      this.refuse('unencrypted data after STARTTLS');
      return;
    }
    this.stopListening();
    socket.write('', () => {
      const fd = fdsOf(socket, socket)?.input;
      const { tls } = this.context;
      if (this.gone || fd === undefined || tls === undefined) return;
      const early = (this.input.read() as Buffer | null) ?? new Uint8Array(0);
      this.securing = tls.start(
        fd,
        new Uint8Array(early),
        this.context.limitsNow().handshakeTimeoutMs,
      );
      socket
        .removeAllListeners()
        .on('error', () => undefined)
        .destroy();
      this.securing.done.then(
        (client) => this.secured(handshake, client),
        (error: unknown) => {
          this.securing = undefined;
          this.refuse(`TLS: ${(error as Error).message}`);
        },
      );
    });
  }

  private secured(handshake: Handshake<ServedExport>, { plain, peer }: SecuredClient): void {
    if (this.gone) {
      plain.destroy();
      return;
    }
    this.input = plain;
    this.output = plain;
    this.identity = { ...this.identity, tls: peer };
    handshake.secured(this.context.rulesFor(this.identity, this.peer));
    this.live();
    if (this.closing) this.output.end(() => this.drop(''));
  }

  private takenEnded(why: string): void {
    this.gone = true;
    this.securing?.abandon();
    if (why !== '') this.context.log.info({ peer: this.peer, why }, 'client dropped');
    this.context.connectionEnded(this);
    this.resolveEnded();
  }

  private refuse(why: string): void {
    if (!this.gone) this.log.warn({ peer: this.peer, why }, 'client refused');
    this.drop('');
  }

  /** The client sends no more. It may still read: what it asked for is answered. A taker sees the end itself. */
  private inputHasEnded(): void {
    this.inputEnded = true;
    if (this.rest !== undefined || this.taker !== undefined) return;
    if (this.session === undefined) this.drop('closed during the handshake');
    else if (!this.session.isBlocked) this.session.endInput();
  }

  intakeResumed(): void {
    const rest = this.rest;
    this.rest = undefined;
    if (rest !== undefined) {
      this.input.resume();
      this.take(rest, this.restAt);
    } else if (this.inputEnded) {
      this.inputHasEnded();
    }
  }

  sessionEnded(failure: string): void {
    if (failure === '') this.close();
    else this.refuse(failure);
  }

  /** Waits for the end of the tick: a run of the loop brings many replies, they leave together. */
  repliesReady(): void {
    if (this.flushScheduled || this.sending > 0 || this.holding) return;
    this.flushScheduled = true;
    process.nextTick(this.flushNow);
  }

  flush(): void {
    this.flushScheduled = false;
    const session = this.session;
    if (session === undefined || this.gone || this.sending > 0 || this.holding) return;
    if (session.replies.length === 0) return;
    this.sending = this.batch.gather(session.replies, this.context.arenaBuffer);
    const { pieces } = this.batch;
    this.output.cork();
    const last = pieces.length - 1;
    for (let i = 0; i < last; i += 1) this.output.write(pieces[i]);
    this.output.write(pieces[last], this.sent);
    this.output.uncork();
    pieces.length = 0;
  }

  private readonly flushNow = (): void => this.flush();
  private readonly goOn = (): void => this.intakeResumed();
  private readonly sent = (error?: Error | null): void => {
    const count = this.sending;
    this.sending = 0;
    // After an error the stream closes, and the session is abandoned with its replies.
    if (error || this.gone) return;
    this.activity += 1;
    this.done += 1;
    const { session } = this;
    session?.repliesSent(count);
    this.flush();
    if (this.rest === undefined || session === undefined || session.isBlocked) return;
    if (!isCrowding(session)) this.intakeResumed();
  };
}

/** It has its part, and the device enough to do: more would only stand before other clients' requests. */
function isCrowding({ requestsInUse, target }: Session): boolean {
  const isShared = target.connections > 1;
  return isShared && requestsInUse >= PART_REQUESTS && target.requestsInFlight >= BUSY_REQUESTS;
}
