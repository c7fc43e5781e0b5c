/*
 * Encoders for the messages that an NBD client sends. They validate nothing, so that tests can also
 * build invalid messages.
 */

import { SIZE } from '../../../core/nbd/proto.ts';
import {
  RequestHeader,
  writeExtendedRequest,
  writeOption,
  writeRequest,
} from '../../../core/nbd/wire.ts';
import { concatBytes } from '../util/hex.ts';

/** Encodes the client's reply to the server's greeting. */

export function encodeClientFlags(flags: number): Uint8Array {
  return encodeUint32s(flags);
}

/** Encodes an option header followed by `data`. */
export function encodeOption(type: number, data: Uint8Array | string = ''): Uint8Array {
  const bytes = typeof data === 'string' ? new TextEncoder().encode(data) : data;
  const header = new Uint8Array(SIZE.OPTION);
  writeOption(new DataView(header.buffer), 0, type, bytes.length);
  return concatBytes(header, bytes);
}

/** Encodes the data of NBD_OPT_INFO or NBD_OPT_GO: the export name and the requested info types. */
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

/** Encodes a request header followed by `payload`. The length defaults to that of the payload. */
export function encodeRequest(
  fields: RequestFields,
  payload: Uint8Array = new Uint8Array(0),
): Uint8Array {
  const bytes = new Uint8Array(SIZE.REQUEST);
  writeRequest(new DataView(bytes.buffer), 0, makeHeader(fields, payload));
  return concatBytes(bytes, payload);
}

/**
 * Like `encodeRequest`, with an extended header. The payload of a command other than WRITE needs
 * NBD_CMD_FLAG_PAYLOAD_LEN, which the caller sets.
 */
export function encodeExtendedRequest(
  fields: RequestFields,
  payload: Uint8Array = new Uint8Array(0),
): Uint8Array {
  const bytes = new Uint8Array(SIZE.EXTENDED_REQUEST);
  writeExtendedRequest(new DataView(bytes.buffer), 0, makeHeader(fields, payload));
  return concatBytes(bytes, payload);
}

/** Encodes the data of NBD_OPT_LIST_META_CONTEXT or NBD_OPT_SET_META_CONTEXT. */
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

/** Encodes 32-bit unsigned integers in network byte order. */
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
