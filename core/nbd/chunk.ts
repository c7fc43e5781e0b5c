/*
 * Encodes and decodes the chunks of structured and extended NBD replies, for both the server and
 * the client. Quoted names are sections of the NBD specification (doc/proto.md in
 * NetworkBlockDevice/nbd).
 *
 * Every function works in place on `view` at byte offset `at`, so that the I/O path allocates
 * nothing. All integers are big-endian. An extended chunk differs from a structured chunk only in
 * its header and in the 64-bit extents of BLOCK_STATUS_EXT.
 */

import { assert } from '../base/assert.ts';
import {
  CHUNK,
  EXTENDED_REPLY_MAGIC,
  SIZE,
  STRUCTURED_REPLY_MAGIC,
  type NbdError,
} from './proto.ts';
import { readU64, writeU64 } from './wire.ts';

/**
 * Byte offsets of the header fields in a "Structured reply chunk message". END is the header size.
 */
const STRUCTURED = {
  MAGIC: 0,
  FLAGS: 4,
  TYPE: 6,
  COOKIE_HIGH: 8,
  COOKIE_LOW: 12,
  LENGTH: 16,
  END: 20,
} as const;
/** Byte offsets of the header fields in an "Extended reply chunk message". */
const EXTENDED = {
  ...STRUCTURED,
  OFFSET: 16,
  LENGTH: 24,
  END: 32,
} as const;

assert(STRUCTURED.END === SIZE.STRUCTURED_CHUNK, 'structured chunk: layout and size differ');
assert(EXTENDED.END === SIZE.EXTENDED_CHUNK, 'extended chunk: layout and size differ');

/** The reply format of a connection: the most capable one that the client has negotiated. */
export const REPLY_STYLE = { SIMPLE: 0, STRUCTURED: 1, EXTENDED: 2 } as const;
export type ReplyStyle = (typeof REPLY_STYLE)[keyof typeof REPLY_STYLE];

/** A decoded chunk header. Callers reuse one instance for every chunk. */
export class ChunkHeader {
  flags = 0;
  type = 0;
  cookieHigh = 0;
  cookieLow = 0;
  /** The request's offset as two 32-bit words. Only extended replies echo this field. */
  offsetHigh = 0;
  offsetLow = 0;
  lengthBytes = 0;
}

export function chunkHeaderBytes(style: ReplyStyle): number {
  return style === REPLY_STYLE.EXTENDED ? EXTENDED.END : STRUCTURED.END;
}

/** Writes a chunk header. The caller writes the payload. */
export function writeChunk(
  view: DataView,
  at: number,
  style: ReplyStyle,
  chunk: ChunkHeader,
): void {
  const isExtended = style === REPLY_STYLE.EXTENDED;
  view.setUint32(at, isExtended ? EXTENDED_REPLY_MAGIC : STRUCTURED_REPLY_MAGIC);
  view.setUint16(at + STRUCTURED.FLAGS, chunk.flags);
  view.setUint16(at + STRUCTURED.TYPE, chunk.type);
  view.setUint32(at + STRUCTURED.COOKIE_HIGH, chunk.cookieHigh);
  view.setUint32(at + STRUCTURED.COOKIE_LOW, chunk.cookieLow);
  if (isExtended) {
    view.setUint32(at + EXTENDED.OFFSET, chunk.offsetHigh);
    view.setUint32(at + EXTENDED.OFFSET + 4, chunk.offsetLow);
    writeU64(view, at + EXTENDED.LENGTH, chunk.lengthBytes);
  } else {
    view.setUint32(at + STRUCTURED.LENGTH, chunk.lengthBytes);
  }
}

/** Decodes a chunk header. Returns false, and leaves `into` unchanged, if the magic is wrong. */
export function readChunk(
  view: DataView,
  at: number,
  style: ReplyStyle,
  into: ChunkHeader,
): boolean {
  const isExtended = style === REPLY_STYLE.EXTENDED;
  const magic = isExtended ? EXTENDED_REPLY_MAGIC : STRUCTURED_REPLY_MAGIC;
  if (view.getUint32(at) !== magic) return false;
  into.flags = view.getUint16(at + STRUCTURED.FLAGS);
  into.type = view.getUint16(at + STRUCTURED.TYPE);
  into.cookieHigh = view.getUint32(at + STRUCTURED.COOKIE_HIGH);
  into.cookieLow = view.getUint32(at + STRUCTURED.COOKIE_LOW);
  into.offsetHigh = isExtended ? view.getUint32(at + EXTENDED.OFFSET) : 0;
  into.offsetLow = isExtended ? view.getUint32(at + EXTENDED.OFFSET + 4) : 0;
  into.lengthBytes = isExtended
    ? readU64(view, at + EXTENDED.LENGTH)
    : view.getUint32(at + STRUCTURED.LENGTH);
  return true;
}

export const OFFSET_DATA_BYTES = 8;
/** Size of an OFFSET_HOLE payload: u64 offset, u32 length. */
export const OFFSET_HOLE_BYTES = 12;
/** Size of the fields that precede the message in an error chunk: u32 error, u16 message length. */
export const ERROR_BYTES = 6;
/** Size of the u64 offset that follows the message in an ERROR_OFFSET chunk. */
export const ERROR_OFFSET_BYTES = 8;

export function writeHole(view: DataView, at: number, offset: number, lengthBytes: number): void {
  writeU64(view, at, offset);
  view.setUint32(at + 8, lengthBytes);
}

/** Writes the payload of an ERROR chunk and returns its length. `message` is already encoded. */
export function writeError(
  view: DataView,
  at: number,
  error: NbdError,
  message: Uint8Array,
): number {
  view.setUint32(at, error);
  view.setUint16(at + 4, message.length);
  for (let i = 0; i < message.length; i += 1) view.setUint8(at + ERROR_BYTES + i, message[i]!);
  return ERROR_BYTES + message.length;
}

/**
 * Returns the size of the fields that precede the extents in a block status chunk: the u32 context
 * ID and, in BLOCK_STATUS_EXT, also the u32 number of extents.
 */
export function statusHeaderBytes(style: ReplyStyle): number {
  return style === REPLY_STYLE.EXTENDED ? 8 : 4;
}

/**
 * Returns the size of one extent descriptor: length and flags as two u32, or as two u64 if
 * extended.
 */
export function extentBytes(style: ReplyStyle): number {
  return style === REPLY_STYLE.EXTENDED ? 16 : 8;
}

/** The largest multiple of 512 bytes that fits the length field of a compact (32-bit) extent. */
export const MAX_COMPACT_EXTENT = 2 ** 32 - 512;

/** Writes one extent descriptor of a block status chunk. */
export function writeExtent(
  view: DataView,
  at: number,
  style: ReplyStyle,
  lengthBytes: number,
  flags: number,
): void {
  if (style === REPLY_STYLE.EXTENDED) {
    writeU64(view, at, lengthBytes);
    writeU64(view, at + 8, flags);
  } else {
    view.setUint32(at, lengthBytes);
    view.setUint32(at + 4, flags);
  }
}

export function readExtentLength(view: DataView, at: number, style: ReplyStyle): number {
  return style === REPLY_STYLE.EXTENDED ? readU64(view, at) : view.getUint32(at);
}

export function readExtentFlags(view: DataView, at: number, style: ReplyStyle): number {
  return style === REPLY_STYLE.EXTENDED ? readU64(view, at + 8) : view.getUint32(at + 4);
}

export function statusChunkType(style: ReplyStyle): number {
  return style === REPLY_STYLE.EXTENDED ? CHUNK.BLOCK_STATUS_EXT : CHUNK.BLOCK_STATUS;
}
