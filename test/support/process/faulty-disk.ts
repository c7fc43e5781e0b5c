// A disk that a test can break. The test serves its content, which reaches the daemon as a loop device
// through NBD and nbdfuse. The test must therefore never block its event loop while a disk is in use.
// The content is in a file, because large buffers would make each fork() of the test slow.
import { once } from 'node:events';
import {
  closeSync,
  fstatSync,
  mkdtempSync,
  openSync,
  readSync,
  rmSync,
  symlinkSync,
  writeSync,
} from 'node:fs';
import { createServer, type Socket } from 'node:net';

import { COMMAND, MAGIC, NBD_ERROR, SIZE, TRANSMISSION_FLAG } from '../../../core/nbd/proto.ts';
import { readRequest, RequestHeader, writeSimpleReply } from '../../../core/nbd/wire.ts';
import { mountExport } from './faulty-leg.ts';
import { runOrThrow } from './run.ts';

const SECTOR_BYTES = 512;
const EMPTY = new Uint8Array(0);
/** The greeting of the oldstyle handshake, which needs no negotiation (NBD specification). */
const OLDSTYLE = { BYTES: 152, MAGIC: 0x00420281861253n } as const;

/** A disk with a volatile write cache. Needs 'FUSE' and 'loop devices'. */
export class FaultyDisk {
  /** A link to the loop device, which like those in /dev/disk/by-id does not depend on the device's number. */
  path = '';
  /** The open image file, or null after `close`. */
  private fd: number | null;
  /** All requests fail once the disk has accepted this many further bytes. */
  private lifetimeBytes = Infinity;
  private failingReads = 0;
  /** The offsets of the sectors that cannot be read until they are written. */
  private readonly badOffsets = new Set<number>();
  /** What the writes since the last flush have overwritten, oldest first. */
  private readonly overwritten: { readonly offset: number; readonly data: Buffer }[] = [];
  private readonly server = createServer((socket) => this.serve(socket)).unref();

  /** `image` is an existing file with the content. */
  constructor(image: string) {
    this.fd = openSync(image, 'r+');
  }

  /** Makes the disk available at `path`. */
  async connect(path: string): Promise<this> {
    const dir = mkdtempSync(`${path}-`);
    await once(this.server.listen(`${dir}/socket`), 'listening');
    const file = await mountExport(`${dir}/socket`, `${dir}/fuse`);
    const loop = await runOrThrow('losetup', ['--find', '--show', '--direct-io=on', file]);
    symlinkSync(loop.trim(), path);
    this.path = path;
    return this;
  }

  async close(): Promise<void> {
    await runOrThrow('losetup', ['--detach', this.path]);
    rmSync(this.path);
    this.server.close();
    if (this.fd !== null) closeSync(this.fd);
    this.fd = null;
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

  /** Changes the content without the knowledge of the disk's user. */
  overwrite(offset: number, data: Uint8Array): void {
    if (this.fd !== null) writeSync(this.fd, data, 0, data.length, offset);
  }

  /** Undoes the writes since the last flush. */
  losePower(): void {
    for (const { offset, data } of this.overwritten.splice(0).reverse())
      this.overwrite(offset, data);
  }

  private serve(socket: Socket): void {
    const greeting = Buffer.alloc(OLDSTYLE.BYTES);
    greeting.writeUInt32BE(MAGIC.HIGH, 0);
    greeting.writeUInt32BE(MAGIC.LOW, 4);
    greeting.writeBigUInt64BE(OLDSTYLE.MAGIC, 8);
    greeting.writeBigUInt64BE(BigInt(this.fd === null ? 0 : fstatSync(this.fd).size), 16);
    greeting.writeUInt32BE(TRANSMISSION_FLAG.HAS_FLAGS | TRANSMISSION_FLAG.SEND_FLUSH, 24);
    socket.unref().on('error', () => socket.destroy());
    socket.write(greeting);
    let header: RequestHeader | null = null;
    socket.on('readable', () => {
      while ((header ??= readHeader(socket)) !== null) {
        const { type, cookieHigh, cookieLow, lengthBytes } = header;
        if (type === COMMAND.DISC) return void socket.end();
        const payload =
          type === COMMAND.WRITE ? (socket.read(lengthBytes) as Buffer | null) : EMPTY;
        if (payload === null) return;
        const data = this.execute(header, payload);
        header = null;
        const reply = new Uint8Array(SIZE.SIMPLE_REPLY);
        const error = data === null ? NBD_ERROR.EIO : 0;
        writeSimpleReply(new DataView(reply.buffer), 0, error, cookieHigh, cookieLow);
        socket.write(Buffer.concat(data === null ? [reply] : [reply, data]));
      }
    });
  }

  /** Returns the payload of the reply, or null if the request fails. */
  private execute(header: RequestHeader, payload: Uint8Array): Uint8Array | null {
    const { type, offset, lengthBytes } = header;
    if (this.fd === null || this.lifetimeBytes <= 0) return null;
    if (type === COMMAND.READ && this.failingReads > 0) {
      this.failingReads -= 1;
      return null;
    }
    const range = Buffer.allocUnsafe(lengthBytes);
    readSync(this.fd, range, 0, lengthBytes, offset);
    const bad = [...this.badOffsets].filter(
      (at) => at + SECTOR_BYTES > offset && at < offset + lengthBytes,
    );
    if (type === COMMAND.READ) return bad.length === 0 ? range : null;
    if (type === COMMAND.FLUSH) this.overwritten.length = 0;
    if (type === COMMAND.WRITE) {
      this.overwritten.push({ offset, data: range });
      this.overwrite(offset, payload);
      for (const at of bad) this.badOffsets.delete(at);
      this.lifetimeBytes -= lengthBytes;
    }
    return EMPTY;
  }
}

/** Returns the header of the next request, or null if it has not arrived yet. */
function readHeader(socket: Socket): RequestHeader | null {
  const bytes = socket.read(SIZE.REQUEST) as Buffer | null;
  if (bytes?.length !== SIZE.REQUEST) return null;
  const header = new RequestHeader();
  if (!readRequest(new DataView(bytes.buffer), bytes.byteOffset, header))
    throw new Error('received a request with a wrong magic number');
  return header;
}
