// Numbers and texts of the native metadata: little-endian, written out, the same on every machine.

import { assert } from '../../base/assert.ts';
import { decodeUtf8, encodeUtf8 } from '../../base/utf8.ts';

const HEX = '0123456789abcdef';
const DASH = 0x2d;

/**
 * Bytes of our own, with a buffer that begins where they do. `slice` would do, but of a Buffer of Node's it shows the
 * same bytes, which may lie anywhere in memory that many share.
 */
export function copyOf(bytes: Uint8Array, from: number, length: number): Uint8Array<ArrayBuffer> {
  return new Uint8Array(bytes.subarray(from, from + length));
}

/** A whole number below 2^53 in 8 bytes. */
export function putU64(view: DataView, at: number, value: number): void {
  view.setUint32(at, value >>> 0, true);
  view.setUint32(at + 4, Math.floor(value / 2 ** 32), true);
}

/** null: 2^53 or more, which nothing of ours ever is. */
export function getU64(view: DataView, at: number): number | null {
  const value = view.getUint32(at, true) + view.getUint32(at + 4, true) * 2 ** 32;
  return Number.isSafeInteger(value) ? value : null;
}

/** `hex`: two digits a byte; dashes do not count. */
export function putHex(bytes: Uint8Array, at: number, hex: string): void {
  let place = at;
  let high = -1;
  for (let i = 0; i < hex.length; i += 1) {
    const code = hex.charCodeAt(i);
    if (code === DASH) continue;
    const digit = code < 0x3a ? code - 0x30 : (code | 0x20) - 0x57;
    if (high < 0) {
      high = digit;
      continue;
    }
    bytes[place] = (high << 4) | digit;
    place += 1;
    high = -1;
  }
}

export function getHex(bytes: Uint8Array, at: number, length: number): string {
  let text = '';
  for (let i = at; i < at + length; i += 1) {
    const byte = bytes[i] ?? 0;
    text += (HEX[byte >>> 4] ?? '') + (HEX[byte & 15] ?? '');
  }
  return text;
}

/** As people write it: 8-4-4-4-12 digits. */
export function getUuid(bytes: Uint8Array, at: number): string {
  const hex = getHex(bytes, at, 16);
  const cuts = [0, 8, 12, 16, 20, 32];
  return cuts
    .slice(1)
    .map((end, i) => hex.slice(cuts[i], end))
    .join('-');
}

export function isUuid(text: string): boolean {
  return /^[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}$/.test(text);
}

/** UTF-8, padded with zeros; cut between two characters when it is longer than its place. */
export function putText(bytes: Uint8Array, at: number, length: number, text: string): void {
  const code = utf8(text);
  let end = Math.min(length, code.length);
  while (((code[end] ?? 0) & 0xc0) === 0x80) end -= 1;
  bytes.fill(0, at, at + length).set(code.subarray(0, end), at);
}

/** How long it is in UTF-8. */
export function textBytes(text: string): number {
  return utf8(text).length;
}

/** What `putText` has put; control characters, and what is no text, are shown as `?`. */
export function getText(bytes: Uint8Array, at: number, length: number): string {
  const place = bytes.subarray(at, at + length);
  const end = place.indexOf(0);
  const text = decodeUtf8(place, 0, end < 0 ? length : end) ?? '?';
  return text.replace(/[^ -\u{10ffff}]/gu, '?');
}

/** Half a surrogate pair, which UTF-8 cannot say, becomes what it is in the name of a file, too. */
function utf8(text: string): Uint8Array {
  const code = encodeUtf8(text.replace(/\p{Surrogate}/gu, '\ufffd'));
  assert(code !== undefined, 'the text cannot be encoded as UTF-8');
  return code;
}

const LAST_DATE_MS = 8.64e15;

/** Milliseconds since 1970 as `2026-11-22T11:40:00Z`. Metadata may say more than a Date can hold. */
export function isoTime(ms: number): string {
  // eslint-disable-next-line no-restricted-globals -- writes a time it is given, and reads no clock
  const date = new Date(Math.min(ms, LAST_DATE_MS));
  return date.toISOString().replace(/\.\d+/, '');
}
