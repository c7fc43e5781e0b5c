import fs from 'node:fs';
import { assert } from '../../core/base/assert.ts';
import { ERRNO } from '../../core/base/errno.ts';
import { sectorsToBytes } from '../../core/base/units.ts';
import type { Bio } from '../../core/block/bio.ts';
import { REQ_OP } from '../../core/block/op.ts';
import { allocateAligned } from '../os/aligned-memory.ts';

/** preadv and pwritev take no more pieces at once (IOV_MAX); the rest goes into the next call. */
const IOV_MAX = 1024;

/** A read may be interrupted any number of times; a bug must not become an endless loop. */
const MAX_INTERRUPTIONS = 100;

type TransferDone = (error: NodeJS.ErrnoException | null, bytes: number) => void;

/**
 * How far one READ or WRITE has come. The kernel may move less than was asked for; the transfer
 * goes on where it stopped until all is moved or an error says why not.
 */
export class Transfer {
  private doneBytes = 0;
  private interruptions = 0;
  /** The pieces of one call. Kept between calls for its storage only. */
  private readonly views: Uint8Array[] = [];
  private readonly isDirect: boolean;
  /** What O_DIRECT reads into and writes from: Node cannot tell where its own memory begins. */
  private bounceBuffer: Uint8Array | null = null;

  /** `isDirect`: the descriptor has O_DIRECT. */
  constructor(isDirect: boolean) {
    this.isDirect = isDirect;
  }

  begin(bio: Bio): void {
    this.doneBytes = 0;
    this.interruptions = 0;
    if (!this.isDirect) return;
    const bytes = sectorsToBytes(bio.sectors);
    if (this.bounceBuffer === null || this.bounceBuffer.length < bytes)
      this.bounceBuffer = allocateAligned(bytes);
    if (bio.op === REQ_OP.WRITE) copyBounceBuffer(bio, this.bounceBuffer);
  }

  /** Starts the next call on a thread of libuv's. */
  start(fd: number, bio: Bio, done: TransferDone): void {
    const position = sectorsToBytes(bio.sector) + this.doneBytes;
    const read = bio.op === REQ_OP.READ;
    if (this.bounceBuffer !== null) {
      const { bounceBuffer, doneBytes } = this;
      const length = sectorsToBytes(bio.sectors) - doneBytes;
      if (read) fs.read(fd, bounceBuffer, doneBytes, length, position, done);
      else fs.write(fd, bounceBuffer, doneBytes, length, position, done);
      return;
    }
    const vec = bio.vecs[0];
    if (bio.vecCount === 1 && vec !== undefined) {
      const offset = vec.offset + this.doneBytes;
      const length = sectorsToBytes(bio.sectors) - this.doneBytes;
      if (read) fs.read(fd, vec.page, offset, length, position, done);
      else fs.write(fd, vec.page, offset, length, position, done);
      return;
    }
    this.collectViews(bio);
    if (read) fs.readv(fd, this.views, position, done);
    else fs.writev(fd, this.views, position, done);
  }

  /** A call has moved `bytes`. True: go on. */
  advance(bio: Bio, bytes: number): boolean {
    this.doneBytes += bytes;
    assert(this.doneBytes <= sectorsToBytes(bio.sectors), 'more bytes transferred than requested');
    if (this.doneBytes < sectorsToBytes(bio.sectors)) return true;
    if (this.bounceBuffer !== null && bio.op === REQ_OP.READ)
      copyBounceBuffer(bio, this.bounceBuffer);
    return false;
  }

  /** Whether a call that failed with `errno` is to be made again. */
  mayRetry(errno: number): boolean {
    if (errno !== ERRNO.EINTR && errno !== ERRNO.EAGAIN) return false;
    this.interruptions += 1;
    return this.interruptions <= MAX_INTERRUPTIONS;
  }

  /** The bio's pieces from `doneBytes` on, as views. */
  private collectViews(bio: Bio): void {
    let skipBytes = this.doneBytes;
    let remainingBytes = sectorsToBytes(bio.sectors) - this.doneBytes;
    this.views.length = 0;
    for (let i = 0; remainingBytes > 0 && this.views.length < IOV_MAX; i += 1) {
      const vec = bio.vecs[i];
      assert(
        vec !== undefined && i < bio.vecCount,
        'the memory of a bio is shorter than its range',
      );
      if (skipBytes >= vec.length) {
        skipBytes -= vec.length;
        continue;
      }
      const length = Math.min(vec.length - skipBytes, remainingBytes);
      const start = vec.offset + skipBytes;
      this.views.push(vec.page.subarray(start, start + length));
      remainingBytes -= length;
      skipBytes = 0;
    }
  }
}

/** Between a bio's pieces and memory that holds it in one: the way of its operation. */
export function copyBounceBuffer(bio: Bio, bounceBuffer: Uint8Array): void {
  const isRead = bio.op === REQ_OP.READ;
  const bytes = sectorsToBytes(bio.sectors);
  let offset = 0;
  for (let i = 0; offset < bytes; i += 1) {
    const vec = bio.vecs[i];
    assert(vec !== undefined && i < bio.vecCount, 'the memory of a bio is shorter than its range');
    const length = Math.min(vec.length, bytes - offset);
    const segment = vec.page.subarray(vec.offset, vec.offset + length);
    if (isRead) segment.set(bounceBuffer.subarray(offset, offset + length));
    else bounceBuffer.set(segment, offset);
    offset += length;
  }
}
