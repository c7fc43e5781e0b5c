/*
 * Runs TLS on a Node socket in the control thread: the messages of every handshake, and all
 * traffic of the node engine. daemon/engine/uring/tls-records.ts continues the same session
 * in an I/O thread.
 */
import type { Duplex, Writable } from 'node:stream';

import { assert } from '../../../core/base/assert.ts';
import { openssl } from '../../host/data-path/openssl.ts';
import type { TlsPeer } from './handshake-step.ts';
import { MAX_HANDSHAKE_BYTES, type TlsHandshake } from './handshake.ts';
import { BIO_BYTES, MAX_BATCH_BYTES, MAX_RECORD_BYTES, type TlsSession } from './session.ts';

const SCRATCH = Buffer.allocUnsafeSlow(BIO_BYTES);

export interface ChannelOwner {
  /** Called before `decrypt` returns any plaintext. */
  onSecured(peer: TlsPeer): void;
  /** Called when the handshake has ended in any way. Treat `ciphertext` as just received, even if it is empty. */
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
  /** The ciphertext that waits for the next step of the handshake. */
  private backlog = Buffer.alloc(0);
  private readonly waiters: (() => void)[] = [];
  private isCanceled = false;
  /** An upper bound for the ciphertext that the handshake has taken but not used. */
  private leftByHandshakeBytes = MAX_HANDSHAKE_BYTES;

  /** Starts the handshake. */
  constructor(socket: Duplex, handshake: TlsHandshake, owner: ChannelOwner) {
    this.socket = socket;
    this.handshake = handshake;
    this.session = handshake.session;
    this.owner = owner;
    socket.once('close', () => this.afterInput(() => this.session.release()));
    if (handshake.isClient) this.startStep();
  }

  /** Returns the plaintext of all complete records. Check `session.failure` and `session.hasEnded` afterward. */
  decrypt(ciphertext: Uint8Array): Buffer {
    const { session } = this;
    this.hasReceived = true;
    if (!this.isSecured) {
      this.queueForHandshake(ciphertext);
      return Buffer.alloc(0);
    }
    // Errors that Node's own use of OpenSSL has left in this thread would count as ours.
    openssl().ERR_clear_error();
    // The first record may have begun in an earlier call, and the handshake may have left whole records.
    const leftBytes = Math.max(MAX_RECORD_BYTES, this.leftByHandshakeBytes);
    this.leftByHandshakeBytes = 0;
    const plaintext = Buffer.allocUnsafe(ciphertext.length + leftBytes);
    let length = 0;
    let at = 0;
    while (session.failure === null && !session.hasEnded) {
      if (at < ciphertext.length) {
        const rest = ciphertext.subarray(at);
        const taken = openssl().BIO_write(session.handle.bio, rest, rest.length);
        assert(taken > 0, 'OpenSSL has not consumed its input');
        at += taken;
      }
      for (let count = 1; count > 0; length += Math.max(0, count))
        count = session.read(plaintext.subarray(length), plaintext.length - length);
      if (at === ciphertext.length) break;
    }
    return plaintext.subarray(0, length);
  }

  /**
   * Calls `action` once the handshake has processed what has been received, which may be at once. The
   * end of a socket has to wait for that, because the last bytes often give the reason.
   */
  afterInput(action: () => void): void {
    if (this.handshake.isBusy) this.waiters.push(action);
    else action();
  }

  /** Abandons the handshake, if it is in progress. The owner is not called again. */
  cancel(): void {
    this.isCanceled = true;
    this.handshake.cancel();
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
    this.owner.onReceived(backlog);
  }

  private runWaiters(): void {
    while (!this.handshake.isBusy && this.waiters.length > 0) this.waiters.shift()?.();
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
