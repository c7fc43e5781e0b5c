/*
 * Finds the holes in a sparse file, in order to answer allocation queries such as
 * NBD_CMD_BLOCK_STATUS.
 */

import { REQ_OP, type ReqOp } from '../../core/block/op.ts';
import { EXTENT_FLAG, type Extent } from '../../core/block/extent.ts';
import { SECTOR_SIZE, sectorsFloor } from '../../core/base/units.ts';
import { ERRNO } from '../../core/base/errno.ts';
import { SEEK, type SystemCalls } from './syscalls.ts';

/**
 * Reports the extents of one file with SEEK_DATA and SEEK_HOLE, which normally takes one or two
 * lseek(2) calls on cached metadata. A sector that is only partly a hole counts as data. The
 * missing end of a truncated file also counts as data, so that the caller reads it and gets an
 * error instead of assuming zeros.
 *
 * SEEK_HOLE scans to the next hole, page by page on tmpfs. In a file without holes, every query
 * would scan to the end of the file, so the last data extent is cached. A stale cache can only
 * report a new hole as data, which is safe. To keep the answers precise, operations that can create
 * holes clear the cache.
 *
 * lseek(2) takes the inode's lock, which a write or fallocate holds for as long as it waits for the
 * disk. While such an operation is in flight, the file is therefore reported as data. The call can
 * still wait for a hung disk if it has to read an extent block, or if another process holds the lock.
 */
export class HoleMap {
  /** The cached data extent is the byte range [start, end). */
  private start = 0;
  private end = 0;
  private changesInFlight = 0;

  /** Records that a transfer or fallocate is about to start. */
  beginOp(op: ReqOp): void {
    if (op === REQ_OP.READ) return;
    this.changesInFlight += 1;
    if (op !== REQ_OP.WRITE) this.end = 0;
  }

  endOp(op: ReqOp): void {
    if (op !== REQ_OP.READ) this.changesInFlight -= 1;
  }

  /**
   * Stores in `run` the type (data or hole) and length of the extent at `sector`, up to `sectors`
   * long. If lseek(2) fails, the whole range is reported as data.
   */
  getAllocation(
    calls: SystemCalls,
    fd: number,
    sector: number,
    sectors: number,
    run: Extent,
  ): void {
    const start = sector * SECTOR_SIZE;
    if (start >= this.start && start < this.end) {
      run.set(Math.min(sectors, Math.ceil((this.end - start) / SECTOR_SIZE)), EXTENT_FLAG.DATA);
      return;
    }
    if (this.changesInFlight > 0) {
      run.set(sectors, EXTENT_FLAG.DATA);
      return;
    }
    const hole = queryAllocation(calls, fd, sector, sectors, run);
    if (hole <= start) return;
    this.start = start;
    this.end = hole;
  }
}

/**
 * Queries the kernel and stores the extent in `run`. For a data extent, returns the byte offset of
 * the next hole. Returns 0 if the range starts in a hole or the offset is unknown.
 */
function queryAllocation(
  calls: SystemCalls,
  fd: number,
  sector: number,
  sectors: number,
  run: Extent,
): number {
  const start = sector * SECTOR_SIZE;
  const end = start + sectors * SECTOR_SIZE;
  const data = seekData(calls, fd, start);
  if (data > start) {
    const hole = sectorsFloor(Math.min(data, end) - start);
    if (hole > 0) run.set(hole, EXTENT_FLAG.HOLE | EXTENT_FLAG.ZERO);
    else run.set(1, EXTENT_FLAG.DATA);
    return 0;
  }
  const hole = data < 0 ? data : calls.lseek(fd, start, SEEK.HOLE);
  if (hole <= start || hole >= end) run.set(sectors, EXTENT_FLAG.DATA);
  else run.set(Math.ceil((hole - start) / SECTOR_SIZE), EXTENT_FLAG.DATA);
  return Math.max(0, hole);
}

/**
 * Returns the byte offset of the first data at or after `start`, or the file size if only a hole
 * follows. Returns a negative errno if lseek(2) fails or `start` is at or beyond the end of the
 * file.
 */
function seekData(calls: SystemCalls, fd: number, start: number): number {
  const data = calls.lseek(fd, start, SEEK.DATA);
  if (data !== -ERRNO.ENXIO) return data;
  const end = calls.lseek(fd, 0, SEEK.END);
  return end > start ? end : -ERRNO.ENXIO;
}
