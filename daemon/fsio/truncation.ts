import { fstatSync } from 'node:fs';
import { sectorsToBytes } from '../../core/base/units.ts';
import type { Bio } from '../../core/block/bio.ts';
import { REQ_FLAG, REQ_OP } from '../../core/block/op.ts';

/**
 * Metadata for the end of a file that somebody has cut. Written there it would make the file as long as it was, with
 * holes for data, and nobody could see it any more. Not asked of files behind a network or another process.
 */
export function isMetadataWritePastEof(fd: number, { op, flags, sector, sectors }: Bio): boolean {
  if ((flags & REQ_FLAG.META) === 0 || op === REQ_OP.READ || op === REQ_OP.FLUSH) return false;
  const stats = fstatSync(fd);
  return stats.isFile() && stats.size < sectorsToBytes(sector + sectors);
}
