/*
 * Parses the data of the NBD handshake options that have several fields (INFO, GO,
 * LIST_META_CONTEXT and SET_META_CONTEXT), and matches metadata context queries. The server's
 * handshake (handshake.ts) calls these functions with untrusted bytes, and sends any returned error
 * message to the client.
 */

import { LIMIT, INFO } from './proto.ts';
import { decodeUtf8 } from '../base/utf8.ts';

/** The decoded data of a LIST_META_CONTEXT or SET_META_CONTEXT option. */
export interface ContextRequest {
  readonly exportName: string;
  readonly queries: readonly string[];
}

/** Size of a string's length prefix, and of the query count. */
const WORD_BYTES = 4;

/**
 * Parses the first `lengthBytes` of `bytes` as the data of LIST_META_CONTEXT or SET_META_CONTEXT.
 * Returns the request, or an error message if the data is malformed.
 *
 * The layout is: u32 name length, export name, u32 query count, and a u32 length and a string for
 * each query. The NBD specification requires the fields to fill the option data exactly.
 */
export function parseContextRequest(
  bytes: Uint8Array,
  lengthBytes: number,
): ContextRequest | string {
  const view = new DataView(bytes.buffer, bytes.byteOffset, lengthBytes);
  let at = 0;
  const readU32 = (): number | undefined => {
    if (lengthBytes - at < WORD_BYTES) return undefined;
    at += WORD_BYTES;
    return view.getUint32(at - WORD_BYTES);
  };
  const readString = (): string | undefined => {
    const length = readU32();
    if (length === undefined || length > lengthBytes - at || length > LIMIT.STRING_BYTES) {
      return undefined;
    }
    at += length;
    return decodeUtf8(bytes, at - length, at);
  };
  const exportName = readString();
  if (exportName === undefined)
    return 'the export name exceeds the option data, or is not valid UTF-8';
  const count = readU32();
  if (count === undefined) return 'the option data is too short for a query count';
  const queries: string[] = [];
  for (let i = 0; i < count; i += 1) {
    const query = readString();
    if (query === undefined) return `query ${i} exceeds the option data, or is not valid UTF-8`;
    queries.push(query);
  }
  return at === lengthBytes ? { exportName, queries } : 'unexpected data after the last query';
}

/**
 * Returns the indexes in `offered` of the contexts that LIST_META_CONTEXT reports. A query matches
 * a full name or a whole namespace, and an empty list of queries matches every context.
 */
export function listContexts(offered: readonly string[], queries: readonly string[]): number[] {
  const indexes = [...offered.keys()];
  if (queries.length === 0) return indexes;
  return indexes.filter((index) => {
    const name = offered[index] ?? '';
    // A bare namespace such as "base:" is a wildcard in LIST_META_CONTEXT.
    return queries.some((query) => query === name || query === `${name.split(':')[0] ?? ''}:`);
  });
}

/**
 * Returns the indexes in `offered` of the contexts that SET_META_CONTEXT selects. Only exact names
 * match. Unknown names are ignored, as the specification requires.
 */
export function selectContexts(offered: readonly string[], queries: readonly string[]): number[] {
  return [...offered.keys()].filter((index) => queries.includes(offered[index] ?? ''));
}

/** The decoded data of an INFO or GO option. Requests for unknown information types are ignored. */
export interface InfoRequest {
  readonly exportName: string;
  readonly wantsName: boolean;
  readonly wantsDescription: boolean;
  readonly wantsBlockSize: boolean;
}

/** Combined size of the u32 name length and the u16 count of information requests. */
const FIXED_BYTES = 6;

/**
 * Parses the first `lengthBytes` of `bytes` as the data of INFO or GO. Returns the request, or an
 * error message if the data is malformed.
 *
 * The layout is: u32 name length, export name, u16 count, and one u16 per requested information
 * type.
 */
export function parseInfoRequest(bytes: Uint8Array, lengthBytes: number): InfoRequest | string {
  if (lengthBytes < FIXED_BYTES)
    return 'the option data is too short for a name length and a request count';
  const view = new DataView(bytes.buffer, bytes.byteOffset, lengthBytes);
  const nameBytes = view.getUint32(0);
  if (nameBytes > lengthBytes - FIXED_BYTES) return 'the name length exceeds the option data';
  if (nameBytes > LIMIT.STRING_BYTES) return `the name is longer than ${LIMIT.STRING_BYTES} bytes`;
  const exportName = decodeUtf8(bytes, 4, 4 + nameBytes);
  if (exportName === undefined) return 'the name is not valid UTF-8, or contains a NUL';
  const count = view.getUint16(4 + nameBytes);
  if (lengthBytes !== FIXED_BYTES + nameBytes + 2 * count) {
    return 'the number of information requests does not match the option length';
  }
  const requested = new Set<number>();
  for (let i = 0; i < count; i += 1) requested.add(view.getUint16(FIXED_BYTES + nameBytes + 2 * i));
  return {
    exportName,
    wantsName: requested.has(INFO.NAME),
    wantsDescription: requested.has(INFO.DESCRIPTION),
    wantsBlockSize: requested.has(INFO.BLOCK_SIZE),
  };
}
