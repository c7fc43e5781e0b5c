/*
 * Lets the `node` engine read cached data without libuv's thread pool. Waking a thread of the pool,
 * and being woken by it, costs several times as much as copying a small block. This module needs
 * only ordinary system calls, so it also works where io_uring is forbidden.
 */

import { SECTOR_SIZE } from '../../core/base/units.ts';
import type { Bio } from '../../core/block/bio.ts';
import { REQ_OP } from '../../core/block/op.ts';
import { AddressCache, storeIovec } from './memory.ts';
import { PageCache } from './page-cache.ts';

/** Larger reads go to the pool, where they run in parallel and do not delay other devices. */
const MAX_INLINE_BYTES = 64 * 1024;

/** A struct iovec, in an array that is large enough to be outside the V8 heap. */
const iovec = new Uint32Array(32);
const addresses = new AddressCache();

/** Reads small bios from the page cache of one file, without ever waiting for the disk. */
export class InlineReader {
  private readonly pageCache: PageCache;

  constructor(fd: number, fsMagic: number) {
    this.pageCache = new PageCache(fd, fsMagic);
  }

  /** Returns true if the bio is a READ and its buffer now holds all of the data. */
  tryRead(bio: Bio): boolean {
    const bytes = bio.sectors * SECTOR_SIZE;
    const isSmallRead = bio.op === REQ_OP.READ && bio.vecCount === 1 && bytes <= MAX_INLINE_BYTES;
    const vec = bio.vecs[0];
    if (!isSmallRead || vec === undefined || !this.pageCache.isReadable) return false;
    storeIovec(iovec, addresses.get(vec.page) + vec.offset, bytes);
    return this.pageCache.read(iovec, bio.sector * SECTOR_SIZE, bytes) === bytes;
  }
}
