// A disk in memory with a volatile write cache, and the NBD server that exports such disks.
import { once } from 'node:events';
import { createServer, type Socket } from 'node:net';

import type { Prng } from '../../support/util/prng.ts';
import * as nbd from '../../../core/nbd/proto.ts';
import { encodeUint32s } from '../../support/nbd/messages.ts';
import { RawClient } from '../../support/nbd/raw-client.ts';

const { COMMAND, COMMAND_FLAG, NBD_ERROR, OPTION, REPLY, SIZE, TRANSMISSION_FLAG: FLAG } = nbd;
const EXPORT_FLAGS =
  FLAG.HAS_FLAGS |
  FLAG.SEND_FLUSH |
  FLAG.SEND_FUA |
  FLAG.SEND_TRIM |
  FLAG.SEND_WRITE_ZEROES |
  FLAG.CAN_MULTI_CONN;

export class MemoryDisk {
  /** What a read returns. */
  data: Buffer;
  /** The error of every request, or 0. */
  error = 0;
  /** The error of every write, or 0. */
  writeError = 0;
  /** Requests wait for this promise before they take effect. */
  ready: Promise<unknown> = Promise.resolve();
  /** Returns the error of one `read`, `write` or `flush`, or 0. */
  intercept: (call: string) => number = () => 0;
  /** Reads of these sectors fail until the sector is written. */
  readonly badSectors = new Set<number>();
  readonly connections = new Set<Socket>();
  /** The durable content of each sector that has been written since the last flush. */
  private readonly undo = new Map<number, Buffer>();
  private readonly hasCache: boolean;

  constructor(sizeBytes: number, hasCache: boolean) {
    this.data = Buffer.alloc(sizeBytes);
    this.hasCache = hasCache;
  }

  disconnect(): void {
    for (const socket of this.connections) socket.destroy();
  }

  /** Loses a random part of the unflushed sectors. */
  dropCache(prng: Prng): void {
    const lostQuarters = prng.between(1, 4);
    for (const [sector, old] of this.undo)
      if (prng.ratio(lostQuarters, 4)) old.copy(this.data, sector * 512);
    this.undo.clear();
  }

  /** Returns an NBD error number, or the data of a READ. */
  execute(type: number, flags: number, offset: number, payload: Buffer): number | Buffer {
    const end = offset + payload.length;
    const call = { [COMMAND.READ]: 'read', [COMMAND.FLUSH]: 'flush' }[type] ?? 'write';
    const error = this.error || this.intercept(call);
    if (error !== 0) return error;
    if (end > this.data.length) return NBD_ERROR.EINVAL;
    if (type === COMMAND.READ) {
      const isBad = [...this.badSectors].some((bad) => bad * 512 >= offset && bad * 512 < end);
      return isBad ? NBD_ERROR.EIO : payload.fill(this.data.subarray(offset, end));
    }
    if (type === COMMAND.FLUSH) this.undo.clear();
    else if (this.writeError !== 0) return this.writeError;
    const isDurable = !this.hasCache || (flags & COMMAND_FLAG.FUA) !== 0;
    for (let at = offset - (offset % 512); at < end; at += 512) {
      this.badSectors.delete(at / 512);
      if (isDurable) this.undo.delete(at / 512);
      else if (!this.undo.has(at / 512))
        this.undo.set(at / 512, Buffer.from(this.data.subarray(at, at + 512)));
    }
    payload.copy(this.data, offset);
    return 0;
  }
}

/** Exports each of `disks` under its key, and returns a function that stops the server. */
export async function serveDisks(
  path: string,
  disks: ReadonlyMap<string, MemoryDisk>,
): Promise<() => void> {
  const sockets = new Set<Socket>();
  const server = createServer((socket) => {
    sockets.add(socket);
    const peer = new RawClient(socket);
    // A client may disconnect at any point, which ends the session with an exception.
    void negotiate(peer, disks)
      .then((disk) => serveRequests(peer, disk))
      .catch(() => undefined)
      .finally(() => sockets.delete(socket.destroy()));
  }).listen(path);
  await once(server, 'listening');
  return () => {
    server.close();
    for (const socket of sockets) socket.destroy();
  };
}

async function negotiate(
  peer: RawClient,
  disks: ReadonlyMap<string, MemoryDisk>,
): Promise<MemoryDisk> {
  peer.send(Buffer.from('NBDMAGICIHAVEOPT\x00\x03'));
  await peer.read(SIZE.CLIENT_FLAGS);
  for (;;) {
    const header = await peer.read(SIZE.OPTION);
    const option = header.readUInt32BE(8);
    const data = await peer.read(header.readUInt32BE(12));
    const reply = (type: number, body = Buffer.alloc(0)): void => {
      const { HIGH, LOW } = nbd.OPTION_REPLY_MAGIC;
      peer.send(Buffer.concat([encodeUint32s(HIGH, LOW, option, type, body.length), body]));
    };
    if (option === OPTION.ABORT) throw new Error('the client has ended the handshake');
    const isOpen = option === OPTION.GO || option === OPTION.INFO;
    const disk = isOpen ? disks.get(data.toString('utf8', 4, 4 + data.readUInt32BE())) : undefined;
    if (disk === undefined) {
      reply(isOpen ? REPLY.ERR_UNKNOWN : REPLY.ERR_UNSUP);
      continue;
    }
    const info = Buffer.alloc(SIZE.INFO_EXPORT);
    info.writeUInt32BE(disk.data.length, 6);
    info.writeUInt16BE(EXPORT_FLAGS, 10);
    reply(REPLY.INFO, info);
    reply(REPLY.ACK);
    if (option === OPTION.GO) return disk;
  }
}

async function serveRequests(peer: RawClient, disk: MemoryDisk): Promise<void> {
  const { socket } = peer;
  disk.connections.add(socket.once('close', () => disk.connections.delete(socket)));
  for (;;) {
    const header = await peer.read(SIZE.REQUEST);
    const [flags, type] = [header.readUInt16BE(4), header.readUInt16BE(6)];
    const [offset, length] = [header.readUInt32BE(20), header.readUInt32BE(24)];
    if (type === COMMAND.DISC) return;
    const payload = type === COMMAND.WRITE ? await peer.read(length) : Buffer.alloc(length);
    await disk.ready;
    // A request must not take effect after the client has seen the connection close.
    if (socket.destroyed) return;
    const result = disk.execute(type, flags, offset, payload);
    const [error, data] = typeof result === 'number' ? [result, []] : [0, [result]];
    const cookie = header.subarray(8, 16);
    peer.send(Buffer.concat([encodeUint32s(nbd.SIMPLE_REPLY_MAGIC, error), cookie, ...data]));
  }
}
