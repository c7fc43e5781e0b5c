// Manages the files that the benchmarked servers export, and puts the page cache in a known state
// for each trial (one measurement of one server). The files contain random data, because a server
// can answer reads of holes or zeros without I/O.
import { randomFillSync } from 'node:crypto';
import {
  closeSync,
  fdatasyncSync,
  mkdirSync,
  openSync,
  readSync,
  statfsSync,
  writeSync,
} from 'node:fs';
import { copyFile } from 'node:fs/promises';
import { join } from 'node:path';
import koffi from 'koffi';

import type { ProcessGroup } from './child-processes.ts';

const CHUNK_BYTES = 4 * 2 ** 20;
/**
 * Extra space after the exported data, for the superblock and bitmaps that dmiod stores on each leg
 * with `--log native`.
 */
const METADATA_BYTES = 4 * 2 ** 20;
/**
 * The size of the files that `LegFiles.parts` provides is rounded down to a multiple of this, the
 * request size.
 */
const PART_ALIGN_BYTES = 4096;
const TMPFS_MAGIC = 0x01021994;
const DROP_TIMEOUT_MS = 60_000;
const POSIX_FADV_RANDOM = 1;
const posixFadvise = koffi.load('libc.so.6').func('int posix_fadvise(int, long, long, int)');

/** Creates leg files in one directory on first use. The caller deletes the directory. */
export class LegFiles {
  /** The exported size of each file. The file itself is METADATA_BYTES larger. */
  readonly sizeBytes: number;
  private readonly dir: string;
  private readonly created = new Set<string>();
  /** The files that were written since they were last loaded into the page cache. */
  private readonly dirtied = new Set<string>();
  private readonly partsByCount = new Map<number, LegFiles>();

  constructor(dir: string, sizeBytes: number) {
    this.dir = dir;
    this.sizeBytes = sizeBytes;
  }

  /**
   * Returns the paths of `count` leg files, and creates those that are missing. The first call
   * fills the file cached0.img with random data, and every other file is a synced copy of that
   * file.
   *
   * `kind` is `direct` for servers that use O_DIRECT, and `cached` for all others. Each kind has
   * its own files, because direct I/O would evict the `cached` files from the page cache.
   */
  async getFiles(kind: 'cached' | 'direct', count: number): Promise<readonly string[]> {
    const paths = Array.from({ length: count }, (_, i) => join(this.dir, `${kind}${i}.img`));
    const first = join(this.dir, 'cached0.img');
    if (!this.created.has(first)) {
      writeRandom(first, this.sizeBytes + METADATA_BYTES);
      this.dirtied.add(first);
    }
    this.created.add(first);
    for (const path of paths) {
      if (this.created.has(path)) continue;
      await copyFile(first, path);
      this.markWritten([path]);
      this.created.add(path);
    }
    return paths;
  }

  /**
   * Returns a LegFiles in a subdirectory, whose files have 1/`count` of this instance's size. It is
   * for trials with `count` devices. The subdirectory is created on the first call for each
   * `count`.
   */
  parts(count: number): LegFiles {
    const cached = this.partsByCount.get(count);
    if (cached !== undefined) return cached;
    const dir = join(this.dir, `parts-${count}`);
    mkdirSync(dir);
    const parts = new LegFiles(
      dir,
      Math.floor(this.sizeBytes / count / PART_ALIGN_BYTES) * PART_ALIGN_BYTES,
    );
    this.partsByCount.set(count, parts);
    return parts;
  }

  /** Zeroes the space after the data of all files, so that they are no longer legs of a mirror. */
  eraseMetadata(): void {
    const zeros = Buffer.alloc(METADATA_BYTES);
    for (const path of this.created) {
      const fd = openSync(path, 'r+');
      try {
        writeSync(fd, zeros, 0, zeros.length, this.sizeBytes);
        fdatasyncSync(fd);
      } finally {
        closeSync(fd);
      }
    }
  }

  /** Syncs files that a trial has written, and marks them for eviction by `reloadPageCache`. */
  markWritten(paths: readonly string[]): void {
    syncFiles(paths);
    for (const path of paths) this.dirtied.add(path);
  }

  /**
   * Reads the files sequentially into the page cache, after evicting those that were written.
   *
   * This gives every trial the same cache layout. The cost of a small write depends on the folio
   * sizes in the cache, and each server leaves different sizes behind. Unmodified files are read
   * too, because some kernels reclaim pages that have been idle for seconds (DAMON).
   */
  async reloadPageCache(paths: readonly string[], processes: ProcessGroup): Promise<void> {
    for (const path of paths) {
      if (this.dirtied.delete(path)) {
        await processes.run(dropCacheArgv(path), this.dir, DROP_TIMEOUT_MS);
      }
      readIntoCache(path);
    }
  }
}

/** Returns the command that syncs a file and evicts it from the page cache. */
export function dropCacheArgv(path: string): readonly [string, ...string[]] {
  return ['dd', `of=${path}`, 'oflag=nocache', 'conv=notrunc,fdatasync', 'count=0', 'status=none'];
}

/**
 * The size of the page cache's units. Sequential I/O creates `large` folios of up to 2 MiB, and
 * random 4 KiB I/O creates `small` folios of one page.
 */
export type FolioSize = 'large' | 'small';

/**
 * Reads the whole file sequentially and discards the data, to fill the page cache. `folios` applies
 * only to the parts of the file that are not cached yet.
 */
export function readIntoCache(path: string, folios: FolioSize = 'large'): void {
  const chunk = Buffer.alloc(CHUNK_BYTES);
  const fd = openSync(path, 'r');
  try {
    // Only readahead allocates large folios, and POSIX_FADV_RANDOM disables readahead.
    if (folios === 'small' && posixFadvise(fd, 0, 0, POSIX_FADV_RANDOM) !== 0)
      throw new Error(`cannot disable readahead for ${path}`);
    while (readSync(fd, chunk) > 0);
  } finally {
    closeSync(fd);
  }
}

/** Creates or overwrites the file with `sizeBytes` of random data, and syncs it. */
function writeRandom(path: string, sizeBytes: number): void {
  const chunk = Buffer.alloc(CHUNK_BYTES);
  const fd = openSync(path, 'w');
  try {
    for (let offset = 0; offset < sizeBytes; offset += CHUNK_BYTES) {
      randomFillSync(chunk);
      writeSync(fd, chunk, 0, Math.min(CHUNK_BYTES, sizeBytes - offset), offset);
    }
    fdatasyncSync(fd);
  } finally {
    closeSync(fd);
  }
}

/**
 * Calls fdatasync on the files, so that one trial's writeback does not run during the next trial.
 */
export function syncFiles(paths: readonly string[]): void {
  for (const path of paths) {
    const fd = openSync(path, 'r+');
    try {
      fdatasyncSync(fd);
    } finally {
      closeSync(fd);
    }
  }
}

export function isTmpfs(dir: string): boolean {
  return statfsSync(dir).type === TMPFS_MAGIC;
}
