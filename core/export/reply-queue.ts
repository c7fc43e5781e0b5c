import { assert } from '../base/assert.ts';
import { ERRNO } from '../base/errno.ts';
import {
  chunkHeaderBytes,
  ChunkHeader,
  ERROR_OFFSET_BYTES,
  OFFSET_DATA_BYTES,
  OFFSET_HOLE_BYTES,
  REPLY_STYLE,
  writeChunk,
  writeError,
  writeHole,
  type ReplyStyle,
} from '../nbd/chunk.ts';
import { toNbdError } from '../nbd/errno.ts';
import { CHUNK, CHUNK_FLAG, COMMAND, SIZE } from '../nbd/proto.ts';
import { writeSimpleReply, writeU64 } from '../nbd/wire.ts';
import type { ExportRequest } from './request.ts';
import { MAX_READ_EXTENTS } from './read-extents.ts';
import { getErrorText } from './rejections.ts';

/** Room of a chunk's header, and of the longest error text behind it. */
const MAX_CHUNK_HEADER_BYTES = 160;

/**
 * Replies that wait for the stream, in the order in which they became ready, as pieces: a head of
 * some bytes, and perhaps payload that is still in its request's slot. A simple reply is one piece,
 * and its head of 16 bytes lies beside its neighbours', so that many leave in one go; a structured
 * one has a piece for each chunk.
 *
 * Never longer than its capacity: each piece holds a request record, a request has a bounded number
 * of pieces, and there are only so many records.
 */
export class ReplyQueue {
  readonly headers: Uint8Array;
  private readonly view: DataView;
  private readonly style: ReplyStyle;
  private readonly headerStride: number;
  private readonly requests: (ExportRequest | null)[];
  private readonly headerLengths: Uint8Array;
  private readonly payloadStarts: Float64Array;
  private readonly payloadLengths: Uint32Array;
  private readonly mask: number;
  private readonly chunk = new ChunkHeader();
  private head = 0;
  private tail = 0;

  /** `requests`, a power of two: how many may wait. */
  constructor(requests: number, style: ReplyStyle = REPLY_STYLE.SIMPLE) {
    const capacity = style === REPLY_STYLE.SIMPLE ? requests : requests * MAX_READ_EXTENTS;
    this.style = style;
    this.headerStride = style === REPLY_STYLE.SIMPLE ? SIZE.SIMPLE_REPLY : MAX_CHUNK_HEADER_BYTES;
    this.headers = new Uint8Array(capacity * this.headerStride);
    this.view = new DataView(this.headers.buffer);
    this.requests = new Array<ExportRequest | null>(capacity).fill(null);
    this.headerLengths = new Uint8Array(capacity);
    this.payloadStarts = new Float64Array(capacity);
    this.payloadLengths = new Uint32Array(capacity);
    this.mask = capacity - 1;
    assert((capacity & this.mask) === 0, 'reply queue: capacity is not a power of two');
  }

  /** Pieces that wait. */
  get length(): number {
    return this.tail - this.head;
  }

  push(request: ExportRequest): void {
    if (this.style === REPLY_STYLE.SIMPLE) {
      this.pushSimple(request);
    } else if (request.error !== ERRNO.OK) {
      this.pushError(request);
    } else if (request.lengthBytes > 0 && request.type === COMMAND.READ) {
      this.pushRead(request);
    } else if (request.type === COMMAND.BLOCK_STATUS) {
      this.pushStatus(request);
    } else if (this.style === REPLY_STYLE.EXTENDED || request.type === COMMAND.READ) {
      this.beginChunk(CHUNK.NONE, request, 0);
      this.endChunk(request, 0, 0, 0);
    } else {
      // "Structured replies": only READ needs chunks; what went well says so in 16 bytes.
      this.pushSimple(request);
    }
  }

  /** The n-th oldest piece: where its head is in `headers`, and how long. */
  getHeaderOffset(index: number): number {
    return ((this.head + index) & this.mask) * this.headerStride;
  }

  getHeaderBytes(index: number): number {
    return this.headerLengths[(this.head + index) & this.mask]!;
  }

  /** Where in the arena its payload is, and how long; 0: it has none. */
  getPayloadOffset(index: number): number {
    return this.payloadStarts[(this.head + index) & this.mask]!;
  }

  getPayloadBytes(index: number): number {
    return this.payloadLengths[(this.head + index) & this.mask]!;
  }

  /** Copies the oldest piece to `at` of the arena's bytes. Returns how long it is. */
  copyOldest(arena: Uint8Array, at: number): number {
    const from = this.getHeaderOffset(0);
    const headerBytes = this.getHeaderBytes(0);
    const payloadOffset = this.getPayloadOffset(0);
    const payloadBytes = this.getPayloadBytes(0);
    for (let i = 0; i < headerBytes; i += 1) arena[at + i] = this.headers[from + i]!;
    arena.copyWithin(at + headerBytes, payloadOffset, payloadOffset + payloadBytes);
    return headerBytes + payloadBytes;
  }

  /** Takes the oldest piece out. Null: its request has more of them. */
  shift(): ExportRequest | null {
    assert(this.length > 0, 'reply queue: no reply to take');
    const index = this.head & this.mask;
    const request = this.requests[index]!;
    this.requests[index] = null;
    this.head += 1;
    return request;
  }

  private pushSimple(request: ExportRequest): void {
    const error = toNbdError(request.error, request.type, request.flags);
    const at = this.nextHeaderOffset();
    const payload = getReplyPayloadBytes(request);
    // The bytes of a READ in parts follow one another behind one head.
    const headerBytes = payload > 0 && request.doneBytes > 0 ? 0 : SIZE.SIMPLE_REPLY;
    if (headerBytes > 0)
      writeSimpleReply(this.view, at, error, request.cookieHigh, request.cookieLow);
    this.commitEntry(request, headerBytes, payload === 0 ? 0 : request.payloadOffset, payload);
  }

  /** "ERROR", with a text; "ERROR_OFFSET" where the place of the failure is known. */
  private pushError(request: ExportRequest): void {
    const error = toNbdError(request.error, request.type, request.flags);
    const text = getErrorText(request.rejection, request.error);
    const hasOffset = request.errorOffset >= 0;
    const type = hasOffset ? CHUNK.ERROR_OFFSET : CHUNK.ERROR;
    const at = this.nextHeaderOffset() + chunkHeaderBytes(this.style);
    let length = writeError(this.view, at, error, text);
    if (hasOffset) {
      writeU64(this.view, at + length, request.errorOffset);
      length += ERROR_OFFSET_BYTES;
    }
    this.beginChunk(type, request, length);
    this.endChunk(request, length, 0, 0);
  }

  /** A chunk for each stretch: data from the slot, or a hole. */
  private pushRead(request: ExportRequest): void {
    const { extents } = request;
    const count = extents.count;
    const end = request.offset + request.lengthBytes;
    for (let i = 0; i < count; i += 1) {
      const from = i === 0 ? request.offset : extents.getStart(i);
      const to = i + 1 === count ? end : extents.getStart(i + 1);
      const isLast = i + 1 === count;
      const isDone = isLast && request.remainingBytes === 0;
      const at = this.nextHeaderOffset() + chunkHeaderBytes(this.style);
      if (extents.isHole(i)) {
        writeHole(this.view, at, from, to - from);
        this.beginChunk(CHUNK.OFFSET_HOLE, request, OFFSET_HOLE_BYTES, isDone);
        this.endChunk(isLast ? request : null, OFFSET_HOLE_BYTES, 0, 0);
      } else {
        writeU64(this.view, at, from);
        this.beginChunk(CHUNK.OFFSET_DATA, request, OFFSET_DATA_BYTES + to - from, isDone);
        const payloadOffset = request.payloadOffset + (from - request.offset);
        this.endChunk(isLast ? request : null, OFFSET_DATA_BYTES, payloadOffset, to - from);
      }
    }
  }

  /** The chunks are in the slot as they will leave; the first one's header becomes the head. */
  private pushStatus(request: ExportRequest): void {
    const length = chunkHeaderBytes(this.style);
    const at = this.nextHeaderOffset();
    const from = request.slot;
    for (let i = 0; i < length; i += 1) this.headers[at + i] = request.arenaBytes[from + i]!;
    this.commitEntry(request, length, from + length, request.statusBytes - length);
  }

  private beginChunk(
    type: number,
    request: ExportRequest,
    lengthBytes: number,
    isDone = true,
  ): void {
    const chunk = this.chunk;
    chunk.type = type;
    chunk.flags = isDone ? CHUNK_FLAG.DONE : 0;
    chunk.cookieHigh = request.cookieHigh;
    chunk.cookieLow = request.cookieLow;
    chunk.offsetHigh = request.offsetHigh;
    chunk.offsetLow = request.offsetLow;
    chunk.lengthBytes = lengthBytes;
    writeChunk(this.view, this.nextHeaderOffset(), this.style, chunk);
  }

  private endChunk(
    request: ExportRequest | null,
    bytes: number,
    payloadOffset: number,
    payload: number,
  ): void {
    this.commitEntry(request, chunkHeaderBytes(this.style) + bytes, payloadOffset, payload);
  }

  /** Where the head of the next piece goes. */
  private nextHeaderOffset(): number {
    assert(this.length <= this.mask, 'reply queue: more replies than requests');
    return (this.tail & this.mask) * this.headerStride;
  }

  private commitEntry(
    request: ExportRequest | null,
    headerBytes: number,
    payloadOffset: number,
    payload: number,
  ): void {
    const index = this.tail & this.mask;
    this.requests[index] = request;
    this.headerLengths[index] = headerBytes;
    this.payloadStarts[index] = payloadOffset;
    this.payloadLengths[index] = payload;
    this.tail += 1;
  }
}

/** Bytes of the slot that a reply still needs: a READ's or a status's, if it went well. */
export function getReplyPayloadBytes(request: ExportRequest): number {
  if (request.error !== ERRNO.OK) return 0;
  if (request.type === COMMAND.READ) return request.isAllHole ? 0 : request.lengthBytes;
  return request.type === COMMAND.BLOCK_STATUS ? request.statusBytes : 0;
}
