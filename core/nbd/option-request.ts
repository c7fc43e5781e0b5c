import { LIMIT, INFO } from './proto.ts';
import { decodeUtf8 } from '../base/utf8.ts';

/** What the data of LIST_META_CONTEXT or SET_META_CONTEXT asks for. */
export interface ContextRequest {
  readonly exportName: string;
  readonly queries: readonly string[];
}

/** u32 length before each string, u32 number of queries. */
const WORD_BYTES = 4;

/**
 * "NBD_OPT_LIST_META_CONTEXT": u32 length, export name, u32 count, count x (u32 length, query).
 * Bytes [0, lengthBytes) of `bytes`; a string says what is wrong with them. It MUST add up exactly.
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

/** Places (from 0) of the contexts that LIST shows: of everything, of a namespace, of a name. */
export function listContexts(offered: readonly string[], queries: readonly string[]): number[] {
  const indexes = [...offered.keys()];
  if (queries.length === 0) return indexes;
  return indexes.filter((index) => {
    const name = offered[index] ?? '';
    // "base:" alone is a wildcard in LIST.
    return queries.some((query) => query === name || query === `${name.split(':')[0] ?? ''}:`);
  });
}

/** Places that SET selects: exact names only. What is not known is ignored, as it must be. */
export function selectContexts(offered: readonly string[], queries: readonly string[]): number[] {
  return [...offered.keys()].filter((index) => queries.includes(offered[index] ?? ''));
}

/** What the data of INFO or GO asks for; ids we do not know are ignored, as they must be. */
export interface InfoRequest {
  readonly exportName: string;
  readonly wantsName: boolean;
  readonly wantsDescription: boolean;
  readonly wantsBlockSize: boolean;
}

/** u32 length of the name, u16 number of ids. */
const FIXED_BYTES = 6;

/**
 * "NBD_OPT_INFO": u32 length, name, u16 count, count x u16. Bytes [0, lengthBytes) of `bytes`;
 * a string says what is wrong with them.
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
