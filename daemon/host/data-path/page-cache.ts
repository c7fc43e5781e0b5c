/*
 * The only calls that an I/O thread makes directly on the data of a leg: reading cached data, and
 * splitting cached folios (folio-split.ts). Both are restricted so that they do not reach the
 * filesystem or the disk, either of which may hang:
 *
 * - The file has O_NOATIME, because an update of the access time waits for the journal.
 * - cachestat(2) must show that the range is cached. Since Linux 6.12, a read with RWF_NOWAIT that
 *   misses the cache starts readahead, which waits for extent blocks and for space in the disk's
 *   request queue. Kernels without cachestat(2) are older than that.
 */

import { release } from 'node:os';

import { ERRNO } from '../../../core/base/errno.ts';
import { EXT4_SUPER_MAGIC, isRemoteFilesystem } from '../os/filesystem.ts';
import { isKernelAtLeast } from '../os/kernel-version.ts';
import { FolioSplitter } from './folio-split.ts';
import { isCached, preadNowait, setNoatime } from './syscall.ts';
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import type { Bio } from '../../../core/block/bio.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { AddressCache, storeIovec } from './memory.ts';

const HAS_CACHESTAT = isKernelAtLeast(release(), 6, 5);
const HAS_EXT4_LARGE_FOLIOS = isKernelAtLeast(release(), 6, 16);

/** Gives nonblocking access to the page cache of one file. */
export class PageCache {
  private readonly fd: number;
  private readonly needsSplitter: boolean;
  /** False if every read must go to a kernel worker. */
  isReadable: boolean;
  /** The end of the last read that was left to a kernel worker, in bytes. */
  private readonly missEnd = Float64Array.of(-1);

  constructor(fd: number, fsMagic: number) {
    this.fd = fd;
    this.isReadable = !isRemoteFilesystem(fsMagic) && setNoatime(fd);
    this.needsSplitter = this.isReadable && HAS_EXT4_LARGE_FOLIOS && fsMagic === EXT4_SUPER_MAGIC;
  }

  createSplitter(fileBytes: number): FolioSplitter | null {
    return this.needsSplitter ? new FolioSplitter(this.fd, fileBytes) : null;
  }

  /**
   * Reads `bytes` at `offset` into `iovec` if they are cached, and returns the number of bytes read.
   * A sequential reader that has missed once gets nothing, because even a cached read of data that
   * was read ahead starts the next readahead.
   */
  read(iovec: Uint32Array, offset: number, bytes: number): number {
    const isSafe =
      !HAS_CACHESTAT || (offset !== this.missEnd[0] && isCached(this.fd, offset, bytes));
    const result = isSafe ? preadNowait(this.fd, iovec, offset) : 0;
    if (result === -ERRNO.EOPNOTSUPP) this.isReadable = false;
    if (result !== bytes) this.missEnd[0] = offset + bytes;
    return Math.max(0, result);
  }
}

// Lets the `node` engine read cached data without libuv's thread pool. Waking a thread of the pool,
// and being woken by it, costs several times as much as copying a small block. This module needs
// only ordinary system calls, so it also works where io_uring is forbidden.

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
