/*
 * Keeps a mirror's metadata writes from hiding the truncation of a leg file (a file that holds one
 * copy of the mirror's data). The metadata is stored at the end of the file.
 */

import { fstatSync } from 'node:fs';
import { ERRNO, toErrno } from '../../../core/base/errno.ts';
import { sectorsToBytes } from '../../../core/base/units.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';

/**
 * Returns SECTORS_MISSING if the bio would write metadata beyond the current end of a regular file, and
 * otherwise 0. Such a write must fail, because it would restore the file's size and leave
 * undetectable holes where the data was. Returns the errno of fstat(2) if the size is unknown, as on
 * an XFS that has shut down. Do not call this on a network or FUSE filesystem, where fstat can block.
 */
export function checkMetadataWrite(fd: number, { op, flags, sector, sectors }: Bio): number {
  if ((flags & REQ_FLAG.META) === 0 || op === REQ_OP.READ || op === REQ_OP.FLUSH) return ERRNO.OK;
  try {
    // eslint-disable-next-line no-restricted-syntax -- reads the cached inode of a local file
    const stats = fstatSync(fd);
    return stats.isFile() && stats.size < sectorsToBytes(sector + sectors)
      ? ERRNO.SECTORS_MISSING
      : ERRNO.OK;
  } catch (error) {
    return toErrno(error);
  }
}
