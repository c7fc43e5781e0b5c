/*
 * A background read of a cached file or disk goes past the page cache, through a second descriptor with
 * O_DIRECT. A scrub would otherwise say nothing about the disk. Both engines follow these rules.
 */

import { ERRNO } from '../../../core/base/errno.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';

/** Returns true if the bio is read through `uncachedFd`, which is -1 if the file has no such descriptor. */
export function bypassesCache({ op, flags }: Bio, uncachedFd: number): boolean {
  return op === REQ_OP.READ && (flags & REQ_FLAG.BACKGROUND) !== 0 && uncachedFd >= 0;
}

/**
 * Returns true if a read past the cache has failed only because it is not aligned as O_DIRECT requires
 * (`iomap_dio_bio_iter`, `blkdev_direct_IO`). After any other error, the cache would hide a bad sector.
 */
export function mayRepeatThroughCache(errno: number): boolean {
  return errno === ERRNO.EINVAL;
}
