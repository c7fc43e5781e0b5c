/*
 * The OpenSSL state of one TLS connection, which both engines use. OpenSSL never touches the socket.
 * It exchanges ciphertext with a BIO pair, whose other half the engine fills and drains.
 *
 * Several threads may hold a reference, but only the thread that serves the socket uses the session.
 */

import { assert } from '../../../core/base/assert.ts';
import { ERRNO } from '../../../core/base/errno.ts';
import { OPENSSL, openssl, type Pointer } from '../../host/data-path/openssl.ts';

export const MAX_RECORD_BYTES = 16 * 1024;
/** The plaintext that may be written before the ciphertext has to be drained. */
export const MAX_BATCH_BYTES = 256 * 1024;
/** The size of each buffer of the BIO pair. It holds a batch even in records of 512 bytes. */
export const BIO_BYTES = MAX_BATCH_BYTES + 64 * 1024;

/** A session as plain data for another thread. The sender keeps its reference meanwhile. */
export interface TlsHandle {
  readonly ssl: Pointer<'SSL'>;
  /** The network's half of the BIO pair. */
  readonly bio: Pointer<'BIO'>;
}

/** One counted reference to a connection's state. */
export class TlsSession {
  /** OpenSSL's reason for the first error, after which nothing can be read or written. */
  failure: string | null = null;
  /** True once the peer's close_notify has been read. */
  hasEnded = false;
  private readonly c = openssl();
  private reference: TlsHandle | null;

  /** Takes a new reference, which `release` gives up. */
  constructor(handle: TlsHandle) {
    this.c.SSL_up_ref(handle.ssl);
    this.c.BIO_up_ref(handle.bio);
    this.reference = handle;
  }

  get handle(): TlsHandle {
    assert(this.reference !== null, 'a TLS session was used after its release');
    return this.reference;
  }

  release(): void {
    // In this order, two threads cannot free the two halves of the pair at the same time.
    this.c.SSL_free(this.handle.ssl);
    this.c.BIO_free(this.handle.bio);
    this.reference = null;
  }

  /** Advances the handshake, and returns true if it has succeeded. */
  handshake(): boolean {
    return this.check(this.c.SSL_do_handshake(this.handle.ssl));
  }

  /** Decrypts at most one record. Returns what recv(2) would: a byte count, 0, -EAGAIN or -EBADMSG. */
  read(target: number, bytes: number): number {
    if (this.failure === null) {
      const result = this.c.SSL_read(this.handle.ssl, target, bytes);
      if (this.check(result)) return result;
    }
    if (this.failure !== null) return -ERRNO.EBADMSG;
    return this.hasEnded ? 0 : -ERRNO.EAGAIN;
  }

  /** Encrypts all of the bytes, or sets `failure`. */
  write(source: Uint8Array | number, bytes: number): void {
    if (this.failure !== null || bytes === 0) return;
    if (this.c.SSL_write(this.handle.ssl, source, bytes) !== bytes) this.failure = takeError();
  }

  /** Queues close_notify. */
  shutDown(): void {
    if (this.failure === null) this.c.SSL_shutdown(this.handle.ssl);
    this.c.ERR_clear_error();
  }

  private check(result: number): boolean {
    if (result > 0) return true;
    const error = this.c.SSL_get_error(this.handle.ssl, result);
    if (error === OPENSSL.SSL_ERROR_ZERO_RETURN) this.hasEnded = true;
    else if (error !== OPENSSL.SSL_ERROR_WANT_READ) this.failure = takeError();
    return false;
  }
}

/** Returns OpenSSL's first error, and empties the queue, which all sessions of a thread share. */
export function takeError(): string {
  const c = openssl();
  const reason = c.ERR_reason_error_string(c.ERR_get_error());
  c.ERR_clear_error();
  return reason ?? 'TLS protocol error';
}
