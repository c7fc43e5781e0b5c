/* A minimal NBD client on a real socket, for tests that control every byte sent and received. */

import { once } from 'node:events';
import { connect, type Socket } from 'node:net';

import { INFO, OPTION, REPLY, SIZE, TRANSMISSION_FLAG } from '../../../core/nbd/proto.ts';
import type { ListenAddress } from '../../../daemon/nbd/server/address.ts';
import { encodeClientFlags, encodeInfoData, encodeOption } from './messages.ts';
import { readSimpleReply, SimpleReplyHeader } from './simple-reply.ts';

/** The connection closed before a read had received all of its bytes. */
export class ConnectionClosedError extends Error {}

/**
 * A connection from which the test reads exact numbers of bytes. Socket errors are ignored, and
 * appear only as a closed connection. Only one read may be pending at a time.
 */
export class RawClient {
  readonly socket: Socket;
  /** Resolves when either side has closed the connection. */
  readonly closed: Promise<unknown>;
  /** True if `open` has received only read access. */
  isReadOnly = false;
  /**
   * Received bytes that the test has not read yet. The chunks are concatenated only when a read can
   * complete, so that a large reply is not copied repeatedly.
   */
  private chunks: Buffer[] = [];
  private unreadBytes = 0;
  private wake: () => void = () => undefined;

  /** Wraps a connected socket, which may also be the server's end. */
  constructor(socket: Socket) {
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

  /**
   * Connects without starting the handshake.
   * @throws Error if the connection fails, or if `address` is an inherited descriptor.
   */
  static async connect(address: ListenAddress): Promise<RawClient> {
    if (address.kind === 'fd') throw new Error('a descriptor cannot be connected to');
    const socket =
      address.kind === 'unix'
        ? connect({ path: address.path })
        : connect({ host: address.host, port: address.port });
    await once(socket, 'connect');
    return new RawClient(socket);
  }

  /**
   * Connects and negotiates the export with NBD_OPT_GO, so that requests can be sent. The client
   * flags (3) are FIXED_NEWSTYLE and NO_ZEROES.
   * @throws Error if the server refuses the export.
   */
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
      if (type === REPLY.INFO && data.readUInt16BE(0) === INFO.EXPORT)
        client.isReadOnly = (data.readUInt16BE(10) & TRANSMISSION_FLAG.READ_ONLY) !== 0;
      if (type === REPLY.INFO) continue;
      client.socket.destroy();
      throw new Error(`${exportName} is refused: ${data.toString()}`);
    }
  }

  send(bytes: Uint8Array): void {
    this.socket.write(bytes);
  }

  /**
   * Waits for exactly `count` bytes and returns them.
   * @throws ConnectionClosedError if the connection closes first.
   */
  async read(count: number): Promise<Buffer> {
    await this.waitForBytes(count);
    const [first = Buffer.alloc(0), ...rest] = this.chunks;
    const received = rest.length === 0 ? first : Buffer.concat(this.chunks);
    this.chunks = count < received.length ? [received.subarray(count)] : [];
    this.unreadBytes -= count;
    return received.subarray(0, count);
  }

  /**
   * Waits for data, and returns between 1 and `maxCount` bytes without copying them.
   * @throws ConnectionClosedError if the connection closes first.
   */
  async readUpTo(maxCount: number): Promise<Buffer> {
    await this.waitForBytes(1);
    const chunk = this.chunks.shift() ?? Buffer.alloc(0);
    if (chunk.length > maxCount) this.chunks.unshift(chunk.subarray(maxCount));
    this.unreadBytes -= Math.min(chunk.length, maxCount);
    return chunk.subarray(0, maxCount);
  }

  private async waitForBytes(count: number): Promise<void> {
    while (this.unreadBytes < count) {
      if (this.socket.destroyed)
        throw new ConnectionClosedError(`closed with ${this.unreadBytes} bytes unread`);
      await new Promise<void>((resolve) => {
        this.wake = resolve;
      });
    }
  }

  /**
   * Reads the header of a simple reply. The caller must read any data that follows.
   * @throws ConnectionClosedError if the connection closes first.
   * @throws Error if the magic number is wrong.
   */
  async readReply(): Promise<SimpleReplyHeader> {
    const bytes = await this.read(16);
    const header = new SimpleReplyHeader();
    const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.length);
    if (!readSimpleReply(view, 0, header)) throw new Error('a bad reply magic');
    return header;
  }
}
