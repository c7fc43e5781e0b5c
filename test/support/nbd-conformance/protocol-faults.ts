// The protocol violations that FaultyProxy can inject between a conforming NBD server and the
// conformance checks. The byte offsets follow the message layouts in the NBD specification
// (proto.md).
import {
  CHUNK,
  COMMAND,
  INFO,
  NBD_ERROR,
  OPTION,
  REPLY,
  TRANSMISSION_FLAG,
} from '../../../core/nbd/proto.ts';
import type { ProtocolFault, ReplyMessage, OptionReplyMessage } from './faulty-proxy.ts';

const isError = (type: number): boolean => type >= REPLY.ERR_UNSUP;
const isErrorChunk = (head: Buffer): boolean => (head.readUInt16BE(6) & 0x8000) !== 0;
const isFailure = ({ header, isSimple }: ReplyMessage): boolean =>
  isSimple ? header.readUInt32BE(4) !== 0 : isErrorChunk(header);
const serialize = ({ header, data }: ReplyMessage): Buffer => Buffer.concat([header, data]);

/**
 * Returns a fault that modifies, in place, the payload of each NBD_REP_INFO reply of type `kind`.
 */
function mutateInfo(
  kind: number,
  mutate: (data: Buffer, message: OptionReplyMessage) => unknown,
): ProtocolFault {
  return {
    option: (message) => {
      if (message.type === REPLY.INFO && message.data.readUInt16BE(0) === kind)
        mutate(message.data, message);
      return [message];
    },
  };
}

/** Returns a fault that maps the transmission flags in NBD_INFO_EXPORT through `mutate`. */
function mutateFlags(mutate: (bits: number) => number): ProtocolFault {
  return mutateInfo(INFO.EXPORT, (data) => data.writeUInt16BE(mutate(data.readUInt16BE(10)), 10));
}

/** Returns a fault that replaces the type of every option reply with the result of `mutate`. */
function mutateReplyType(mutate: (message: OptionReplyMessage) => number): ProtocolFault {
  return { option: (message) => [{ ...message, type: mutate(message) }] };
}

/**
 * Serializes a reply, and turns an error into a success. A failed READ with a simple reply gets
 * zeros as its data, up to 1 MiB. An error chunk becomes a final NONE chunk.
 */
function maskFailure(message: ReplyMessage): Buffer {
  if (!isFailure(message)) return serialize(message);
  if (message.isSimple) {
    message.header.writeUInt32BE(0, 4);
    const data =
      message.request.type === COMMAND.READ ? Math.min(message.request.length, 2 ** 20) : 0;
    return Buffer.concat([message.header, Buffer.alloc(data)]);
  }
  return rebuildChunk(message, CHUNK.NONE, Buffer.alloc(0));
}

/** Serializes a chunk with the message's header and the given type, payload and DONE flag. */
function rebuildChunk(
  { header, isExtended }: ReplyMessage,
  type: number,
  data: Buffer,
  isDone = true,
): Buffer {
  const next = Buffer.from(header);
  next.writeUInt16BE(isDone ? 1 : 0, 4);
  next.writeUInt16BE(type, 6);
  if (isExtended) next.writeBigUInt64BE(BigInt(data.length), 24);
  else next.writeUInt32BE(data.length, 16);
  return Buffer.concat([next, data]);
}

/**
 * Serializes a reply after replacing its error code (0 for success) with the result of `mapError`.
 * A chunk is left unchanged if that result is 0, and otherwise becomes an error chunk without text.
 */
function replaceError(message: ReplyMessage, mapError: (error: number) => number): Buffer {
  const { header, data, isSimple } = message;
  if (isSimple) {
    const error = mapError(header.readUInt32BE(4));
    header.writeUInt32BE(error, 4);
    return error === 0 ? serialize(message) : header;
  }
  const error = Buffer.alloc(6);
  error.writeUInt32BE(mapError(isErrorChunk(header) ? data.readUInt32BE(0) : 0), 0);
  return error.readUInt32BE(0) === 0
    ? serialize(message)
    : rebuildChunk(message, CHUNK.ERROR, error);
}

/**
 * Returns a fault that replaces each extent of a BLOCK_STATUS chunk with the result of `mutate`.
 */
function mutateExtents(mutate: (extent: Buffer) => readonly Buffer[]): ProtocolFault {
  return {
    reply: (message) => {
      const { header, data } = message;
      const type = header.readUInt16BE(6);
      if (message.isSimple || (type !== CHUNK.BLOCK_STATUS && type !== CHUNK.BLOCK_STATUS_EXT)) {
        return serialize(message);
      }
      const [first, size] = type === CHUNK.BLOCK_STATUS ? [4, 8] : [8, 16];
      const all: Buffer[] = [];
      for (let at = first; at < data.length; at += size)
        all.push(...mutate(data.subarray(at, at + size)));
      const start = Buffer.from(data.subarray(0, first));
      if (first === 8) start.writeUInt32BE(all.length, 4);
      return rebuildChunk(
        message,
        type,
        Buffer.concat([start, ...all]),
        (header.readUInt16BE(4) & 1) === 1,
      );
    },
  };
}

/** All faults by name. Each applies to every connection for as long as the fault is selected. */
export const PROTOCOL_FAULTS: Readonly<Record<string, ProtocolFault>> = {
  'a greeting without FIXED_NEWSTYLE': {
    greeting: (bytes) => Buffer.concat([bytes.subarray(0, 17), Buffer.of(2)]),
  },
  'everything fails': { reply: (message) => replaceError(message, () => NBD_ERROR.EIO) },
  'everything succeeds': { reply: maskFailure },
  'every error is ENOMEM': {
    reply: (message) => replaceError(message, (error) => (error === 0 ? 0 : NBD_ERROR.ENOMEM)),
  },
  'undefined error code': {
    reply: (message) => replaceError(message, (error) => (error === 0 ? 0 : 200)),
  },
  'ENOTSUP for WRITE_ZEROES': {
    reply: (message) =>
      message.request.type === COMMAND.WRITE_ZEROES
        ? replaceError(message, () => NBD_ERROR.ENOTSUP)
        : serialize(message),
  },
  'disconnects instead of reporting an error': {
    reply: (message) => (isFailure(message) ? null : serialize(message)),
  },
  'disconnects on zero-length requests': {
    reply: (message) =>
      message.request.length === 0 && message.request.type !== COMMAND.FLUSH
        ? null
        : serialize(message),
  },
  'disconnects on requests above 16 MiB': {
    reply: (message) => (message.request.length > 2 ** 24 ? null : serialize(message)),
  },
  'never disconnects': { keepsOpen: true },
  'serves one client': { servesOneClient: true },
  'disconnects on a single byte': { rejectsSingleBytes: true },
  'wrong data': {
    reply: (message) => {
      const { data, header, isSimple } = message;
      if (message.request.type !== COMMAND.READ || isFailure(message)) return serialize(message);
      const isData = isSimple || header.readUInt16BE(6) === CHUNK.OFFSET_DATA;
      for (let i = isSimple ? 0 : 8; isData && i < data.length; i += 1)
        data[i] = (data[i] ?? 0) ^ 0xff;
      return serialize(message);
    },
  },
  'holes are data': {
    reply: (message) => {
      const { data, header } = message;
      if (message.isSimple || header.readUInt16BE(6) !== CHUNK.OFFSET_HOLE)
        return serialize(message);
      const filled = Buffer.alloc(8 + data.readUInt32BE(8), 0x11);
      data.copy(filled, 0, 0, 8);
      return rebuildChunk(message, CHUNK.OFFSET_DATA, filled, (header.readUInt16BE(4) & 1) === 1);
    },
  },
  'wrong cookies': {
    reply: (message) => {
      message.header.writeUInt32BE(0xabcdef, 8);
      return serialize(message);
    },
  },
  'simple replies regardless of negotiation': {
    reply: (message) => {
      const head = Buffer.alloc(16);
      head.writeUInt32BE(0x67446698, 0);
      message.header.copy(head, 8, 8, 16);
      if (isFailure(message)) head.writeUInt32BE(NBD_ERROR.EINVAL, 4);
      return head;
    },
  },
  'data chunks split in two': {
    reply: (message) => {
      const { data, header } = message;
      if (message.isSimple || header.readUInt16BE(6) !== CHUNK.OFFSET_DATA)
        return serialize(message);
      const second = Buffer.concat([data.subarray(0, 8), data.subarray(508)]);
      second.writeBigUInt64BE(second.readBigUInt64BE(0) + 500n, 0);
      const isDone = (header.readUInt16BE(4) & 1) === 1;
      const firstChunk = rebuildChunk(message, CHUNK.OFFSET_DATA, data.subarray(0, 508), false);
      return Buffer.concat([firstChunk, rebuildChunk(message, CHUNK.OFFSET_DATA, second, isDone)]);
    },
  },
  'errors without a message': { reply: (message) => replaceError(message, (error) => error) },
  'wrong offset in extended replies': {
    reply: (message) => {
      if (message.isExtended) message.header.writeUInt32BE(77, 16);
      return serialize(message);
    },
  },
  'everything is a hole': mutateExtents((extent) => {
    extent[extent.length - 1] = 3;
    return [extent];
  }),
  'zero-length extents': mutateExtents((extent) => [extent.fill(0, 0, extent.length / 2)]),
  'each extent replaced by two of 512 bytes': mutateExtents((extent) => {
    const half = Buffer.from(extent);
    half.writeUInt32BE(512, extent.length / 2 - 4);
    return [half, half];
  }),
  'wrong context ID': {
    reply: (message) => {
      const type = message.isSimple ? 0 : message.header.readUInt16BE(6);
      if (type === CHUNK.BLOCK_STATUS || type === CHUNK.BLOCK_STATUS_EXT)
        message.data.writeUInt32BE(9, 0);
      return serialize(message);
    },
  },
  'no ACK': mutateReplyType(({ type }) => (type === REPLY.ACK ? REPLY.ERR_PLATFORM : type)),
  'ACK for every error': mutateReplyType(({ type }) => (isError(type) ? REPLY.ACK : type)),
  'ACK for a GO that fails': mutateReplyType(({ option, type }) =>
    option === OPTION.GO && isError(type) ? REPLY.ACK : type,
  ),
  'ERR_PLATFORM for every error': mutateReplyType(({ type }) =>
    isError(type) ? REPLY.ERR_PLATFORM : type,
  ),
  'disconnects instead of rejecting an option': {
    option: (message) => (isError(message.type) ? null : [message]),
  },
  'truncated export list entries': {
    option: (message) => [
      message.type === REPLY.SERVER ? { ...message, data: message.data.subarray(0, 3) } : message,
    ],
  },
  'no INFO_EXPORT': {
    option: (message) =>
      message.type === REPLY.INFO && message.data.readUInt16BE(0) === INFO.EXPORT ? [] : [message],
  },
  'different size in GO than in INFO': mutateInfo(INFO.EXPORT, (data, { option }) => {
    if (option === OPTION.GO) data.writeBigUInt64BE(2n ** 26n + 512n, 2);
  }),
  'minimum block size of 3': mutateInfo(INFO.BLOCK_SIZE, (data) => data.writeUInt32BE(3, 2)),
  'reports a nonexistent export name': mutateInfo(INFO.NAME, (data) => data.fill('x', 2)),
  'no HAS_FLAGS': mutateFlags((all) => all & ~TRANSMISSION_FLAG.HAS_FLAGS),
  'SEND_DF inverted': mutateFlags((all) => all ^ TRANSMISSION_FLAG.SEND_DF),
  'FAST_ZERO alone': mutateFlags((all) => all & ~TRANSMISSION_FLAG.SEND_WRITE_ZEROES),
  'BLOCK_STATUS_PAYLOAD always set': mutateFlags(
    (all) => all | TRANSMISSION_FLAG.BLOCK_STATUS_PAYLOAD,
  ),
  'zero padding only when it should be omitted': {
    exportName: (bytes) =>
      bytes.length > 10 ? bytes.subarray(0, 10) : Buffer.concat([bytes, Buffer.alloc(124)]),
  },
  'nonzero padding': { exportName: (bytes) => bytes.fill(1, 10) },
  'zero padding after GO': { afterGo: Buffer.alloc(124) },
  'lists the wrong context names': {
    option: (message) => {
      const isTarget =
        message.type === REPLY.META_CONTEXT && message.option === OPTION.LIST_META_CONTEXT;
      return [isTarget ? { ...message, data: Buffer.from('\0\0\0\0x-other:one') } : message];
    },
  },
  'selects an unrequested context': {
    option: (message) => {
      const isTarget = message.type === REPLY.ACK && message.option === OPTION.SET_META_CONTEXT;
      const extraContext = {
        option: message.option,
        type: REPLY.META_CONTEXT,
        data: Buffer.from('\0\0\0\x01x-other:one'),
      };
      return isTarget ? [extraContext, message] : [message];
    },
  },
  'disconnects on every second STRUCTURED_REPLY': {
    option: (message) =>
      message.option === OPTION.STRUCTURED_REPLY && message.type === REPLY.ACK && everySecondCall()
        ? null
        : [message],
  },
};

let count = 0;
/** Returns true on every second call. */
function everySecondCall(): boolean {
  count += 1;
  return count % 2 === 0;
}
