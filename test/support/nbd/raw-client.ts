import { once } from 'node:events';
import { connect, type Socket } from 'node:net';

import { OPTION, REPLY, SIZE } from '../../../core/nbd/proto.ts';
import type { ListenAddress } from '../../../daemon/net/address.ts';
import { encodeClientFlags, encodeInfoData, encodeOption } from './messages.ts';
import { readSimpleReply, SimpleReplyHeader } from './simple-reply.ts';

/** A socket that reads exactly as many bytes as the test asks for. */
export class RawClient {
  readonly socket: Socket;
  /** Fulfilled when the connection is closed, by whomever. */
  readonly closed: Promise<unknown>;
  /** What nobody has read, as it came: long answers come in many pieces. */
  private chunks: Buffer[] = [];
  private unreadBytes = 0;
  private wake: () => void = () => undefined;

  private constructor(socket: Socket) {
    this.socket = socket;
    this.closed = new Promise((resolve) => socket.once('close', resolve));
    socket.on('error', () => undefined);
    socket.on('data', (chunk: Buffer) => {
      this.chunks.push(chunk);
      this.unreadBytes += chunk.length;
      this.wake();
    });
    socket.on('close', () => this.wake());
  }

  static async connect(address: ListenAddress): Promise<RawClient> {
    if (address.kind === 'fd') throw new Error('a descriptor cannot be connected to');
    const socket =
      address.kind === 'unix'
        ? connect({ path: address.path })
        : connect({ host: address.host, port: address.port });
    await once(socket, 'connect');
    return new RawClient(socket);
  }

  /** In transmission on the export; nothing of the handshake unread. @throws when it is refused */
  static async open(address: ListenAddress, exportName: string): Promise<RawClient> {
    const client = await RawClient.connect(address);
    await client.read(SIZE.GREETING);
    client.send(encodeClientFlags(3));
    client.send(encodeOption(OPTION.GO, encodeInfoData(exportName)));
    for (;;) {
      const header = await client.read(SIZE.OPTION_REPLY);
      const type = header.readUInt32BE(12);
      const data = await client.read(header.readUInt32BE(16));
      if (type === REPLY.ACK) return client;
      if (type === REPLY.INFO) continue;
      client.socket.destroy();
      throw new Error(`${exportName} is refused: ${data.toString()}`);
    }
  }

  send(bytes: Uint8Array): void {
    this.socket.write(bytes);
  }

  /** @throws when the connection closes first */
  async read(count: number): Promise<Buffer> {
    while (this.unreadBytes < count) {
      if (this.socket.destroyed) throw new Error(`closed with ${this.unreadBytes} bytes unread`);
      await new Promise<void>((resolve) => {
        this.wake = resolve;
      });
    }
    const [first = Buffer.alloc(0), ...rest] = this.chunks;
    const received = rest.length === 0 ? first : Buffer.concat(this.chunks);
    this.chunks = [received.subarray(count)];
    this.unreadBytes -= count;
    return received.subarray(0, count);
  }

  async readReply(): Promise<SimpleReplyHeader> {
    const bytes = await this.read(16);
    const header = new SimpleReplyHeader();
    const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.length);
    if (!readSimpleReply(view, 0, header)) throw new Error('a bad reply magic');
    return header;
  }
}
