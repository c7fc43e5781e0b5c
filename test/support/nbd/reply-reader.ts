/*
 * Parses the replies of an NBD server for tests, in all three styles: simple, structured and
 * extended. A structured or extended reply consists of chunks, which the reader combines into one
 * result.
 */

import {
  chunkHeaderBytes,
  ChunkHeader,
  extentBytes,
  readChunk,
  readExtentFlags,
  readExtentLength,
  REPLY_STYLE,
  statusHeaderBytes,
  type ReplyStyle,
} from '../../../core/nbd/chunk.ts';
import { CHUNK, CHUNK_FLAG, SIMPLE_REPLY_MAGIC } from '../../../core/nbd/proto.ts';
import { readU64 } from '../../../core/nbd/wire.ts';
import { concatBytes } from '../util/hex.ts';
import { readSimpleReply, SimpleReplyHeader } from './simple-reply.ts';

export interface ParsedChunk {
  readonly type: number;
  readonly isDone: boolean;
  readonly cookie: number;
  /** The offset of the request, which only extended replies echo. */
  readonly requestOffset: number;
  readonly payload: Uint8Array;
}

interface ParsedExtent {
  readonly length: number;
  readonly flags: number;
}

/**
 * The complete reply to one request. `text` is the error message. A simple reply has no `chunks`.
 */
export interface ParsedReply {
  readonly cookie: number;
  readonly error: number;
  readonly text: string;
  /** The offset from an ERROR_OFFSET chunk, or -1 if there was none. */
  readonly errorOffset: number;
  /** The data of a READ in the order of the chunks, with holes expanded to zeros. */
  readonly data: Uint8Array;
  readonly chunks: readonly ParsedChunk[];
  /** The extents of a BLOCK_STATUS reply, by metadata context ID. */
  readonly status: ReadonlyMap<number, readonly ParsedExtent[]>;
}

/**
 * Returns how many data bytes follow the successful simple reply with this cookie, because the
 * reply's header does not say so.
 */
export type DataLengthLookup = (cookie: number) => number;

/** Parses a byte stream into `replies`. */
export class ReplyReader {
  readonly replies: ParsedReply[] = [];
  private readonly style: ReplyStyle;
  private readonly dataLength: DataLengthLookup;
  private readonly partialReplies = new Map<number, ParsedChunk[]>();
  private buffer: Uint8Array = new Uint8Array(0);
  /**
   * Bytes that follow `buffer`. They are appended only when `neededBytes` are available, so that a
   * large reply that arrives in small pieces is not copied repeatedly.
   */
  private queued: Uint8Array[] = [];
  private queuedBytes = 0;
  private neededBytes = 16;

  constructor(style: ReplyStyle, dataLength: DataLengthLookup) {
    this.style = style;
    this.dataLength = dataLength;
  }

  /** The number of buffered bytes that do not form a complete reply or chunk yet. */
  get unreadBytes(): number {
    return this.buffer.length + this.queuedBytes;
  }

  /**
   * Adds received bytes and parses every reply that is now complete.
   * @throws Error if a message is malformed or not allowed in the negotiated style.
   */
  feed(bytes: Uint8Array): void {
    this.queued.push(bytes);
    this.queuedBytes += bytes.length;
    if (this.unreadBytes < this.neededBytes) return;
    this.buffer = concatBytes(this.buffer, ...this.queued);
    this.queued = [];
    this.queuedBytes = 0;
    while (this.parseNext());
  }

  /**
   * Appends data to the last reply, for a simple reply whose data is delivered in several parts.
   */
  appendData(data: Uint8Array): void {
    const last = this.replies.pop();
    if (last === undefined) throw new Error('received data before any reply');
    this.replies.push({ ...last, data: concatBytes(last.data, data) });
  }

  /**
   * Returns whether `buffer` holds at least `bytes` bytes. Also stores the number in `neededBytes`,
   * so that `feed` does not try to parse again before that many have arrived.
   */
  private hasBytes(bytes: number): boolean {
    this.neededBytes = bytes;
    return this.buffer.length >= bytes;
  }

  /** Parses one simple reply or chunk. Returns false if more bytes are needed. */
  private parseNext(): boolean {
    const view = new DataView(this.buffer.buffer, this.buffer.byteOffset, this.buffer.length);
    if (!this.hasBytes(16)) return false;
    const isSimple = view.getUint32(0) === SIMPLE_REPLY_MAGIC;
    if (isSimple && this.style === REPLY_STYLE.EXTENDED)
      throw new Error('received a simple reply despite extended headers');
    return isSimple ? this.parseSimpleReply(view) : this.parseChunk(view);
  }

  /**
   * Moves a simple reply and its data from `buffer` to `replies`. Returns false if more bytes are
   * needed.
   * @throws Error if the reply carries data although structured replies were negotiated.
   */
  private parseSimpleReply(view: DataView): boolean {
    const header = new SimpleReplyHeader();
    if (!readSimpleReply(view, 0, header)) throw new Error('a bad reply magic');
    const cookie = joinCookie(header);
    const length = header.error === 0 ? this.dataLength(cookie) : 0;
    if (length > 0 && this.style !== REPLY_STYLE.SIMPLE)
      throw new Error('received data in a simple reply despite structured replies');
    if (!this.hasBytes(16 + length)) return false;
    const data = this.buffer.slice(16, 16 + length);
    this.buffer = this.buffer.subarray(16 + length);
    const { error } = header;
    const emptyFields = { chunks: [], status: new Map<number, ParsedExtent[]>() };
    this.replies.push({ cookie, error, text: '', errorOffset: -1, data, ...emptyFields });
    return true;
  }

  /**
   * Removes one chunk from `buffer` and stores it under its cookie. A chunk with the DONE flag
   * completes the reply, which is added to `replies`. Returns false if more bytes are needed.
   * @throws Error if the magic number is wrong or only simple replies were negotiated.
   */
  private parseChunk(view: DataView): boolean {
    if (this.style === REPLY_STYLE.SIMPLE) throw new Error('a bad reply magic');
    const headerBytes = chunkHeaderBytes(this.style);
    if (!this.hasBytes(headerBytes)) return false;
    const header = new ChunkHeader();
    if (!readChunk(view, 0, this.style, header)) throw new Error('a bad chunk magic');
    const end = headerBytes + header.lengthBytes;
    if (!this.hasBytes(end)) return false;
    const payload = this.buffer.slice(headerBytes, end);
    this.buffer = this.buffer.subarray(end);
    const cookie = joinCookie(header);
    const requestOffset = header.offsetHigh * 2 ** 32 + header.offsetLow;
    const isDone = (header.flags & CHUNK_FLAG.DONE) !== 0;
    const chunks = this.partialReplies.get(cookie) ?? [];
    chunks.push({ type: header.type, isDone, cookie, requestOffset, payload });
    this.partialReplies.set(cookie, chunks);
    if (isDone) {
      this.partialReplies.delete(cookie);
      this.replies.push(assembleReply(cookie, chunks, this.style));
    }
    return true;
  }
}

type Cookie = Readonly<Pick<ChunkHeader, 'cookieHigh' | 'cookieLow'>>;

/** Combines the halves of a cookie. The result is exact for cookies of up to 53 bits. */
export function joinCookie({ cookieHigh, cookieLow }: Cookie): number {
  return cookieHigh * 2 ** 32 + cookieLow;
}

/**
 * Combines all chunks of one reply. Data and holes are concatenated in the order of the chunks,
 * ignoring their offsets. Of several error chunks, the last one determines the error.
 * @throws Error if a chunk has an unknown type.
 */
function assembleReply(
  cookie: number,
  chunks: readonly ParsedChunk[],
  style: ReplyStyle,
): ParsedReply {
  const data: Uint8Array[] = [];
  const status = new Map<number, readonly ParsedExtent[]>();
  let error = 0;
  let text = '';
  let errorOffset = -1;
  for (const { type, payload } of chunks) {
    const view = new DataView(payload.buffer, payload.byteOffset, payload.length);
    if (type === CHUNK.OFFSET_DATA) data.push(payload.subarray(8));
    else if (type === CHUNK.OFFSET_HOLE) data.push(new Uint8Array(view.getUint32(8)));
    else if (type === CHUNK.ERROR || type === CHUNK.ERROR_OFFSET) {
      error = view.getUint32(0);
      const end = 6 + view.getUint16(4);
      text = new TextDecoder().decode(payload.subarray(6, end));
      if (type === CHUNK.ERROR_OFFSET) errorOffset = readU64(view, end);
    } else if (type === CHUNK.BLOCK_STATUS || type === CHUNK.BLOCK_STATUS_EXT) {
      status.set(view.getUint32(0), parseExtents(view, style));
    } else if (type !== CHUNK.NONE) throw new Error(`unknown chunk type ${type}`);
  }
  return { cookie, error, text, errorOffset, data: concatBytes(...data), chunks, status };
}

function parseExtents(view: DataView, style: ReplyStyle): ParsedExtent[] {
  const extents: ParsedExtent[] = [];
  const size = extentBytes(style);
  for (let offset = statusHeaderBytes(style); offset < view.byteLength; offset += size) {
    const length = readExtentLength(view, offset, style);
    extents.push({ length, flags: readExtentFlags(view, offset, style) });
  }
  return extents;
}
