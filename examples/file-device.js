// Shows how to use dmiod/core, a user-space implementation of the kernel's dm-io, with files. The
// library needs a completion loop, which runs the callbacks of finished requests, and objects that
// implement `BlockDevice`. This module builds the loop on the Node.js event loop and the device on
// node:fs.
//
// A bio (one I/O request) normally runs in the Node.js thread pool, concurrently with other bios. A
// bio with the SYNC flag runs immediately on the calling thread, because the caller waits for the
// result and cannot run the thread pool's callbacks meanwhile.
import * as fs from 'node:fs';
import { bioError, DEFAULT_LIMITS, ERRNO, Loop, MAX_SECTORS, REQ_FLAG, REQ_OP } from 'dmiod/core';

/**
 * Creates a loop that delivers completions through setImmediate. The loop refuses to block while it
 * waits for I/O, because thread-pool I/O cannot complete while the main thread is blocked.
 */
export function makeLoop() {
  const loop = new Loop({ wake: () => setImmediate(() => loop.run()), block: () => false });
  return loop;
}

/**
 * Returns the size of a file or block device in bytes. A character device, such as /dev/null, has
 * an infinite size.
 */
function getSizeBytes(stat) {
  if (stat.isCharacterDevice()) return Infinity;
  if (!stat.isBlockDevice()) return stat.size;
  const [major, minor] = [
    (stat.rdev >> 8) & 0xfff,
    (stat.rdev & 0xff) | ((stat.rdev >> 12) & ~0xff),
  ];
  return 512 * Number(fs.readFileSync(`/sys/dev/block/${major}:${minor}/size`, 'ascii'));
}

/** Converts a Node.js error, whose errno is negative, to a positive errno. Returns 0 for null. */
const toErrno = (error) => (error === null ? 0 : -error.errno || ERRNO.EIO);

/**
 * Yields [page, offset, length, file position] for each memory segment of a READ or WRITE. A WRITE
 * is truncated at byte `end`, so that a file whose size is not a multiple of 512 does not grow.
 * Yields nothing for a FLUSH.
 */
function* iterateSegments({ op, sector, sectors, vecs }, end) {
  let position = sector * 512;
  let left = op === REQ_OP.FLUSH ? 0 : sectors * 512;
  if (op === REQ_OP.WRITE) left = Math.min(left, end - position);
  for (let i = 0; left > 0; i += 1) {
    const length = Math.min(vecs[i].length, left);
    yield [vecs[i].page, vecs[i].offset, length, position];
    position += length;
    left -= length;
  }
}

/** A `BlockDevice` backed by a file, a block device or a character device. */
export class FileDevice {
  /**
   * Opens `path`. A new or empty file may grow to `growTo` bytes. Any other file keeps its size.
   */
  constructor(loop, path, flags, growTo = 0) {
    this.loop = loop;
    this.name = path;
    this.fd = fs.openSync(path, flags, 0o666);
    this.stat = fs.fstatSync(this.fd);
    const isNew = this.stat.isFile() && this.stat.size === 0;
    this.bytes = isNew ? growTo : getSizeBytes(this.stat);
    this.sectors = Math.min(Math.ceil(this.bytes / 512), MAX_SECTORS);
    // DISCARD and WRITE_ZEROES are not implemented. With limits of 0, dm-io fails them with
    // EOPNOTSUPP.
    const none = { maxDiscardSectors: 0, maxWriteZeroesSectors: 0, discardZeroes: false };
    this.limits = { ...DEFAULT_LIMITS, ...none, readOnly: flags === 'r' };
  }

  /**
   * Starts a bio, or completes an invalid bio with an error. A bio with the SYNC flag is performed
   * before this method returns.
   */
  submit(bio) {
    const error = bioError(this, bio);
    if (error !== 0) this.complete(bio, error);
    else if ((bio.flags & REQ_FLAG.SYNC) !== 0) this.performNow(bio);
    else this.transferNext(bio, iterateSegments(bio, this.bytes));
  }

  /**
   * Completes a bio through the loop, because a device must never complete a bio inside `submit`.
   */
  complete(bio, error) {
    bio.error = error;
    this.loop.defer(bio);
  }

  /**
   * Transfers the next segment. After the last segment, syncs the file if necessary and completes
   * the bio.
   */
  transferNext(bio, segments) {
    const { value, done } = segments.next();
    if (!done) this.transferSegment(bio, segments, ...value);
    else if (!this.needsFsync(bio)) this.complete(bio, 0);
    else fs.fsync(this.fd, (error) => this.complete(bio, toErrno(error)));
  }

  /**
   * Transfers one segment asynchronously, retrying the rest after a short read or write, and then
   * goes on to the next segment. A read past the end of the file returns zeros. An error completes
   * the bio, and a write that makes no progress counts as EIO.
   */
  transferSegment(bio, segments, page, offset, length, position) {
    const step = bio.op === REQ_OP.READ ? fs.read : fs.write;
    step(this.fd, page, offset, length, position, (error, count) => {
      if (error !== null) this.complete(bio, toErrno(error));
      else if (count === length) this.transferNext(bio, segments);
      else if (count > 0) {
        this.transferSegment(bio, segments, page, offset + count, length - count, position + count);
      } else if (bio.op === REQ_OP.READ) {
        page.fill(0, offset, offset + length); // Past the end of the file, read zeros.
        this.transferNext(bio, segments);
      } else this.complete(bio, ERRNO.EIO);
    });
  }

  /**
   * Performs the whole bio, including any fsync, on the calling thread, and then completes the bio
   * through the loop. A read past the end of the file returns zeros.
   */
  performNow(bio) {
    const step = bio.op === REQ_OP.READ ? fs.readSync : fs.writeSync;
    try {
      for (let [page, offset, length, position] of iterateSegments(bio, this.bytes)) {
        for (let count = 1; length > 0 && count > 0; length -= count) {
          count = step(this.fd, page, offset, length, position);
          offset += count;
          position += count;
        }
        if (bio.op === REQ_OP.READ) page.fill(0, offset, offset + length);
        else if (length > 0) throw Object.assign(new Error('full'), { errno: -ERRNO.EIO });
      }
      if (this.needsFsync(bio)) fs.fsyncSync(this.fd);
      this.complete(bio, 0);
    } catch (error) {
      this.complete(bio, toErrno(error));
    }
  }

  /**
   * Returns true for a FLUSH or a FUA write, except on a character device, which cannot be synced.
   */
  needsFsync(bio) {
    const durable = bio.op === REQ_OP.FLUSH || (bio.flags & REQ_FLAG.FUA) !== 0;
    return durable && !this.stat.isCharacterDevice();
  }

  close() {
    fs.closeSync(this.fd);
  }
}

/**
 * A placeholder for a file that could not be opened. Every bio fails with the errno of the failed
 * open.
 */
export class BrokenDevice {
  constructor(loop, path, error) {
    Object.assign(this, { loop, name: path, sectors: MAX_SECTORS, limits: DEFAULT_LIMITS });
    this.errno = toErrno(error);
  }

  submit(bio) {
    bio.error = this.errno;
    this.loop.defer(bio);
  }

  close() {}
}

/**
 * Opens a file as a device. `mode` is 'r', or 'r+' to allow writes and create a missing file. If
 * the open fails, returns a `BrokenDevice` instead of throwing.
 */
export function openFile(loop, path, mode, growTo = 0) {
  try {
    const flags = mode === 'r' ? 'r' : fs.constants.O_RDWR | fs.constants.O_CREAT;
    return new FileDevice(loop, path, flags, growTo);
  } catch (error) {
    return new BrokenDevice(loop, path, error);
  }
}
