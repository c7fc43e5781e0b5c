/*
 * Keeps a mirror's metadata writes from hiding the truncation of a leg file (a file that holds one
 * copy of the mirror's data). The metadata is stored at the end of the file.
 */

import { fstatSync } from 'node:fs';
import { sectorsToBytes } from '../../core/base/units.ts';
import type { Bio } from '../../core/block/bio.ts';
import { REQ_FLAG, REQ_OP } from '../../core/block/op.ts';

/**
 * Returns true if the bio (block I/O request) would write metadata beyond the current end of a
 * regular file. Such a write must fail, because it would restore the file's size and leave
 * undetectable holes where the data was. Do not call this on a network or FUSE filesystem, where
 * fstat(2) can block.
 */
export function isMetadataWritePastEof(fd: number, { op, flags, sector, sectors }: Bio): boolean {
  if ((flags & REQ_FLAG.META) === 0 || op === REQ_OP.READ || op === REQ_OP.FLUSH) return false;
  // eslint-disable-next-line no-restricted-syntax -- reads the cached inode of a local file
  const stats = fstatSync(fd);
  return stats.isFile() && stats.size < sectorsToBytes(sector + sectors);
}
