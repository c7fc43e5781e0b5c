/*
 * Adds TLS to the sends and receives of a stream or link. The kernel sends ciphertext directly from the
 * session's BIO pair, and receives it for a `RecordReader`. Each result is translated to the one that a
 * plaintext socket would have given. EAGAIN stands for an incomplete record or message.
 */

import { ERRNO } from '../../../core/base/errno.ts';
import { IORING_OP } from '../../host/data-path/abi.ts';
import type { RingMemory } from '../../host/data-path/memory.ts';
import { openssl } from '../../host/data-path/openssl.ts';
import { getBufferAddress, sendNow } from '../../host/data-path/syscall.ts';
import { RecordReader } from '../../nbd/tls/record-reader.ts';
import {
  BIO_BYTES,
  MAX_BATCH_BYTES,
  MAX_RECORD_BYTES,
  TlsSession,
  type TlsHandle,
} from '../../nbd/tls/session.ts';
import type { IoUring, RingOp } from './ring.ts';

const TWO32 = 4294967296;
/** The positions of msg_iovlen and of the first iovec in a message, in words. */
const IOVLEN = 6;
const IOVECS = 16;

/** Receives a pointer from OpenSSL. It is large enough to be outside the V8 heap. */
const POINTER = new Uint32Array(32);
/** Collects small segments, so that a header and its payload share a record. */
const STAGING = new Uint8Array(MAX_RECORD_BYTES);
const STAGING_ADDRESS = getBufferAddress(STAGING);

/** The receive buffers of closed connections. They are ring memory, which outlives a thread that fails. */
const FREE_INPUTS = new WeakMap<RingMemory, Input[]>();
type Input = ReturnType<RingMemory['allocatePages']>;

/** The TLS state of a socket with at most one receive and one send in flight. */
export class TlsRecords {
  readonly session: TlsSession;
  /** True if the data of the last receive may have been waiting behind earlier data. */
  wasBacklogged = false;
  private readonly c = openssl();
  private readonly reader: RecordReader;
  private readonly freeInputs: Input[];
  private readonly input: Input;
  private wasSocketDrained = true;
  private targetAddress = 0;
  private targetBytes = 0;
  /** The plaintext whose ciphertext has not been sent completely. */
  private sealedBytes = 0;

  constructor(handle: TlsHandle, memory: RingMemory) {
    this.session = new TlsSession(handle);
    this.reader = new RecordReader(this.session);
    this.freeInputs = FREE_INPUTS.get(memory) ?? [];
    FREE_INPUTS.set(memory, this.freeInputs);
    this.input = this.freeInputs.pop() ?? memory.allocatePages(BIO_BYTES);
    const { bytes, address } = this.input;
    this.reader.setInput(bytes, address, this.reader.takeLeftover(bytes));
  }

  /** No operation may be in flight. */
  release(): void {
    this.session.release();
    this.freeInputs.push(this.input);
  }

  /**
   * Queues `op`, whose result `finishReceive` turns into at most `bytes` of plaintext at `address`. While
   * the reader has work, `op` is a NOP, so that the connection gets one turn per iteration of the loop.
   */
  prepareReceive(ring: IoUring, op: RingOp, fd: number, address: number, bytes: number): void {
    this.targetAddress = address;
    this.targetBytes = bytes;
    if (this.reader.hasWork) ring.prepare(op, IORING_OP.NOP, -1, 0, 0, 0, 0);
    else ring.prepare(op, IORING_OP.RECV, fd, this.input.address, BIO_BYTES, 0, 0);
  }

  finishReceive(result: number): number {
    const { reader, input } = this;
    this.wasBacklogged = reader.hasWork || !this.wasSocketDrained;
    if (!reader.hasWork) {
      if (result <= 0) return result;
      this.wasSocketDrained = result < BIO_BYTES;
      reader.setInput(input.bytes, input.address, result);
    }
    return reader.read(this.targetAddress, this.targetBytes);
  }

  /**
   * Replaces the plaintext in `message`, a struct msghdr followed by its iovecs, with the ciphertext
   * of its first part, and returns the new size. Until `finishSend` has reported that part, each
   * message must begin with the same plaintext.
   */
  seal(message: Uint32Array): number {
    if (this.sealedBytes === 0) this.encrypt(message);
    const bytes = this.peekCiphertext();
    message[IOVLEN] = 1;
    message[IOVECS] = POINTER[0]!;
    message[IOVECS + 1] = POINTER[1]!;
    message[IOVECS + 2] = bytes;
    return bytes;
  }

  finishSend(result: number): number {
    if (result < 0) return result;
    if (this.session.failure !== null) return -ERRNO.EBADMSG;
    this.c.BIO_nread(this.session.handle.bio, POINTER, result);
    if (this.peekCiphertext() > 0) return -ERRNO.EAGAIN;
    const bytes = this.sealedBytes;
    this.sealedBytes = 0;
    return bytes;
  }

  /** Sends close_notify or a pending alert, if the socket accepts it at once. */
  sendClose(fd: number): void {
    if (this.sealedBytes > 0) return;
    this.session.shutDown();
    const bytes = this.c.BIO_read(this.session.handle.bio, STAGING, STAGING.length);
    if (bytes > 0) sendNow(fd, STAGING, bytes);
  }

  /** Points `POINTER` at the unsent ciphertext, and returns its length. */
  private peekCiphertext(): number {
    return Math.max(0, this.c.BIO_nread0(this.session.handle.bio, POINTER));
  }

  private encrypt(message: Uint32Array): void {
    let staged = 0;
    for (let at = IOVECS; at < IOVECS + 4 * message[IOVLEN]!; at += 4) {
      let address = message[at]! + message[at + 1]! * TWO32;
      let left = Math.min(message[at + 2]!, MAX_BATCH_BYTES - this.sealedBytes);
      this.sealedBytes += left;
      while (left > 0) {
        const count = Math.min(left, MAX_RECORD_BYTES - staged);
        if (count === MAX_RECORD_BYTES) this.session.write(address, count);
        else {
          this.c.memcpy(STAGING_ADDRESS + staged, address, count);
          staged = (staged + count) % MAX_RECORD_BYTES;
          if (staged === 0) this.session.write(STAGING, MAX_RECORD_BYTES);
        }
        address += count;
        left -= count;
      }
    }
    this.session.write(STAGING, staged);
  }
}
