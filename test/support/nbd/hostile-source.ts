// An NBD server that poses as a dmiod whose device "data" has one snapshot, and lies on request.
import { once } from 'node:events';
import { createServer, type Socket } from 'node:net';

import { COMMAND, OPTION, REPLY } from '../../../core/nbd/proto.ts';
import { encodeUint32s } from './messages.ts';

export interface Lies {
  readonly id: string;
  /** The earlier checkpoints that the server claims to know. */
  readonly earlierIds?: readonly string[];
  readonly time?: string;
  /** Further fields of the snapshot's description. */
  readonly fields?: string;
  readonly sizeBytes?: number;
  /** Returns the length of an extent. Extents alternate between changed data and unchanged holes. */
  readonly getExtentBytes?: (offsetBytes: number, queryBytes: number) => number;
  /** Sends a reply. The default writes it unchanged. */
  readonly send?: (socket: Socket, reply: Buffer, what: 'option' | 'read' | 'status') => void;
}

const OPTION_REPLY_MAGIC = Buffer.from('0003e889045565a9', 'hex');
const join = (...parts: (Uint8Array | string)[]): Buffer =>
  Buffer.concat(parts.map((part) => Buffer.from(part)));
const u64 = (value: number): Uint8Array => encodeUint32s(Math.floor(value / 2 ** 32), value >>> 0);

/**
 * Serves `lies` while `action` runs. By default, the first 64 KiB of 16 MiB have changed, and every
 * read returns the byte 0xee.
 */
export async function withHostileSource<T>(
  path: string,
  lies: Lies,
  action: (uri: string) => Promise<T>,
): Promise<T> {
  const sockets: Socket[] = [];
  const server = createServer((socket) => {
    sockets.push(socket.on('error', () => undefined));
    serve(socket, lies);
  });
  await once(server.listen(path), 'listening');
  try {
    return await action(`nbd+unix:///data?socket=${path}`);
  } finally {
    for (const socket of sockets) socket.destroy();
    await once(server.close(), 'close');
  }
}

function serve(socket: Socket, lies: Lies): void {
  const send = lies.send ?? ((_: Socket, reply: Buffer): void => void socket.write(reply));
  let input: Buffer = Buffer.alloc(0);
  let [phase, isBitmap] = ['flags', false];
  socket.write('NBDMAGICIHAVEOPT\0\x03');
  socket.on('data', (data: Buffer) => {
    for (input = join(input, data); ;) {
      const optionBytes = input.length < 16 ? 16 : 16 + input.readUInt32BE(12);
      const length = phase === 'flags' ? 4 : phase === 'options' ? optionBytes : 28;
      if (input.length < length) return;
      const message = input.subarray(0, length);
      input = input.subarray(length);
      if (phase === 'flags') phase = 'options';
      else if (phase === 'options') {
        const option = message.readUInt32BE(8);
        if (option === OPTION.SET_META_CONTEXT) isBitmap = message.includes('dirty-bitmap');
        if (option === OPTION.GO) phase = 'requests';
        send(socket, answerOption(option, message.subarray(16), lies), 'option');
      } else if (message.readUInt16BE(6) !== COMMAND.DISC) {
        const what = message.readUInt16BE(6) === COMMAND.READ ? 'read' : 'status';
        send(socket, answerRequest(message, isBitmap, lies), what);
      }
    }
  });
}

function answerOption(option: number, data: Buffer, lies: Lies): Buffer {
  const { id, earlierIds = [], time = new Date().toISOString(), fields = '' } = lies;
  const reply = (type: number, ...parts: (Uint8Array | string)[]): Buffer =>
    join(OPTION_REPLY_MAGIC, encodeUint32s(option, type, join(...parts).length), ...parts);
  const replies: Buffer[] = [];
  if (option === OPTION.LIST)
    replies.push(
      reply(REPLY.SERVER, encodeUint32s(9), `data@nextsnapshot id=${id} time=${time}${fields}`),
    );
  if (option === OPTION.LIST_META_CONTEXT) {
    for (const known of [...earlierIds, id])
      replies.push(reply(REPLY.META_CONTEXT, encodeUint32s(0), `qemu:dirty-bitmap:${known}`));
  }
  if (option === OPTION.SET_META_CONTEXT)
    replies.push(
      reply(REPLY.META_CONTEXT, encodeUint32s(1), data.subarray(12 + data.readUInt32BE())),
    );
  if (option === OPTION.GO)
    replies.push(reply(REPLY.INFO, '\0\0', u64(lies.sizeBytes ?? 2 ** 24), '\0\x03'));
  return join(...replies, reply(REPLY.ACK));
}

function answerRequest(request: Buffer, isBitmap: boolean, { getExtentBytes }: Lies): Buffer {
  const [offset, length] = [Number(request.readBigUInt64BE(16)), request.readUInt32BE(24)];
  const chunk = (type: number, payload: Buffer): Buffer =>
    join(
      encodeUint32s(0x668e33ef, 0x10000 + type),
      request.subarray(8, 16),
      encodeUint32s(payload.length),
      payload,
    );
  if (request.readUInt16BE(6) === COMMAND.READ)
    return chunk(1, join(u64(offset), Buffer.alloc(length, 0xee)));
  const [changed, unchanged] = isBitmap ? [1, 0] : [0, 3];
  const bytes = getExtentBytes?.(offset, length);
  const extents =
    bytes === undefined
      ? [...(offset < 65536 ? [65536 - offset, changed] : []), length, unchanged]
      : Array.from({ length: 256 }, () => [bytes, changed, bytes, unchanged]).flat();
  return chunk(5, join(encodeUint32s(1, ...extents)));
}
