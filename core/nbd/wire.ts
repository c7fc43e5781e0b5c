/*
 * Encodes and decodes the fixed-size parts of NBD messages, for both the server and the client. The
 * chunks of structured replies are in chunk.ts. Quoted names are sections of the NBD specification
 * (doc/proto.md in NetworkBlockDevice/nbd).
 *
 * Every function works in place on `view` at byte offset `at`, so that the I/O path allocates
 * nothing. All integers are big-endian. Each layout table below gives the byte offsets of a
 * message's fields, and END is the message's size.
 */

import { assert } from '../base/assert.ts';
import {
  EXTENDED_REQUEST_MAGIC,
  INFO,
  MAGIC,
  OPTION_MAGIC,
  OPTION_REPLY_MAGIC,
  REQUEST_MAGIC,
  SIMPLE_REPLY_MAGIC,
  SIZE,
} from './proto.ts';

/** The server's first message ("Newstyle negotiation"). */
const GREETING = { MAGIC: 0, OPTION_MAGIC: 8, FLAGS: 16, END: 18 } as const;
/** The header of an option from the client ("Newstyle negotiation"). */
const OPTION = { MAGIC: 0, TYPE: 8, LENGTH: 12, END: 16 } as const;
/** The header of the server's reply to an option ("Fixed newstyle negotiation"). */
const OPTION_REPLY = { MAGIC: 0, OPTION: 8, TYPE: 12, LENGTH: 16, END: 20 } as const;
/** The server's response to EXPORT_NAME ("Newstyle negotiation"). 124 zero bytes may follow. */
const EXPORT_NAME_REPLY = { SIZE: 0, FLAGS: 8, END: 10 } as const;
const INFO_EXPORT = { TYPE: 0, SIZE: 2, FLAGS: 10, END: 12 } as const;
const INFO_BLOCK_SIZE = { TYPE: 0, MINIMUM: 2, PREFERRED: 6, MAXIMUM: 10, END: 14 } as const;
/** A compact "Request message". */
const REQUEST = {
  MAGIC: 0,
  FLAGS: 4,
  TYPE: 6,
  COOKIE_HIGH: 8,
  COOKIE_LOW: 12,
  OFFSET: 16,
  LENGTH: 24,
  END: 28,
} as const;
/** An extended "Request message", which has the compact layout except for a 64-bit length. */
const EXTENDED_REQUEST = { LENGTH: 24, END: 32 } as const;
/** A "Simple reply message". */
const SIMPLE_REPLY = { MAGIC: 0, ERROR: 4, COOKIE_HIGH: 8, COOKIE_LOW: 12, END: 16 } as const;

assert(GREETING.END === SIZE.GREETING, 'greeting: layout and size differ');
assert(OPTION.END === SIZE.OPTION, 'option: layout and size differ');
assert(OPTION_REPLY.END === SIZE.OPTION_REPLY, 'option reply: layout and size differ');
assert(EXPORT_NAME_REPLY.END === SIZE.EXPORT_NAME_REPLY, 'export name: layout and size differ');
assert(INFO_EXPORT.END === SIZE.INFO_EXPORT, 'info export: layout and size differ');
assert(INFO_BLOCK_SIZE.END === SIZE.INFO_BLOCK_SIZE, 'info block size: layout and size differ');
assert(REQUEST.END === SIZE.REQUEST, 'request: layout and size differ');
assert(EXTENDED_REQUEST.END === SIZE.EXTENDED_REQUEST, 'extended request: layout and size differ');
assert(SIMPLE_REPLY.END === SIZE.SIMPLE_REPLY, 'simple reply: layout and size differ');

const TWO_POW_32 = 2 ** 32;
/** The upper 32 bits of 2^53 - 1, the largest integer that a JavaScript number holds safely. */
const MAX_SAFE_HIGH_WORD = 0x1fffff;
/**
 * The result of reading a u64 above 2^53 - 1. Infinity exceeds every export size and equals no
 * valid offset, so range checks reject it without a special case.
 */
export const U64_OVERFLOW = Number.POSITIVE_INFINITY;

/** Returns the u64 at `at`, or U64_OVERFLOW if the value exceeds 2^53 - 1. */
export function readU64(view: DataView, at: number): number {
  const high = view.getUint32(at);
  return high > MAX_SAFE_HIGH_WORD ? U64_OVERFLOW : high * TWO_POW_32 + view.getUint32(at + 4);
}

/** Writes `value`, which must be in [0, 2^53 - 1], as a u64. */
export function writeU64(view: DataView, at: number, value: number): void {
  assert(Number.isSafeInteger(value) && value >= 0, 'a 64-bit field outside 0 .. 2^53 - 1');
  view.setUint32(at, Math.floor(value / TWO_POW_32));
  view.setUint32(at + 4, value % TWO_POW_32);
}

function hasMagic(view: DataView, at: number, high: number, low: number): boolean {
  return view.getUint32(at) === high && view.getUint32(at + 4) === low;
}

/** Writes the server's newstyle greeting. */
export function writeGreeting(view: DataView, at: number, handshakeFlags: number): void {
  view.setUint32(at + GREETING.MAGIC, MAGIC.HIGH);
  view.setUint32(at + GREETING.MAGIC + 4, MAGIC.LOW);
  view.setUint32(at + GREETING.OPTION_MAGIC, OPTION_MAGIC.HIGH);
  view.setUint32(at + GREETING.OPTION_MAGIC + 4, OPTION_MAGIC.LOW);
  view.setUint16(at + GREETING.FLAGS, handshakeFlags);
}

/**
 * Returns the handshake flags of a greeting, or undefined if the bytes are not a newstyle greeting.
 */
export function readGreeting(view: DataView, at: number): number | undefined {
  if (!hasMagic(view, at + GREETING.MAGIC, MAGIC.HIGH, MAGIC.LOW)) return undefined;
  if (!hasMagic(view, at + GREETING.OPTION_MAGIC, OPTION_MAGIC.HIGH, OPTION_MAGIC.LOW)) {
    return undefined;
  }
  return view.getUint16(at + GREETING.FLAGS);
}

/** Writes the header of an option that has `lengthBytes` of data. */
export function writeOption(view: DataView, at: number, type: number, lengthBytes: number): void {
  view.setUint32(at + OPTION.MAGIC, OPTION_MAGIC.HIGH);
  view.setUint32(at + OPTION.MAGIC + 4, OPTION_MAGIC.LOW);
  view.setUint32(at + OPTION.TYPE, type);
  view.setUint32(at + OPTION.LENGTH, lengthBytes);
}

export function isOption(view: DataView, at: number): boolean {
  return hasMagic(view, at + OPTION.MAGIC, OPTION_MAGIC.HIGH, OPTION_MAGIC.LOW);
}

export function readOptionType(view: DataView, at: number): number {
  return view.getUint32(at + OPTION.TYPE);
}

export function readOptionLength(view: DataView, at: number): number {
  return view.getUint32(at + OPTION.LENGTH);
}

/** Writes the header of a reply to `option` that has `lengthBytes` of data. */
export function writeOptionReply(
  view: DataView,
  at: number,
  option: number,
  type: number,
  lengthBytes: number,
): void {
  view.setUint32(at + OPTION_REPLY.MAGIC, OPTION_REPLY_MAGIC.HIGH);
  view.setUint32(at + OPTION_REPLY.MAGIC + 4, OPTION_REPLY_MAGIC.LOW);
  view.setUint32(at + OPTION_REPLY.OPTION, option);
  view.setUint32(at + OPTION_REPLY.TYPE, type);
  view.setUint32(at + OPTION_REPLY.LENGTH, lengthBytes);
}

export function isOptionReply(view: DataView, at: number): boolean {
  return hasMagic(view, at, OPTION_REPLY_MAGIC.HIGH, OPTION_REPLY_MAGIC.LOW);
}

export function readOptionReplyOption(view: DataView, at: number): number {
  return view.getUint32(at + OPTION_REPLY.OPTION);
}

export function readOptionReplyType(view: DataView, at: number): number {
  return view.getUint32(at + OPTION_REPLY.TYPE);
}

export function readOptionReplyLength(view: DataView, at: number): number {
  return view.getUint32(at + OPTION_REPLY.LENGTH);
}

/** Writes the response to EXPORT_NAME, without the zero padding. */
export function writeExportNameReply(
  view: DataView,
  at: number,
  sizeBytes: number,
  transmissionFlags: number,
): void {
  writeU64(view, at + EXPORT_NAME_REPLY.SIZE, sizeBytes);
  view.setUint16(at + EXPORT_NAME_REPLY.FLAGS, transmissionFlags);
}

/** Writes the data of an NBD_INFO_EXPORT reply. */
export function writeInfoExport(
  view: DataView,
  at: number,
  sizeBytes: number,
  transmissionFlags: number,
): void {
  view.setUint16(at + INFO_EXPORT.TYPE, INFO.EXPORT);
  writeU64(view, at + INFO_EXPORT.SIZE, sizeBytes);
  view.setUint16(at + INFO_EXPORT.FLAGS, transmissionFlags);
}

/** Writes the data of an NBD_INFO_BLOCK_SIZE reply. */
export function writeInfoBlockSize(
  view: DataView,
  at: number,
  minimumBytes: number,
  preferredBytes: number,
  maximumBytes: number,
): void {
  view.setUint16(at + INFO_BLOCK_SIZE.TYPE, INFO.BLOCK_SIZE);
  view.setUint32(at + INFO_BLOCK_SIZE.MINIMUM, minimumBytes);
  view.setUint32(at + INFO_BLOCK_SIZE.PREFERRED, preferredBytes);
  view.setUint32(at + INFO_BLOCK_SIZE.MAXIMUM, maximumBytes);
}

/** A decoded request header. A connection reuses one instance for all of its requests. */
export class RequestHeader {
  flags = 0;
  type = 0;
  /**
   * The client's 64-bit cookie as two words. The server echoes the cookie without interpreting it.
   */
  cookieHigh = 0;
  cookieLow = 0;
  /** Offset in bytes, or U64_OVERFLOW if the client's value exceeds 2^53 - 1. */
  offset = 0;
  /**
   * Length in bytes, or U64_OVERFLOW if the value exceeds 2^53 - 1, which is possible only in an
   * extended request.
   */
  lengthBytes = 0;
  /**
   * The exact offset as two words, for an extended reply to echo. Set only for extended requests.
   */
  offsetHigh = 0;
  offsetLow = 0;
}

/**
 * Decodes a compact request header. Returns false, and leaves `into` unchanged, if the magic is
 * wrong.
 */
export function readRequest(view: DataView, at: number, into: RequestHeader): boolean {
  if (view.getUint32(at + REQUEST.MAGIC) !== REQUEST_MAGIC) return false;
  into.flags = view.getUint16(at + REQUEST.FLAGS);
  into.type = view.getUint16(at + REQUEST.TYPE);
  into.cookieHigh = view.getUint32(at + REQUEST.COOKIE_HIGH);
  into.cookieLow = view.getUint32(at + REQUEST.COOKIE_LOW);
  into.offset = readU64(view, at + REQUEST.OFFSET);
  into.lengthBytes = view.getUint32(at + REQUEST.LENGTH);
  return true;
}

/**
 * Decodes an extended request header. Returns false, and leaves `into` unchanged, if the magic is
 * wrong.
 */
export function readExtendedRequest(view: DataView, at: number, into: RequestHeader): boolean {
  if (view.getUint32(at + REQUEST.MAGIC) !== EXTENDED_REQUEST_MAGIC) return false;
  into.flags = view.getUint16(at + REQUEST.FLAGS);
  into.type = view.getUint16(at + REQUEST.TYPE);
  into.cookieHigh = view.getUint32(at + REQUEST.COOKIE_HIGH);
  into.cookieLow = view.getUint32(at + REQUEST.COOKIE_LOW);
  into.offset = readU64(view, at + REQUEST.OFFSET);
  into.offsetHigh = view.getUint32(at + REQUEST.OFFSET);
  into.offsetLow = view.getUint32(at + REQUEST.OFFSET + 4);
  into.lengthBytes = readU64(view, at + EXTENDED_REQUEST.LENGTH);
  return true;
}

export function writeExtendedRequest(view: DataView, at: number, header: RequestHeader): void {
  writeRequest(view, at, header);
  view.setUint32(at + REQUEST.MAGIC, EXTENDED_REQUEST_MAGIC);
  writeU64(view, at + EXTENDED_REQUEST.LENGTH, header.lengthBytes);
}

/** Writes a compact request header. The length is truncated to 32 bits. */
export function writeRequest(view: DataView, at: number, header: RequestHeader): void {
  view.setUint32(at + REQUEST.MAGIC, REQUEST_MAGIC);
  view.setUint16(at + REQUEST.FLAGS, header.flags);
  view.setUint16(at + REQUEST.TYPE, header.type);
  view.setUint32(at + REQUEST.COOKIE_HIGH, header.cookieHigh);
  view.setUint32(at + REQUEST.COOKIE_LOW, header.cookieLow);
  writeU64(view, at + REQUEST.OFFSET, header.offset);
  view.setUint32(at + REQUEST.LENGTH, header.lengthBytes % TWO_POW_32);
}

/** Writes the header of a simple reply. `error` is an NBD error code, or 0 for success. */
export function writeSimpleReply(
  view: DataView,
  at: number,
  error: number,
  cookieHigh: number,
  cookieLow: number,
): void {
  view.setUint32(at + SIMPLE_REPLY.MAGIC, SIMPLE_REPLY_MAGIC);
  view.setUint32(at + SIMPLE_REPLY.ERROR, error);
  view.setUint32(at + SIMPLE_REPLY.COOKIE_HIGH, cookieHigh);
  view.setUint32(at + SIMPLE_REPLY.COOKIE_LOW, cookieLow);
}
