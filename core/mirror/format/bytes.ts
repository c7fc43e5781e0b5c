/*
 * Reads and writes the primitive fields of the on-disk metadata (../format.md): 64-bit integers,
 * UUIDs and text. Integers are always little-endian, so that a leg can move between hosts. All
 * offsets and lengths are in bytes.
 */

import { assert, getItem, getByte } from '../../base/assert.ts';
import { decodeUtf8, encodeUtf8 } from '../../base/utf8.ts';
import { replaceControlChars } from '../../base/control-chars.ts';

const HEX_DIGITS = '0123456789abcdef';
const DASH = 0x2d;

/**
 * Returns a copy of `length` bytes in a new ArrayBuffer that starts at the first byte. `slice` is
 * not enough, because on a Node.js Buffer it returns a view into memory that may be shared.
 */
export function copyBytes(
  bytes: Uint8Array,
  from: number,
  length: number,
): Uint8Array<ArrayBuffer> {
  return new Uint8Array(bytes.subarray(from, from + length));
}

/** Writes a non-negative integer below 2^53 as an unsigned 64-bit field. */
export function putU64(view: DataView, offset: number, value: number): void {
  view.setUint32(offset, value >>> 0, true);
  view.setUint32(offset + 4, Math.floor(value / 2 ** 32), true);
}

/**
 * Reads an unsigned 64-bit field. Returns null for a value of 2^53 or more, which dmiod never
 * writes.
 */
export function getU64(view: DataView, offset: number): number | null {
  const value = view.getUint32(offset, true) + view.getUint32(offset + 4, true) * 2 ** 32;
  return Number.isSafeInteger(value) ? value : null;
}

/**
 * Writes the bytes that `hex` spells with two digits per byte. Dashes are skipped, so `hex` can be
 * a UUID.
 */
export function putHex(bytes: Uint8Array, offset: number, hex: string): void {
  let position = offset;
  let highNibble = -1;
  for (let i = 0; i < hex.length; i += 1) {
    const code = hex.charCodeAt(i);
    if (code === DASH) continue;
    const digit = code < 0x3a ? code - 0x30 : (code | 0x20) - 0x57;
    if (highNibble < 0) {
      highNibble = digit;
      continue;
    }
    bytes[position] = (highNibble << 4) | digit;
    position += 1;
    highNibble = -1;
  }
}

/** Returns `length` bytes as lowercase hex digits. */
export function getHex(bytes: Uint8Array, offset: number, length: number): string {
  let text = '';
  for (let i = offset; i < offset + length; i += 1) {
    const byte = getByte(bytes, i);
    text += getItem(HEX_DIGITS, byte >>> 4) + getItem(HEX_DIGITS, byte & 15);
  }
  return text;
}

/** Returns 16 bytes as a UUID in the usual 8-4-4-4-12 notation. */
export function getUuid(bytes: Uint8Array, offset: number): string {
  const hex = getHex(bytes, offset, 16);
  const groupBounds = [0, 8, 12, 16, 20, 32];
  return groupBounds
    .slice(1)
    .map((end, i) => hex.slice(groupBounds[i], end))
    .join('-');
}

export function isUuid(text: string): boolean {
  return /^[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}$/.test(text);
}

/**
 * Writes `text` as UTF-8 into a field of `length` bytes, padded with zeros. Longer text is
 * truncated at a character boundary.
 */
export function putText(bytes: Uint8Array, offset: number, length: number, text: string): void {
  const encoded = toUtf8(text);
  let end = Math.min(length, encoded.length);
  while (((encoded[end] ?? 0) & 0xc0) === 0x80) end -= 1;
  bytes.fill(0, offset, offset + length).set(encoded.subarray(0, end), offset);
}

export function utf8Length(text: string): number {
  return toUtf8(text).length;
}

/**
 * Reads a field that `putText` wrote. The field is untrusted, so each control character becomes
 * `?`, and a field that is not valid UTF-8 becomes a single `?`.
 */
export function getText(bytes: Uint8Array, offset: number, length: number): string {
  const field = bytes.subarray(offset, offset + length);
  const end = field.indexOf(0);
  const text = decodeUtf8(field, 0, end < 0 ? length : end) ?? '?';
  return replaceControlChars(text, '?');
}

/**
 * Encodes `text` as UTF-8. An unpaired surrogate has no encoding and becomes U+FFFD, as it does in
 * a file name.
 */
function toUtf8(text: string): Uint8Array {
  const encoded = encodeUtf8(text.replace(/\p{Surrogate}/gu, '\ufffd'));
  assert(encoded !== undefined, 'the text cannot be encoded as UTF-8');
  return encoded;
}

const MAX_DATE_MS = 8.64e15;

/**
 * Formats milliseconds since 1970 as, for example, `2026-11-22T11:40:00Z`. The value is clamped,
 * because metadata can hold a larger number than a Date accepts.
 */
export function formatIsoTime(ms: number): string {
  // eslint-disable-next-line no-restricted-globals -- formats the given time and does not read the clock
  const date = new Date(Math.min(ms, MAX_DATE_MS));
  return date.toISOString().replace(/\.\d+/, '');
}
