/*
 * Decrypts the input of a connection in turns of bounded work, for both engines.
 *
 * SSL_read returns only when it has plaintext or has run out of input. It would process thousands of
 * KeyUpdate messages in one call, for example, while all other clients of the thread wait. The reader
 * therefore keeps the ciphertext, and gives OpenSSL at most one record at a time. A turn counts the
 * ciphertext that does not become plaintext, and the engines count the plaintext as they do without TLS.
 *
 * The length in a record's header only decides how much OpenSSL gets. OpenSSL still checks everything.
 */

import { assert } from '../../../core/base/assert.ts';
import { ERRNO } from '../../../core/base/errno.ts';
import { OPENSSL, openssl } from '../../host/data-path/openssl.ts';
import type { TlsSession } from './session.ts';

const HEADER_BYTES = OPENSSL.SSL3_RT_HEADER_LENGTH;
/** The least that a record adds to its plaintext: the header, the content type and the tag. */
const MIN_OVERHEAD_BYTES = HEADER_BYTES + 1 + 16;
/** The overhead at which a turn ends. */
const TURN_BYTES = 64 * MIN_OVERHEAD_BYTES;
/** What a step without plaintext counts as. Such a step can derive keys, which costs as much as many records. */
const EMPTY_STEP_BYTES = TURN_BYTES / 2;

/** A value of `wantedBytes`: OpenSSL holds nothing, and the next byte begins a record. */
const NEXT_RECORD = -1;

/** The receiving side of a session after its handshake. Allocates nothing after its construction. */
export class RecordReader {
  private readonly c = openssl();
  private readonly session: TlsSession;
  /** Bytes [start, end) of `input`, which lies at `inputAddress`, are unprocessed. */
  private input: Uint8Array = new Uint8Array();
  private inputAddress = 0;
  private start = 0;
  private end = 0;
  /** What OpenSSL lacks of a header or a record, 0 if it may continue without input, or `NEXT_RECORD`. */
  private wantedBytes = 0;

  constructor(session: TlsSession) {
    this.session = session;
    // One record can hold hundreds of tickets or requests to renegotiate. Return after each of them.
    const { SSL_CTRL_CLEAR_MODE, SSL_MODE_AUTO_RETRY } = OPENSSL;
    this.c.SSL_ctrl(session.handle.ssl, SSL_CTRL_CLEAR_MODE, SSL_MODE_AUTO_RETRY, null);
  }

  /** True if `read` has something to do or to report without further input. */
  get hasWork(): boolean {
    return this.wantedBytes === 0 || this.start < this.end;
  }

  /** The number of bytes at the end of the input that are unprocessed. */
  get unreadBytes(): number {
    return this.end - this.start;
  }

  /**
   * Moves the ciphertext that a handshake or another thread has left in the session to `target`, which
   * must have `BIO_BYTES`, and returns its length. Call this before the first `read`.
   */
  takeLeftover(target: Uint8Array): number {
    const { ssl, bio } = this.session.handle;
    const bytes = this.c.BIO_read(this.c.SSL_get_rbio(ssl), target, target.length);
    this.c.BIO_ctrl_reset_read_request(bio);
    return Math.max(0, bytes);
  }

  /** Replaces the input with the first `length` bytes of `input`, which lies at `address`. */
  setInput(input: Uint8Array, address: number, length: number): void {
    this.input = input;
    this.inputAddress = address;
    this.start = 0;
    this.end = length;
  }

  /** Runs one turn. Returns what recv(2) would: a byte count, 0, -EAGAIN or -EBADMSG. */
  read(targetAddress: number, targetBytes: number): number {
    const { c, session } = this;
    const { ssl, bio } = session.handle;
    let total = 0;
    let overheadBytes = 0;
    while (this.hasWork && total < targetBytes && overheadBytes <= TURN_BYTES) {
      const fedBytes = this.feed();
      const count = session.read(targetAddress + total, targetBytes - total);
      if (count > 0) {
        total += count;
        overheadBytes += Math.max(MIN_OVERHEAD_BYTES, fedBytes - count);
        this.wantedBytes = total === targetBytes && c.SSL_pending(ssl) > 0 ? 0 : NEXT_RECORD;
      } else if (count === -ERRNO.EAGAIN) {
        overheadBytes += EMPTY_STEP_BYTES;
        this.wantedBytes = c.BIO_ctrl_get_read_request(bio);
      } else {
        this.wantedBytes = 0;
        return total > 0 ? total : count;
      }
    }
    return total > 0 ? total : -ERRNO.EAGAIN;
  }

  /** Passes input to OpenSSL, but none beyond the end of the current record. Returns the number of bytes. */
  private feed(): number {
    const { input, start, unreadBytes } = this;
    let wanted = this.wantedBytes;
    if (wanted === 0) return 0;
    if (wanted === NEXT_RECORD) {
      const length =
        unreadBytes < HEADER_BYTES ? 0 : (input[start + 3] ?? 0) * 256 + (input[start + 4] ?? 0);
      wanted = HEADER_BYTES + length;
    }
    const bytes = Math.min(wanted, unreadBytes);
    const taken = this.c.BIO_write(this.session.handle.bio, this.inputAddress + start, bytes);
    assert(taken === bytes, 'OpenSSL has not consumed its input');
    this.start += bytes;
    return bytes;
  }
}
