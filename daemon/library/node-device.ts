/*
 * The block device of the library `dmiod/node`. It uses only node:fs, whereas the daemon's `FileDevice`
 * needs native code and cannot serve a synchronous call.
 *
 * A bio normally runs in the thread pool of Node.js. A bio with the SYNC flag runs on the calling thread,
 * because its caller blocks and cannot run the pool's callbacks (rule 12 in core/dm-io/README.md).
 *
 * After a failed writeback, Linux drops the dirty pages and reports the error once to each open file
 * description. Two rules keep a flush from reporting such data as durable:
 *
 * 1. After one sync has failed, every FLUSH and FUA write fails.
 * 2. A description runs one sync at a time, because a concurrent sync could consume the error. The
 *    calling thread cannot wait for the pool, so it has a description of its own.
 */
import fs from 'node:fs';
import { promisify } from 'node:util';
import { ERRNO, toErrno } from '../../core/base/errno.ts';
import { SECTOR_SIZE, sectorsToBytes } from '../../core/base/units.ts';
import type { Bio } from '../../core/block/bio.ts';
import { bioError, type BlockDevice } from '../../core/block/device.ts';
import { DEFAULT_LIMITS, type QueueLimits } from '../../core/block/limits.ts';
import { Loop } from '../../core/block/loop.ts';
import { hasData, REQ_FLAG, REQ_OP } from '../../core/block/op.ts';
import { needsSync } from '../../core/block/sync-error-latch.ts';

/** The loop of all devices that `openDevice` returns. The event loop of Node.js drives it. */
export const loop: Loop = new Loop({
  wake: () => setImmediate(() => loop.run()),
  block: () => false,
});

const readv = promisify(fs.readv);
const writev = promisify(fs.writev);
const fstat = promisify(fs.fstat);
const fdatasync = promisify(fs.fdatasync);

interface OpenedDevice {
  readonly path: string;
  readonly sizeBytes: number;
  readonly readOnly: boolean;
  readonly isCharacterDevice: boolean;
  /** The description for the thread pool. */
  readonly fd: number;
  /** The description for bios with the SYNC flag. */
  readonly blockingFd: number;
}

/**
 * An open file or disk, accessed through the page cache. DISCARD and WRITE_ZEROES fail with EOPNOTSUPP.
 *
 * If a file ends within a sector, the rest of that sector reads as zeros, and a write of anything else
 * to it fails with EIO. Such a file can therefore be copied without changing its size.
 */
export class NodeDevice implements BlockDevice {
  readonly loop = loop;
  readonly name: string;
  readonly sizeBytes: number;
  readonly sectors: number;
  readonly limits: QueueLimits;
  private readonly opened: OpenedDevice;
  private isClosed = false;
  private biosInPool = 0;
  /** The errno of the first sync that failed, or 0. */
  private syncErrno = 0;
  /** Resolves when the syncs that are queued for the thread pool have ended. */
  private syncQueue = Promise.resolve();

  constructor(opened: OpenedDevice) {
    this.opened = opened;
    this.name = opened.path;
    this.sizeBytes = opened.sizeBytes;
    this.sectors = Math.ceil(opened.sizeBytes / SECTOR_SIZE);
    this.limits = {
      ...DEFAULT_LIMITS,
      maxDiscardSectors: 0,
      maxWriteZeroesSectors: 0,
      discardZeroes: false,
      flushMayReturnEnospc: true,
      readOnly: opened.readOnly,
    };
  }

  submit(bio: Bio): void {
    const errno = this.isClosed ? ERRNO.EBADF : bioError(this, bio);
    if (errno !== 0) complete(bio, errno);
    else if ((bio.flags & REQ_FLAG.SYNC) !== 0) complete(bio, this.performBlocking(bio));
    else {
      this.biosInPool += 1;
      void this.performInPool(bio).then((result) => {
        this.biosInPool -= 1;
        complete(bio, result);
        this.releaseIfUnused();
      });
    }
  }

  /** Closes the device without flushing it. Bios in flight still complete, and later ones fail with EBADF. */
  close(): void {
    if (this.isClosed) return;
    this.isClosed = true;
    this.releaseIfUnused();
  }

  private releaseIfUnused(): void {
    if (!this.isClosed || this.biosInPool > 0) return;
    fs.closeSync(this.opened.blockingFd);
    fs.closeSync(this.opened.fd);
  }

  /**
   * Throws if another program has truncated the file. A write would extend the file again, and the lost
   * data would then read as zeros without an error.
   */
  private checkNotTruncated(stats: fs.Stats): void {
    if (stats.isFile() && stats.size < this.sizeBytes) throw new Error('the file has shrunk');
  }

  /** Performs a valid bio on the calling thread, and returns 0 or an errno. */
  private performBlocking(bio: Bio): number {
    const { blockingFd, isCharacterDevice } = this.opened;
    const call = bio.op === REQ_OP.READ ? fs.readvSync : fs.writevSync;
    try {
      if (bio.op === REQ_OP.WRITE) this.checkNotTruncated(fs.fstatSync(blockingFd));
      for (const rest = new RemainingData(bio, this.sizeBytes); rest.buffers.length > 0;)
        rest.advance(call(blockingFd, rest.buffers, rest.positionBytes));
    } catch (error) {
      return toErrno(error);
    }
    if (!needsSync(bio) || isCharacterDevice) return 0;
    try {
      fs.fdatasyncSync(blockingFd);
    } catch (error) {
      this.syncErrno ||= toErrno(error);
    }
    return this.syncErrno;
  }

  /** Performs a valid bio in the thread pool, and resolves with 0 or an errno. */
  private async performInPool(bio: Bio): Promise<number> {
    const { fd, isCharacterDevice } = this.opened;
    try {
      if (bio.op === REQ_OP.WRITE) this.checkNotTruncated(await fstat(fd));
      for (const rest = new RemainingData(bio, this.sizeBytes); rest.buffers.length > 0;) {
        const { buffers, positionBytes } = rest;
        if (bio.op === REQ_OP.READ)
          rest.advance((await readv(fd, buffers, positionBytes)).bytesRead);
        else rest.advance((await writev(fd, buffers, positionBytes)).bytesWritten);
      }
    } catch (error) {
      return toErrno(error);
    }
    if (!needsSync(bio) || isCharacterDevice) return 0;
    this.syncQueue = this.syncQueue
      .then(() => fdatasync(fd))
      .catch((error: unknown) => {
        this.syncErrno ||= toErrno(error);
      });
    await this.syncQueue;
    return this.syncErrno;
  }
}

/** The part of a bio's data that has not been transferred yet. A system call may transfer only some of it. */
class RemainingData {
  buffers: Uint8Array[];
  positionBytes: number;

  /** @throws Error if a write has data beyond `sizeBytes`, in the incomplete last sector of a file */
  constructor(bio: Bio, sizeBytes: number) {
    this.positionBytes = sectorsToBytes(bio.sector);
    const memory = bio.vecs
      .slice(0, bio.vecCount)
      .map(({ page, offset, length }) => page.subarray(offset, offset + length));
    const { head: data } = splitBuffers(memory, hasData(bio.op) ? sectorsToBytes(bio.sectors) : 0);
    const { head, tail } = splitBuffers(data, sizeBytes - this.positionBytes);
    this.buffers = head;
    for (const padding of tail) {
      if (bio.op === REQ_OP.READ) padding.fill(0);
      else if (padding.some((byte) => byte !== 0)) throw new Error('the file is too small');
    }
  }

  /** @throws Error if `bytes` is 0, which happens if the device has shrunk since it was opened */
  advance(bytes: number): void {
    if (bytes === 0) throw new Error('the device has shrunk');
    this.buffers = splitBuffers(this.buffers, bytes).tail;
    this.positionBytes += bytes;
  }
}

/** Returns views of the first `headBytes` of the buffers and of the remainder. */
function splitBuffers(
  buffers: readonly Uint8Array[],
  headBytes: number,
): Record<'head' | 'tail', Uint8Array[]> {
  const head = [];
  const tail = [];
  let leftBytes = headBytes;
  for (const buffer of buffers) {
    if (leftBytes > 0) head.push(buffer.subarray(0, leftBytes));
    if (leftBytes < buffer.length) tail.push(buffer.subarray(Math.max(0, leftBytes)));
    leftBytes -= buffer.length;
  }
  return { head, tail };
}

function complete(bio: Bio, errno: number): void {
  bio.error = errno;
  loop.defer(bio);
}
