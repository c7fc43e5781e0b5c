// A disk that a test can break. Its content is in the test's memory, and reaches the daemon as a loop device
// through NBD and nbdfuse. The test must therefore never block its event loop while a disk is in use.
import { once } from 'node:events';
import { createServer, type Socket } from 'node:net';

import { COMMAND, MAGIC, NBD_ERROR, SIZE, TRANSMISSION_FLAG } from '../../../core/nbd/proto.ts';
import { writeSimpleReply } from '../../../core/nbd/wire.ts';
import { RequestReader, type ReceivedRequest } from '../nbd/request-reader.ts';
import { mountExport } from './faulty-leg.ts';
import { runOrThrow } from './run.ts';

const SECTOR_BYTES = 512;
/** The greeting of the oldstyle handshake, which needs no negotiation (NBD specification). */
const OLDSTYLE = { BYTES: 152, MAGIC: 0x00420281861253n } as const;

/** A disk with a volatile write cache. Needs 'FUSE' and 'loop devices'. */
export class FaultyDisk {
  /** The loop device. */
  path = '';
  content: Buffer;
  /** All requests fail once the disk has accepted this many further bytes. */
  private lifetimeBytes = Infinity;
  private failingReads = 0;
  /** The offsets of the sectors that cannot be read until they are written. */
  private readonly badOffsets = new Set<number>();
  /** What the writes since the last flush have overwritten, oldest first. */
  private readonly overwritten: { readonly offset: number; readonly data: Buffer }[] = [];
  private readonly server = createServer((socket) => this.serve(socket)).unref();

  constructor(sizeBytes: number) {
    this.content = Buffer.alloc(sizeBytes);
  }

  /** `prefix` starts the paths of the socket and the mount point. */
  async connect(prefix: string): Promise<this> {
    await once(this.server.listen(`${prefix}.sock`), 'listening');
    const file = await mountExport(`${prefix}.sock`, prefix);
    this.path = (await runOrThrow('losetup', ['--find', '--show', '--direct-io=on', file])).trim();
    return this;
  }

  async close(): Promise<void> {
    await runOrThrow('losetup', ['--detach', this.path]);
    this.server.close();
    // Dozens of closed disks would make each fork() of the test slow.
    this.content = Buffer.alloc(0);
    this.overwritten.length = 0;
  }

  fail(afterBytes = 0): void {
    this.lifetimeBytes = afterBytes;
  }

  /** Fails the next `count` reads. */
  failReads(count: number): void {
    this.failingReads = count;
  }

  recover(): void {
    this.lifetimeBytes = Infinity;
  }

  damageSector(offset: number): void {
    this.badOffsets.add(offset);
  }

  /** Undoes the writes since the last flush. */
  losePower(): void {
    for (const { offset, data } of this.overwritten.splice(0).reverse())
      this.content.set(data, offset);
  }

  private serve(socket: Socket): void {
    const greeting = Buffer.alloc(OLDSTYLE.BYTES);
    greeting.writeUInt32BE(MAGIC.HIGH, 0);
    greeting.writeUInt32BE(MAGIC.LOW, 4);
    greeting.writeBigUInt64BE(OLDSTYLE.MAGIC, 8);
    greeting.writeBigUInt64BE(BigInt(this.content.length), 16);
    greeting.writeUInt32BE(TRANSMISSION_FLAG.HAS_FLAGS | TRANSMISSION_FLAG.SEND_FLUSH, 24);
    socket.unref().on('error', () => socket.destroy());
    socket.write(greeting);
    const reader = new RequestReader();
    socket.on('data', (bytes: Buffer) => {
      for (const request of reader.feed(bytes)) {
        const { type, cookieHigh, cookieLow } = request.header;
        if (type === COMMAND.DISC) return void socket.end();
        const data = this.execute(request);
        const reply = new Uint8Array(SIZE.SIMPLE_REPLY);
        const error = data === null ? NBD_ERROR.EIO : 0;
        writeSimpleReply(new DataView(reply.buffer), 0, error, cookieHigh, cookieLow);
        socket.write(Buffer.concat(data === null ? [reply] : [reply, data]));
      }
    });
  }

  /** Returns the payload of the reply, or null if the request fails. */
  private execute({ header, payload }: ReceivedRequest): Uint8Array | null {
    const { type, offset, lengthBytes } = header;
    if (this.lifetimeBytes <= 0) return null;
    if (type === COMMAND.READ && this.failingReads > 0) {
      this.failingReads -= 1;
      return null;
    }
    const range = this.content.subarray(offset, offset + lengthBytes);
    const bad = [...this.badOffsets].filter(
      (at) => at + SECTOR_BYTES > offset && at < offset + lengthBytes,
    );
    if (type === COMMAND.READ) return bad.length === 0 ? range : null;
    if (type === COMMAND.FLUSH) this.overwritten.length = 0;
    if (type === COMMAND.WRITE) {
      this.overwritten.push({ offset, data: Buffer.from(range) });
      range.set(payload);
      for (const at of bad) this.badOffsets.delete(at);
      this.lifetimeBytes -= lengthBytes;
    }
    return new Uint8Array(0);
  }
}
