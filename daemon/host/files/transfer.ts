/*
 * Transfers the data of a READ or WRITE bio with Node's fs functions, on behalf of file-device.ts.
 * A bio's memory is a list of segments (`vecs`).
 */

import fs from 'node:fs';
import { assert } from '../../../core/base/assert.ts';
import { sectorsToBytes } from '../../../core/base/units.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { allocateAligned } from '../os/aligned-memory.ts';

/**
 * The maximum number of segments for preadv(2) and pwritev(2). Further segments go into the next
 * call.
 */
const IOV_MAX = 1024;

type TransferDone = (error: NodeJS.ErrnoException | null, bytes: number) => void;

/**
 * Tracks the progress of one READ or WRITE. The kernel may transfer fewer bytes than requested, so
 * the caller alternates `start` and `advance` until all bytes are transferred or an error occurs.
 */
export class Transfer {
  private doneBytes = 0;
  /** The segments of the current call. The array is reused to avoid reallocating it. */
  private readonly views: Uint8Array[] = [];
  private isDirect = false;
  /** The page-aligned buffer for O_DIRECT, needed because Node does not align ordinary buffers. */
  private bounceBuffer: Uint8Array | null = null;

  /** `isDirect` is true if the descriptor has O_DIRECT. */
  begin(bio: Bio, isDirect: boolean): void {
    this.doneBytes = 0;
    this.isDirect = isDirect;
    if (!isDirect) return;
    const bytes = sectorsToBytes(bio.sectors);
    if (this.bounceBuffer === null || this.bounceBuffer.length < bytes)
      this.bounceBuffer = allocateAligned(bytes);
    if (bio.op === REQ_OP.WRITE) copyBounceBuffer(bio, this.bounceBuffer);
  }

  /** Starts a system call for the remaining bytes on libuv's thread pool. */
  start(fd: number, bio: Bio, done: TransferDone): void {
    const position = sectorsToBytes(bio.sector) + this.doneBytes;
    const read = bio.op === REQ_OP.READ;
    const { bounceBuffer, doneBytes } = this;
    if (this.isDirect && bounceBuffer !== null) {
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

  /**
   * Records that a call transferred `bytes`, and returns true if more bytes remain. At the end of
   * an O_DIRECT read, copies the data from the bounce buffer into the bio.
   */
  advance(bio: Bio, bytes: number): boolean {
    this.doneBytes += bytes;
    assert(this.doneBytes <= sectorsToBytes(bio.sectors), 'more bytes transferred than requested');
    if (this.doneBytes < sectorsToBytes(bio.sectors)) return true;
    if (this.isDirect && this.bounceBuffer !== null && bio.op === REQ_OP.READ)
      copyBounceBuffer(bio, this.bounceBuffer);
    return false;
  }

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

/**
 * Copies a contiguous bounce buffer into the bio's segments for a READ, and the reverse for a
 * WRITE.
 */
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
