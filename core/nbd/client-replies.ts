/*
 * Splits the byte stream from an NBD server into simple replies and structured reply chunks. The
 * NBD client (core/remote/link.ts) has one framer per connection. Quoted names are sections of the
 * NBD specification (doc/proto.md in NetworkBlockDevice/nbd).
 *
 * The framer decodes only headers and fixed fields. The caller moves READ data itself, so that the
 * data can go directly into the request's buffer. The framer also knows nothing about requests: the
 * caller matches cookies to requests and supplies the data length of a simple reply, which has no
 * length field.
 */

import { assert } from '../base/assert.ts';
import {
  ChunkHeader,
  ERROR_BYTES,
  ERROR_OFFSET_BYTES,
  extentBytes,
  OFFSET_DATA_BYTES,
  OFFSET_HOLE_BYTES,
  readChunk,
  readExtentFlags,
  readExtentLength,
  REPLY_STYLE,
  statusHeaderBytes,
} from './chunk.ts';
import {
  CHUNK,
  CHUNK_FLAG,
  LIMIT,
  SIMPLE_REPLY_MAGIC,
  SIZE,
  STRUCTURED_REPLY_MAGIC,
} from './proto.ts';
import { readU64 } from './wire.ts';

/**
 * The states of a `ReplyFramer`.
 *
 *     state   activity                                next state
 *     HEADER  collects 16 bytes, or 20 for a chunk    REPLY, DETAIL or DEAD
 *     DETAIL  collects the fixed fields of a chunk    REPLY or DEAD
 *     REPLY   the decoded fields are valid, and the   DATA if n > 0, DETAIL if another extent
 *             framer waits for accept(n)              follows, otherwise SKIP or HEADER
 *     DATA    the caller moves n bytes of data        SKIP or HEADER
 *     SKIP    discards the rest of an error chunk     HEADER
 *     DEAD    a protocol error has made the start of the next reply unknown, so the
 *             caller must drop the connection
 */
export const REPLY_FRAME = {
  HEADER: 0,
  DETAIL: 1,
  REPLY: 2,
  DATA: 3,
  SKIP: 4,
  DEAD: 5,
} as const;
export type ReplyFrame = (typeof REPLY_FRAME)[keyof typeof REPLY_FRAME];

/** What the framer has decoded: a simple reply, a chunk, or one extent of a chunk. */
export const REPLY_KIND = {
  SIMPLE: 0,
  /** An empty chunk, which only ends a structured reply. */
  NONE: 1,
  /** An OFFSET_DATA chunk. `lengthBytes` bytes of data for `offset` follow in the stream. */
  DATA: 2,
  /** An OFFSET_HOLE chunk. The `lengthBytes` bytes at `offset` read as zeros. */
  HOLE: 3,
  ERROR: 4,
  /**
   * One extent of a BLOCK_STATUS chunk, with `lengthBytes` and `flags`. Extents are consecutive.
   */
  EXTENT: 5,
} as const;
export type ReplyKind = (typeof REPLY_KIND)[keyof typeof REPLY_KIND];

const STYLE = REPLY_STYLE.STRUCTURED;
const STATUS_HEAD_BYTES = statusHeaderBytes(STYLE);
const EXTENT_BYTES = extentBytes(STYLE);
const ERROR_BIT = 0x8000;
/** The maximum number of extents that one chunk may have ("NBD_REPLY_TYPE_BLOCK_STATUS"). */
const MAX_EXTENTS = 2 ** 20;

/** Decodes one reply or chunk at a time into its public fields, without allocating. */
export class ReplyFramer {
  state: ReplyFrame = REPLY_FRAME.HEADER;
  /** In DEAD, a description of the protocol error. */
  failure = '';
  // The fields from `kind` to `isLast` are valid from state REPLY until the next header begins.
  kind: ReplyKind = REPLY_KIND.SIMPLE;
  cookieHigh = 0;
  cookieLow = 0;
  /** The NBD error code, or 0 for success. Never 0 if `kind` is ERROR. */
  error = 0;
  /** For DATA and HOLE, the byte offset in the export. Infinity if the offset exceeds 2^53 - 1. */
  offset = 0;
  lengthBytes = 0;
  /** For EXTENT, the ID of the metadata context that defines the meaning of `flags`. */
  contextId = 0;
  flags = 0;
  /** True if this is the final part of the reply. Always true for a simple reply. */
  isLast = true;
  /** In DATA, the number of data bytes that the caller has yet to consume. */
  dataLeft = 0;

  private readonly isStructured: boolean;
  private readonly bytes = new Uint8Array(32);
  private readonly view = new DataView(this.bytes.buffer);
  private receivedBytes = 0;
  private expectedBytes: number = SIZE.SIMPLE_REPLY;
  private readonly chunk = new ChunkHeader();
  private extentsLeft = 0;
  private skipLeft = 0;

  constructor(isStructured: boolean) {
    this.isStructured = isStructured;
  }

  /**
   * Consumes as many of the bytes [start, end) as the current state needs, and returns the index of
   * the first unconsumed byte. Call this only in HEADER, DETAIL or SKIP.
   */
  feed(bytes: Uint8Array, start: number, end: number): number {
    assert(start < end && end <= bytes.length, 'replies: empty or invalid range');
    if (this.state === REPLY_FRAME.SKIP) return this.skip(start, end);
    assert(
      this.state === REPLY_FRAME.HEADER || this.state === REPLY_FRAME.DETAIL,
      'replies: header bytes in the wrong state',
    );
    let at = start;
    while (this.receivedBytes < this.expectedBytes && at < end) {
      this.bytes[this.receivedBytes] = bytes[at]!;
      this.receivedBytes += 1;
      at += 1;
    }
    if (this.receivedBytes === this.expectedBytes) {
      if (this.state === REPLY_FRAME.HEADER) this.onHeader();
      else this.onDetail();
    }
    return at;
  }

  /**
   * Leaves REPLY once the caller has handled the decoded fields. `dataBytes` is the amount of READ
   * data that follows in the stream, which the caller must move itself.
   */
  accept(dataBytes: number): void {
    assert(this.state === REPLY_FRAME.REPLY, 'replies: accept without a reply');
    this.dataLeft = dataBytes;
    if (dataBytes > 0) this.state = REPLY_FRAME.DATA;
    else this.endReply();
  }

  /** Records that the caller has taken `count` bytes of READ data from the stream. */
  onDataConsumed(count: number): void {
    assert(this.state === REPLY_FRAME.DATA, 'replies: data in the wrong state');
    assert(count > 0 && count <= this.dataLeft, 'replies: more data than announced');
    this.dataLeft -= count;
    if (this.dataLeft === 0) this.endReply();
  }

  kill(reason: string): void {
    this.failure = reason;
    this.state = REPLY_FRAME.DEAD;
  }

  private endReply(): void {
    this.receivedBytes = 0;
    if (this.extentsLeft > 0) {
      this.expectedBytes = EXTENT_BYTES;
      this.state = REPLY_FRAME.DETAIL;
      return;
    }
    this.expectedBytes = SIZE.SIMPLE_REPLY;
    this.state = this.skipLeft > 0 ? REPLY_FRAME.SKIP : REPLY_FRAME.HEADER;
  }

  /**
   * Discards the bytes of [start, end) that belong to an error chunk, and returns the index of the
   * first other byte.
   */
  private skip(start: number, end: number): number {
    const count = end - start < this.skipLeft ? end - start : this.skipLeft;
    this.skipLeft -= count;
    if (this.skipLeft === 0) this.state = REPLY_FRAME.HEADER;
    return start + count;
  }

  private onHeader(): void {
    const magic = this.view.getUint32(0);
    if (magic === SIMPLE_REPLY_MAGIC) {
      this.kind = REPLY_KIND.SIMPLE;
      this.error = this.view.getUint32(4);
      this.cookieHigh = this.view.getUint32(8);
      this.cookieLow = this.view.getUint32(12);
      this.isLast = true;
      this.lengthBytes = 0;
      this.state = REPLY_FRAME.REPLY;
    } else if (magic !== STRUCTURED_REPLY_MAGIC) this.kill('invalid reply magic');
    else if (!this.isStructured) this.kill('received a structured reply, which was not negotiated');
    else if (this.expectedBytes < SIZE.STRUCTURED_CHUNK) this.expectedBytes = SIZE.STRUCTURED_CHUNK;
    else this.onChunk();
  }

  private onChunk(): void {
    const { chunk } = this;
    assert(readChunk(this.view, 0, STYLE, chunk), 'replies: invalid chunk magic');
    this.cookieHigh = chunk.cookieHigh;
    this.cookieLow = chunk.cookieLow;
    this.isLast = (chunk.flags & CHUNK_FLAG.DONE) !== 0;
    this.error = 0;
    this.lengthBytes = 0;
    const error = this.validateChunk();
    if (error !== '') {
      this.kill(error);
      return;
    }
    if (chunk.type === CHUNK.NONE) {
      this.kind = REPLY_KIND.NONE;
      this.state = REPLY_FRAME.REPLY;
      return;
    }
    this.receivedBytes = 0;
    this.expectedBytes = detailBytes(chunk.type);
    this.state = REPLY_FRAME.DETAIL;
  }

  /**
   * Checks the chunk's type, length and flags. Returns an error message, or '' if the header is
   * valid. An error chunk may be up to 4096 + 64 bytes long: the longest allowed message, plus
   * space for the fixed fields.
   */
  private validateChunk(): string {
    const length = this.chunk.lengthBytes;
    switch (this.chunk.type) {
      case CHUNK.NONE:
        if (length !== 0) return 'NONE chunk has a payload';
        return this.isLast ? '' : 'NONE chunk is not the final chunk';
      case CHUNK.OFFSET_DATA:
        return length > OFFSET_DATA_BYTES ? '' : 'OFFSET_DATA chunk has no data';
      case CHUNK.OFFSET_HOLE:
        return length === OFFSET_HOLE_BYTES ? '' : 'OFFSET_HOLE chunk has an invalid length';
      case CHUNK.BLOCK_STATUS: {
        const extents = (length - STATUS_HEAD_BYTES) / EXTENT_BYTES;
        const isValid = Number.isInteger(extents) && extents >= 1 && extents <= MAX_EXTENTS;
        return isValid ? '' : 'BLOCK_STATUS chunk has an invalid length';
      }
      case CHUNK.ERROR_OFFSET:
        if (length < ERROR_BYTES + ERROR_OFFSET_BYTES) return 'error chunk is too short';
        return length > LIMIT.STRING_BYTES + 64 ? 'error chunk is too long' : '';
      default:
        // An unknown chunk type with the error bit is treated as an error chunk. Any other unknown
        // type is a protocol error ("Structured reply types").
        if ((this.chunk.type & ERROR_BIT) === 0) return 'unexpected chunk type';
        if (length < ERROR_BYTES) return 'error chunk is too short';
        return length > LIMIT.STRING_BYTES + 64 ? 'error chunk is too long' : '';
    }
  }

  private onDetail(): void {
    const { view, chunk } = this;
    switch (chunk.type) {
      case CHUNK.OFFSET_DATA:
        this.kind = REPLY_KIND.DATA;
        this.offset = readU64(view, 0);
        this.lengthBytes = chunk.lengthBytes - OFFSET_DATA_BYTES;
        break;
      case CHUNK.OFFSET_HOLE:
        this.kind = REPLY_KIND.HOLE;
        this.offset = readU64(view, 0);
        this.lengthBytes = view.getUint32(8);
        break;
      case CHUNK.BLOCK_STATUS:
        this.onExtent();
        break;
      default:
        this.onError();
        return;
    }
    if (this.lengthBytes === 0) this.kill('chunk covers 0 bytes');
    else this.state = REPLY_FRAME.REPLY;
  }

  private onExtent(): void {
    const { view } = this;
    const isFirst = this.extentsLeft === 0;
    const at = isFirst ? STATUS_HEAD_BYTES : 0;
    if (isFirst) {
      this.contextId = view.getUint32(0);
      this.extentsLeft = (this.chunk.lengthBytes - STATUS_HEAD_BYTES) / EXTENT_BYTES;
    }
    this.extentsLeft -= 1;
    this.kind = REPLY_KIND.EXTENT;
    this.lengthBytes = readExtentLength(view, at, STYLE);
    this.flags = readExtentFlags(view, at, STYLE);
    this.isLast = this.extentsLeft === 0 && (this.chunk.flags & CHUNK_FLAG.DONE) !== 0;
  }

  private onError(): void {
    const { view, chunk } = this;
    this.kind = REPLY_KIND.ERROR;
    this.error = view.getUint32(0);
    this.skipLeft = chunk.lengthBytes - ERROR_BYTES;
    const fixed = chunk.type === CHUNK.ERROR_OFFSET ? ERROR_OFFSET_BYTES : 0;
    const messageBytes = view.getUint16(4);
    const fits =
      chunk.type === CHUNK.ERROR || chunk.type === CHUNK.ERROR_OFFSET
        ? messageBytes + fixed === this.skipLeft
        : messageBytes <= this.skipLeft;
    if (!fits) this.kill('error chunk has an invalid message length');
    else if (this.error === 0) this.kill('error chunk has error code 0');
    else this.state = REPLY_FRAME.REPLY;
  }
}

/** Returns the number of bytes to collect in DETAIL directly after a chunk header of this type. */
function detailBytes(type: number): number {
  switch (type) {
    case CHUNK.OFFSET_DATA:
      return OFFSET_DATA_BYTES;
    case CHUNK.OFFSET_HOLE:
      return OFFSET_HOLE_BYTES;
    case CHUNK.BLOCK_STATUS:
      return STATUS_HEAD_BYTES + EXTENT_BYTES;
    default:
      return ERROR_BYTES;
  }
}
