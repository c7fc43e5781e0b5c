import { SIZE } from '../../../core/nbd/proto.ts';
import {
  RequestHeader,
  writeExtendedRequest,
  writeOption,
  writeRequest,
} from '../../../core/nbd/wire.ts';
import { concatBytes } from '../util/hex.ts';

/** What a client sends, built from parts; data and payload follow the header. */

export function encodeClientFlags(flags: number): Uint8Array {
  return encodeUint32s(flags);
}

export function encodeOption(type: number, data: Uint8Array | string = ''): Uint8Array {
  const bytes = typeof data === 'string' ? new TextEncoder().encode(data) : data;
  const header = new Uint8Array(SIZE.OPTION);
  writeOption(new DataView(header.buffer), 0, type, bytes.length);
  return concatBytes(header, bytes);
}

/** The data of INFO and GO. */
export function encodeInfoData(name: string, infos: readonly number[] = []): Uint8Array {
  const nameBytes = new TextEncoder().encode(name);
  const data = new Uint8Array(6 + nameBytes.length + 2 * infos.length);
  const view = new DataView(data.buffer);
  view.setUint32(0, nameBytes.length);
  data.set(nameBytes, 4);
  view.setUint16(4 + nameBytes.length, infos.length);
  infos.forEach((info, i) => view.setUint16(6 + nameBytes.length + 2 * i, info));
  return data;
}

export interface RequestFields {
  readonly type: number;
  readonly cookie?: number;
  readonly flags?: number;
  readonly offset?: number;
  readonly length?: number;
}

export function encodeRequest(
  fields: RequestFields,
  payload: Uint8Array = new Uint8Array(0),
): Uint8Array {
  const bytes = new Uint8Array(SIZE.REQUEST);
  writeRequest(new DataView(bytes.buffer), 0, makeHeader(fields, payload));
  return concatBytes(bytes, payload);
}

/** The same with extended headers; what has a payload has its flag only if `flags` has it. */
export function encodeExtendedRequest(
  fields: RequestFields,
  payload: Uint8Array = new Uint8Array(0),
): Uint8Array {
  const bytes = new Uint8Array(SIZE.EXTENDED_REQUEST);
  writeExtendedRequest(new DataView(bytes.buffer), 0, makeHeader(fields, payload));
  return concatBytes(bytes, payload);
}

/** The data of LIST_META_CONTEXT and SET_META_CONTEXT. */
export function encodeMetaContextData(name: string, queries: readonly string[] = []): Uint8Array {
  const encodeString = (value: string): Uint8Array => {
    const bytes = new TextEncoder().encode(value);
    return concatBytes(encodeUint32s(bytes.length), bytes);
  };
  return concatBytes(
    encodeString(name),
    encodeUint32s(queries.length),
    ...queries.map(encodeString),
  );
}

/** Of 32 bits each, in the order of the network. */
export function encodeUint32s(...values: readonly number[]): Uint8Array {
  const view = new DataView(new ArrayBuffer(4 * values.length));
  for (const [i, value] of values.entries()) view.setUint32(4 * i, value);
  return new Uint8Array(view.buffer);
}

function makeHeader(fields: RequestFields, payload: Uint8Array): RequestHeader {
  const header = new RequestHeader();
  header.type = fields.type;
  header.cookieLow = fields.cookie ?? 0;
  header.flags = fields.flags ?? 0;
  header.offset = fields.offset ?? 0;
  header.lengthBytes = fields.length ?? payload.length;
  return header;
}
