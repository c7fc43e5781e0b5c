// Numbers and texts of the native metadata: little-endian, written out, the same on every machine.

import { assert } from '../../base/assert.ts';
import { decodeUtf8, encodeUtf8 } from '../../base/utf8.ts';

const HEX_DIGITS = '0123456789abcdef';
const DASH = 0x2d;

/**
 * Bytes of our own, with a buffer that begins where they do. `slice` would do, but of a Buffer of Node's it shows the
 * same bytes, which may lie anywhere in memory that many share.
 */
export function copyBytes(
  bytes: Uint8Array,
  from: number,
  length: number,
): Uint8Array<ArrayBuffer> {
  return new Uint8Array(bytes.subarray(from, from + length));
}

/** A whole number below 2^53 in 8 bytes. */
export function putU64(view: DataView, offset: number, value: number): void {
  view.setUint32(offset, value >>> 0, true);
  view.setUint32(offset + 4, Math.floor(value / 2 ** 32), true);
}

/** null: 2^53 or more, which nothing of ours ever is. */
export function getU64(view: DataView, offset: number): number | null {
  const value = view.getUint32(offset, true) + view.getUint32(offset + 4, true) * 2 ** 32;
  return Number.isSafeInteger(value) ? value : null;
}

/** `hex`: two digits a byte; dashes do not count. */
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

export function getHex(bytes: Uint8Array, offset: number, length: number): string {
  let text = '';
  for (let i = offset; i < offset + length; i += 1) {
    const byte = bytes[i] ?? 0;
    text += (HEX_DIGITS[byte >>> 4] ?? '') + (HEX_DIGITS[byte & 15] ?? '');
  }
  return text;
}

/** As people write it: 8-4-4-4-12 digits. */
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

/** UTF-8, padded with zeros; cut between two characters when it is longer than its place. */
export function putText(bytes: Uint8Array, offset: number, length: number, text: string): void {
  const encoded = toUtf8(text);
  let end = Math.min(length, encoded.length);
  while (((encoded[end] ?? 0) & 0xc0) === 0x80) end -= 1;
  bytes.fill(0, offset, offset + length).set(encoded.subarray(0, end), offset);
}

/** How long it is in UTF-8. */
export function utf8Length(text: string): number {
  return toUtf8(text).length;
}

/** What `putText` has put; control characters, and what is no text, are shown as `?`. */
export function getText(bytes: Uint8Array, offset: number, length: number): string {
  const field = bytes.subarray(offset, offset + length);
  const end = field.indexOf(0);
  const text = decodeUtf8(field, 0, end < 0 ? length : end) ?? '?';
  return text.replace(/[^ -\u{10ffff}]/gu, '?');
}

/** Half a surrogate pair, which UTF-8 cannot say, becomes what it is in the name of a file, too. */
function toUtf8(text: string): Uint8Array {
  const encoded = encodeUtf8(text.replace(/\p{Surrogate}/gu, '\ufffd'));
  assert(encoded !== undefined, 'the text cannot be encoded as UTF-8');
  return encoded;
}

const MAX_DATE_MS = 8.64e15;

/** Milliseconds since 1970 as `2026-11-22T11:40:00Z`. Metadata may say more than a Date can hold. */
export function formatIsoTime(ms: number): string {
  // eslint-disable-next-line no-restricted-globals -- writes a time it is given, and reads no clock
  const date = new Date(Math.min(ms, MAX_DATE_MS));
  return date.toISOString().replace(/\.\d+/, '');
}
