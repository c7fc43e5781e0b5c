/*
 * Runs TLS on a Node socket in the control thread: every handshake, and all traffic of the node
 * engine. daemon/engine/uring/tls-records.ts continues the same session in an I/O thread.
 */
import type { Writable } from 'node:stream';

import { assert } from '../../../core/base/assert.ts';
import { openssl } from '../../host/data-path/openssl.ts';
import type { TlsHandshake, TlsPeer } from './handshake.ts';
import { BIO_BYTES, MAX_BATCH_BYTES, MAX_RECORD_BYTES, type TlsSession } from './session.ts';

const SCRATCH = Buffer.allocUnsafeSlow(BIO_BYTES);

/** Encrypts to a socket, and decrypts what the socket's owner has read from it. */
export class TlsChannel {
  /** Released when the socket closes. */
  readonly session: TlsSession;
  readonly handshake: TlsHandshake;
  isSecured = false;
  hasReceived = false;
  private readonly socket: Writable;
  private readonly onSecured: (peer: TlsPeer) => void;

  /** Starts the handshake. `onSecured` is called from `decrypt`, before that returns any plaintext. */
  constructor(socket: Writable, handshake: TlsHandshake, onSecured: (peer: TlsPeer) => void) {
    this.socket = socket;
    this.handshake = handshake;
    this.session = handshake.session;
    this.onSecured = onSecured;
    socket.once('close', () => this.session.release());
    this.advanceHandshake();
  }

  /** Returns the plaintext of all complete records. Check `session.failure` and `session.hasEnded` afterward. */
  decrypt(ciphertext: Uint8Array): Buffer {
    const { session } = this;
    // Errors that Node's own use of OpenSSL has left in this thread would count as ours.
    openssl().ERR_clear_error();
    this.hasReceived = true;
    // The first record may have begun in an earlier call.
    const plaintext = Buffer.allocUnsafe(ciphertext.length + MAX_RECORD_BYTES);
    let length = 0;
    for (let at = 0; at < ciphertext.length && session.failure === null && !session.hasEnded;) {
      const taken = openssl().BIO_write(
        session.handle.bio,
        ciphertext.subarray(at),
        ciphertext.length - at,
      );
      assert(taken > 0, 'OpenSSL has not consumed its input');
      at += taken;
      if (!this.isSecured) this.advanceHandshake();
      while (this.isSecured) {
        const count = session.read(plaintext.subarray(length), plaintext.length - length);
        if (count <= 0) break;
        length += count;
      }
    }
    return plaintext.subarray(0, length);
  }

  write(bytes: Uint8Array, done?: (error?: Error | null) => void): void {
    assert(this.isSecured, 'data was written during the TLS handshake');
    if (this.socket.writable) writeEncrypted(this.session, this.socket, bytes);
    if (done !== undefined) this.socket.write('', done);
  }

  private advanceHandshake(): void {
    const peer = this.handshake.advance();
    sendCiphertext(this.session, this.socket);
    if (peer === null) return;
    this.isSecured = true;
    this.onSecured(peer);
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
