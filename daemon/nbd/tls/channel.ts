/*
 * Runs TLS on a Node socket in the control thread: the messages of every handshake, and all
 * traffic of the node engine. daemon/engine/uring/tls-records.ts continues the same session
 * in an I/O thread.
 */
import type { Duplex, Writable } from 'node:stream';

import { assert } from '../../../core/base/assert.ts';
import { openssl, toPointer } from '../../host/data-path/openssl.ts';
import type { TlsPeer } from './handshake-step.ts';
import { MAX_HANDSHAKE_BYTES, type TlsHandshake } from './handshake.ts';
import { RecordReader } from './record-reader.ts';
import { BIO_BYTES, MAX_BATCH_BYTES, MAX_RECORD_BYTES, type TlsSession } from './session.ts';

const SCRATCH = Buffer.allocUnsafeSlow(BIO_BYTES);
/** The part of the last buffer for plaintext that no turn has filled, so that a short turn allocates nothing. */
let plaintextPool = Buffer.alloc(0);

export interface ChannelOwner {
  /** Called before `decrypt` returns any plaintext. */
  onSecured(peer: TlsPeer): void;
  /** Called after the handshake and for each further turn. Treat `ciphertext` as just received, even if it is empty. */
  onReceived(ciphertext: Buffer): void;
}

/** Encrypts to a socket, and decrypts what the socket's owner has read from it. */
export class TlsChannel {
  /** Released when the socket has closed. Until `isSecured`, a handshake thread may be using it. */
  readonly session: TlsSession;
  readonly handshake: TlsHandshake;
  isSecured = false;
  hasReceived = false;
  private readonly socket: Duplex;
  private readonly owner: ChannelOwner;
  /** The ciphertext that waits for the next step of the handshake, or for the next turn. */
  private backlog: Uint8Array = Buffer.alloc(0);
  private readonly waiters: (() => void)[] = [];
  private isCanceled = false;
  private reader: RecordReader | undefined;
  private nextTurn: NodeJS.Immediate | undefined;

  /** Starts the handshake. */
  constructor(socket: Duplex, handshake: TlsHandshake, owner: ChannelOwner) {
    this.socket = socket;
    this.handshake = handshake;
    this.session = handshake.session;
    this.owner = owner;
    socket.once('close', () => this.afterInput(() => this.session.release()));
    // The owner also resumes the socket, which must not let the backlog grow.
    socket.on('resume', () => this.nextTurn !== undefined && socket.pause());
    if (handshake.isClient) this.startStep();
  }

  /**
   * Returns the plaintext of one turn (record-reader.ts). Check `session.failure` and `session.hasEnded`
   * afterward. If ciphertext is left, the socket is paused, and `onReceived` starts the next turn.
   */
  decrypt(ciphertext: Uint8Array): Buffer {
    const { session } = this;
    this.hasReceived = true;
    if (!this.isSecured) this.queueForHandshake(ciphertext);
    else if (this.isCanceled) this.leaveInSession(ciphertext);
    else if (session.failure === null && !session.hasEnded) return this.runTurn(ciphertext);
    return Buffer.alloc(0);
  }

  private runTurn(ciphertext: Uint8Array): Buffer {
    const { session } = this;
    // Errors that Node's own use of OpenSSL has left in this thread would count as ours.
    openssl().ERR_clear_error();
    if (this.reader === undefined) {
      this.reader = new RecordReader(session);
      this.backlog = Buffer.from(SCRATCH.subarray(0, this.reader.takeLeftover(SCRATCH)));
    }
    const { reader, backlog } = this;
    let input = backlog.length === 0 ? ciphertext : backlog;
    if (input === backlog && ciphertext.length > 0) input = Buffer.concat([backlog, ciphertext]);
    reader.setInput(input, input.length === 0 ? 0 : Number(toPointer(input)), input.length);
    // The first record may have begun in an earlier call.
    const size = input.length + MAX_RECORD_BYTES;
    if (plaintextPool.length < size)
      plaintextPool = Buffer.allocUnsafeSlow(size + MAX_RECORD_BYTES);
    const count = Math.max(0, reader.read(Number(toPointer(plaintextPool)), size));
    const plaintext = plaintextPool.subarray(0, count);
    plaintextPool = plaintextPool.subarray(count);
    const rest = input.subarray(input.length - reader.unreadBytes);
    // The owner may reuse the memory of `ciphertext`.
    this.backlog = input === ciphertext ? Buffer.from(rest) : rest;
    if (reader.hasWork && session.failure === null && !session.hasEnded) this.scheduleTurn();
    return plaintext;
  }

  private scheduleTurn(): void {
    this.socket.pause();
    this.nextTurn ??= setImmediate(() => {
      this.nextTurn = undefined;
      this.socket.resume();
      this.owner.onReceived(Buffer.alloc(0));
      this.runWaiters();
    });
  }

  /** Stores ciphertext for the I/O thread that continues the session. */
  private leaveInSession(ciphertext: Uint8Array): void {
    const { length } = ciphertext;
    if (length > 0 && openssl().BIO_write(this.session.handle.bio, ciphertext, length) !== length)
      this.session.failure = 'excessive message size';
  }

  private get isBusy(): boolean {
    return this.handshake.isBusy || this.nextTurn !== undefined;
  }

  /**
   * Calls `action` once everything that has been received is processed, which may be at once. The
   * end of a socket has to wait for that, because the last bytes often give the reason.
   */
  afterInput(action: () => void): void {
    if (this.isBusy) this.waiters.push(action);
    else action();
  }

  /**
   * Abandons the handshake, if it is in progress. The owner is not called again. Unprocessed ciphertext,
   * including any that `decrypt` gets later, stays in the session, so that an I/O thread can continue.
   */
  cancel(): void {
    this.isCanceled = true;
    this.handshake.cancel();
    if (this.nextTurn !== undefined) {
      clearImmediate(this.nextTurn);
      this.nextTurn = undefined;
      this.leaveInSession(this.backlog);
    }
    this.runWaiters();
  }

  write(bytes: Uint8Array, done?: (error?: Error | null) => void): void {
    assert(this.isSecured, 'data was written during the TLS handshake');
    if (this.socket.writable) writeEncrypted(this.session, this.socket, bytes);
    if (done !== undefined) this.socket.write('', done);
  }

  private queueForHandshake(ciphertext: Uint8Array): void {
    if (this.isCanceled || this.session.failure !== null || this.session.hasEnded) return;
    this.backlog = Buffer.concat([this.backlog, ciphertext]);
    if (!this.handshake.isBusy) this.startStep();
    else if (this.backlog.length >= MAX_HANDSHAKE_BYTES) this.socket.pause();
  }

  private startStep(): void {
    const taken = this.handshake.advance(this.backlog, (peer) => {
      if (!this.isCanceled) this.finishStep(peer);
      this.runWaiters();
    });
    this.backlog = this.backlog.subarray(taken);
  }

  private finishStep(peer: TlsPeer | null): void {
    const { session, backlog } = this;
    sendCiphertext(session, this.socket);
    if (peer === null && session.failure === null && !session.hasEnded) {
      if (backlog.length > 0) this.startStep();
      return;
    }
    this.backlog = Buffer.alloc(0);
    this.socket.resume();
    this.isSecured = peer !== null;
    if (peer !== null) this.owner.onSecured(peer);
    this.owner.onReceived(Buffer.from(backlog));
  }

  private runWaiters(): void {
    while (!this.isBusy && this.waiters.length > 0) this.waiters.shift()?.();
  }
}

/** Sends `lastBytes` and close_notify, unless the socket has ended. */
export function closeTls(
  session: TlsSession,
  socket: Writable,
  lastBytes = new Uint8Array(),
): void {
  if (!socket.writable) return;
  writeEncrypted(session, socket, lastBytes);
  session.shutDown();
  sendCiphertext(session, socket);
}

function writeEncrypted(session: TlsSession, socket: Writable, bytes: Uint8Array): void {
  for (let at = 0; at < bytes.length; at += MAX_BATCH_BYTES) {
    session.write(bytes.subarray(at), Math.min(MAX_BATCH_BYTES, bytes.length - at));
    sendCiphertext(session, socket);
  }
  if (session.failure !== null) socket.destroy(new Error(session.failure));
}

function sendCiphertext({ handle }: TlsSession, socket: Writable): void {
  const count = openssl().BIO_read(handle.bio, SCRATCH, SCRATCH.length);
  if (count > 0 && socket.writable) socket.write(Buffer.from(SCRATCH.subarray(0, count)));
}
