/*
 * Finds the holes in a sparse file, in order to answer allocation queries such as
 * NBD_CMD_BLOCK_STATUS.
 */

import { REQ_OP, type ReqOp } from '../../../core/block/op.ts';
import { EXTENT_FLAG, type Extent } from '../../../core/block/extent.ts';
import { SECTOR_SIZE, sectorsCeil, sectorsFloor } from '../../../core/base/units.ts';
import { isRemoteFilesystem, type Storage } from './filesystem.ts';
import { getExtentFinder, type ExtentFinder } from './seek-threads.ts';

/**
 * Reports the extents of one file. A sector that is only partly a hole counts as data. The missing
 * end of a truncated file also counts as data, so that the caller reads it and gets an error
 * instead of assuming zeros.
 *
 * Holes are never cached. Each reported hole is the kernel's answer to that very query, so it
 * reflects every completed write, including those of other programs.
 *
 * SEEK_HOLE scans to the next hole, page by page on tmpfs. In a file without holes, every query
 * would scan to the end of the file, so the last data extent is cached. A stale cache can only
 * report a new hole as data, which is safe. To keep the answers precise, operations that can create
 * holes clear the cache.
 */
export class HoleMap {
  private readonly fd: number;
  private readonly finder: ExtentFinder | null;
  /** The cached data extent is the byte range [start, end). */
  private start = 0;
  private end = 0;

  /** Without a `finder`, the whole file counts as data. */
  constructor(fd: number, finder: ExtentFinder | null) {
    this.fd = fd;
    this.finder = finder;
  }

  endOp(op: ReqOp): void {
    if (op !== REQ_OP.READ && op !== REQ_OP.WRITE) this.end = 0;
  }

  /**
   * Stores in `run` the type (data or hole) and length of the extent at `sector`, up to `sectors`
   * long. If the filesystem fails or does not answer in time, the whole range is reported as data.
   */
  getAllocation(sector: number, sectors: number, run: Extent): void {
    const start = sector * SECTOR_SIZE;
    if (start < this.start || start >= this.end) {
      const extent = this.finder?.find(this.fd, start) ?? null;
      if (extent === null) {
        run.set(sectors, EXTENT_FLAG.DATA, this.finder !== null);
        return;
      }
      if (extent.isHole) {
        const holeSectors = Math.min(sectors, sectorsFloor(extent.endBytes - start));
        if (holeSectors > 0) run.set(holeSectors, EXTENT_FLAG.HOLE | EXTENT_FLAG.ZERO);
        else run.set(1, EXTENT_FLAG.DATA);
        return;
      }
      this.start = start;
      this.end = extent.endBytes;
    }
    run.set(Math.min(sectors, sectorsCeil(this.end - start)), EXTENT_FLAG.DATA);
  }
}

/**
 * Returns the hole map of an open file or disk. It reports only data for a disk, and for a remote
 * filesystem, where every query would wait for the server.
 */
export function createHoleMap(fd: number, { id, isDisk, fsMagic }: Storage): HoleMap {
  return new HoleMap(fd, isDisk || isRemoteFilesystem(fsMagic) ? null : getExtentFinder(id));
}
