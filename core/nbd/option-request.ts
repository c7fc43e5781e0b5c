/*
 * Parses the data of the NBD handshake options that have several fields (INFO, GO,
 * LIST_META_CONTEXT and SET_META_CONTEXT), and matches metadata context queries. The server's
 * handshake (handshake.ts) calls these functions with untrusted bytes, and sends any returned error
 * message to the client.
 */

import type { NegotiableExport } from './directory.ts';
import { FIRST_BITMAP_ID } from './negotiated.ts';
import { CHECKPOINTS_QUERY, DIRTY_BITMAP_PREFIX, LIMIT, LIVE_BITMAP, INFO } from './proto.ts';
import { decodeUtf8 } from '../base/utf8.ts';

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
 * Returns the names of the contexts that LIST_META_CONTEXT reports. A query matches a full name, a
 * whole namespace such as `base:`, or, as in qemu, all dirty bitmaps. An empty list of queries
 * matches everything. A bitmap is listed by ID only in reply to that ID or to CHECKPOINTS_QUERY.
 */
export function listContexts(
  { contexts, bitmaps = [] }: NegotiableExport,
  queries: readonly string[],
): string[] {
  const asked = new Set(queries);
  const matches = (name: string): boolean =>
    asked.size === 0 ||
    asked.has(name) ||
    asked.has(name.slice(0, name.indexOf(':') + 1)) ||
    (name.startsWith(DIRTY_BITMAP_PREFIX) && asked.has(DIRTY_BITMAP_PREFIX));
  const byName = bitmaps.flatMap(({ name }) => (name === null ? [] : DIRTY_BITMAP_PREFIX + name));
  const byId = bitmaps.map(({ id }) => DIRTY_BITMAP_PREFIX + id);
  return [
    ...[...contexts, ...byName].filter(matches),
    ...byId.filter((name) => asked.has(name) || asked.has(CHECKPOINTS_QUERY)),
  ];
}

interface SelectedContext {
  readonly id: number;
  readonly name: string;
  /** Present for a dirty bitmap. */
  readonly checkpointId?: string;
}

/**
 * Returns the contexts that SET_META_CONTEXT selects, in the order of their IDs. Only exact names
 * match. Unknown names are ignored, as the specification requires, and so are the dirty bitmaps
 * beyond LIMIT.DIRTY_BITMAPS.
 */
export function selectContexts(
  { contexts, bitmaps = [], parent }: NegotiableExport,
  queries: readonly string[],
): SelectedContext[] {
  const asked = new Set(queries);
  const isAsked = ({ name }: { name: string }): boolean => asked.has(name);
  const live = parent === undefined ? [] : [{ id: LIVE_BITMAP, name: null }];
  const offered = [...bitmaps, ...live].flatMap(({ id, name }) =>
    (name === null ? [id] : [name, id]).map((ref) => ({
      name: DIRTY_BITMAP_PREFIX + ref,
      checkpointId: id,
    })),
  );
  const selected = offered.filter(isAsked).slice(0, LIMIT.DIRTY_BITMAPS);
  return [
    ...contexts.map((name, index) => ({ id: index + 1, name })).filter(isAsked),
    ...selected.map((bitmap, index) => ({ ...bitmap, id: FIRST_BITMAP_ID + index })),
  ];
}

/**
 * Parses the data of a HANDOVER option: u32 name length, export name, message. Returns undefined if
 * the data is malformed.
 */
export function parseHandoverRequest(
  bytes: Uint8Array,
  lengthBytes: number,
): { readonly exportName: string; readonly message: Uint8Array } | undefined {
  if (lengthBytes < WORD_BYTES) return undefined;
  const nameEnd = WORD_BYTES + new DataView(bytes.buffer, bytes.byteOffset).getUint32(0);
  const exportName = nameEnd > lengthBytes ? undefined : decodeUtf8(bytes, WORD_BYTES, nameEnd);
  if (exportName === undefined) return undefined;
  return { exportName, message: bytes.slice(nameEnd, lengthBytes) };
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
