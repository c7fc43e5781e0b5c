// Presents a file to the kernel's NBD client as a SATA disk, which has neither FUA nor WRITE ZEROES.
// The data is transferred at once, but a disk model can delay the reply.
import { once } from 'node:events';
import { fstatSync, readSync, writeSync } from 'node:fs';
import { createServer, type Socket } from 'node:net';

import { assert } from '../../../core/base/assert.ts';
import { COMMAND, HANDSHAKE_FLAG, MAGIC, OPTION, OPTION_MAGIC } from '../../../core/nbd/proto.ts';
import { OPTION_REPLY_MAGIC, REPLY, SIMPLE_REPLY_MAGIC } from '../../../core/nbd/proto.ts';
import { INFO, SIZE, TRANSMISSION_FLAG } from '../../../core/nbd/proto.ts';
import { readRequest, RequestHeader } from '../../../core/nbd/wire.ts';
import { FALLOC_FL, systemCalls } from '../../../daemon/host/os/syscalls.ts';
import { encodeUint32s } from '../../support/nbd/messages.ts';
import type { DiskKind, DiskModel, DiskRequest } from './disk-model.ts';

const OPS = new Map<number, DiskRequest['op']>([
  [COMMAND.READ, 'read'],
  [COMMAND.WRITE, 'write'],
  [COMMAND.FLUSH, 'flush'],
  [COMMAND.TRIM, 'discard'],
]);

/** Both are larger than any piece that a socket delivers. */
const ZEROS = Buffer.alloc(2 ** 20);
const SCRATCH = Buffer.alloc(2 ** 20);

/** The server for one connection. */
export class NbdDisk {
  /** While this is null, requests complete at once. */
  model: DiskModel | null = null;
  private readonly fd: number;
  private readonly kind: DiskKind;
  private socket: Socket | null = null;
  private isHandling = false;

  constructor(fd: number, kind: DiskKind) {
    this.fd = fd;
    this.kind = kind;
  }

  /** True while a request has not reached the model yet, or a reply has not reached the kernel. */
  get isBusy(): boolean {
    return this.isHandling || (this.socket?.writableLength ?? 0) > 0;
  }

  get receivedBytes(): number {
    return this.socket?.bytesRead ?? 0;
  }

  /** Listens on a Unix socket until a client has connected, and serves that client in the background. */
  async listen(path: string): Promise<void> {
    const server = createServer((socket) => {
      server.close();
      this.socket = socket;
      void this.serve(socket);
    });
    await once(server.listen(path), 'listening');
  }

  /** Stores a payload piece by piece, because collecting it in memory is slow in the guest. */
  private async serve(socket: Socket): Promise<void> {
    await this.negotiate(socket);
    const header = new RequestHeader();
    const headerBytes = Buffer.alloc(SIZE.REQUEST);
    /** The received bytes of the current request, including its header. */
    let position = 0;
    let payloadBytes = 0;
    for await (const received of socket) {
      this.isHandling = true;
      for (let rest = received as Buffer; rest.length > 0;) {
        const isHeader = position < SIZE.REQUEST;
        const piece = rest.subarray(0, SIZE.REQUEST + (isHeader ? 0 : payloadBytes) - position);
        if (isHeader) piece.copy(headerBytes, position);
        else this.store(piece, header.offset + position - SIZE.REQUEST);
        rest = rest.subarray(piece.length);
        position += piece.length;
        if (position === SIZE.REQUEST) {
          assert(readRequest(new DataView(headerBytes.buffer), 0, header), 'wrong magic number');
          payloadBytes = header.type === COMMAND.WRITE ? header.lengthBytes : 0;
        }
        if (position === SIZE.REQUEST + payloadBytes) {
          await this.handle(socket, header);
          position = 0;
        }
      }
      this.isHandling = false;
    }
  }

  /** Writes to the file. Zeros do not fill its holes, because the file is in the guest's memory. */
  private store(data: Buffer, offsetBytes: number): void {
    if (data.equals(ZEROS.subarray(0, data.length))) {
      readSync(this.fd, SCRATCH, 0, data.length, offsetBytes);
      if (data.equals(SCRATCH.subarray(0, data.length))) return;
    }
    writeSync(this.fd, data, 0, data.length, offsetBytes);
  }

  /** Performs the fixed newstyle handshake with nbd-client, whose only option is NBD_OPT_GO. */
  private async negotiate(socket: Socket): Promise<void> {
    socket.write(encodeUint32s(MAGIC.HIGH, MAGIC.LOW, OPTION_MAGIC.HIGH, OPTION_MAGIC.LOW));
    socket.write(Uint8Array.of(0, HANDSHAKE_FLAG.FIXED_NEWSTYLE));
    assert((await receiveOption(socket)) === OPTION.GO, 'the client did not send NBD_OPT_GO');
    const { HAS_FLAGS, SEND_FLUSH, SEND_TRIM } = TRANSMISSION_FLAG;
    const info = Buffer.alloc(12);
    info.writeUInt16BE(INFO.EXPORT);
    info.writeBigUInt64BE(BigInt(fstatSync(this.fd).size), 2);
    info.writeUInt16BE(HAS_FLAGS | SEND_FLUSH | (this.kind.discardMs === null ? 0 : SEND_TRIM), 10);
    const prefix = [OPTION_REPLY_MAGIC.HIGH, OPTION_REPLY_MAGIC.LOW, OPTION.GO];
    socket.write(Buffer.concat([encodeUint32s(...prefix, REPLY.INFO, info.length), info]));
    socket.write(encodeUint32s(...prefix, REPLY.ACK, 0));
  }

  private async handle(socket: Socket, header: RequestHeader): Promise<void> {
    const { type, offset: offsetBytes, lengthBytes, cookieHigh, cookieLow } = header;
    if (type === COMMAND.DISC) return void socket.end();
    const op = OPS.get(type);
    assert(op !== undefined, 'the kernel sent a command that the disk does not offer');
    const data = Buffer.allocUnsafe(op === 'read' ? lengthBytes : 0);
    if (op === 'read') readSync(this.fd, data, 0, lengthBytes, offsetBytes);
    else if (op === 'discard') await punchHole(this.fd, offsetBytes, lengthBytes);
    const reply = encodeUint32s(SIMPLE_REPLY_MAGIC, 0, cookieHigh, cookieLow);
    const onDone = (): void => {
      socket.cork();
      socket.write(reply);
      socket.write(data);
      socket.uncork();
    };
    if (this.model === null) onDone();
    else this.model.enqueue({ op, offsetBytes, lengthBytes, onDone });
  }
}

/** Receives the client's flags and its first option, and returns the option's type. */
async function receiveOption(socket: Socket): Promise<number> {
  let received = Buffer.alloc(0);
  for await (const bytes of socket.iterator({ destroyOnReturn: false })) {
    received = Buffer.concat([received, bytes as Buffer]);
    // The flags and the option's magic number have 12 bytes. The type, the length and the data follow.
    if (received.length >= 20 && received.length >= 20 + received.readUInt32BE(16)) break;
  }
  return received.readUInt32BE(12);
}

async function punchHole(fd: number, offsetBytes: number, lengthBytes: number): Promise<void> {
  const mode = FALLOC_FL.PUNCH_HOLE | FALLOC_FL.KEEP_SIZE;
  const errno = await new Promise((done) =>
    systemCalls().fallocateAsync(fd, mode, offsetBytes, lengthBytes, done),
  );
  assert(errno === 0, 'cannot punch a hole');
}
