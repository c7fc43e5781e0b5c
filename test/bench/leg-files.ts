// The files that are served: random data (holes and zeroes can be answered without reading), on a real
// disk, in the page cache. Made when first asked for, gone with the folder.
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

import type { ProcessGroup } from './child-processes.ts';

const CHUNK_BYTES = 4 * 2 ** 20;
/** Behind what is served: the native log's metadata go there. */
const METADATA_BYTES = 4 * 2 ** 20;
/** A part is whole requests of 4 KiB. */
const PART_ALIGN_BYTES = 4096;
const TMPFS_MAGIC = 0x01021994;
const DROP_TIMEOUT_MS = 60_000;

export class LegFiles {
  readonly sizeBytes: number;
  private readonly dir: string;
  private readonly created = new Set<string>();
  /** Written since they were last put into the page cache. */
  private readonly dirtied = new Set<string>();
  private readonly partsByCount = new Map<number, LegFiles>();

  constructor(dir: string, sizeBytes: number) {
    this.dir = dir;
    this.sizeBytes = sizeBytes;
  }

  /** Equal files. Those for O_DIRECT are others: it would push the cached ones out of the page cache. */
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

  /** As many smaller devices as make up one leg. */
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

  /** A turn has written to them. */
  markWritten(paths: readonly string[]): void {
    syncFiles(paths);
    for (const path of paths) this.dirtied.add(path);
  }

  /**
   * Every turn finds the page cache as the kernel makes it from a file that is read from its beginning to its
   * end. How it is cut into folios decides what a small write costs, and servers leave it cut differently.
   * What nobody wrote to is read as well: some kernels take back what was not used for seconds (DAMON).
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

/** The command that takes a file out of the page cache. */
export function dropCacheArgv(path: string): readonly [string, ...string[]] {
  return ['dd', `of=${path}`, 'oflag=nocache', 'conv=notrunc,fdatasync', 'count=0', 'status=none'];
}

export function readIntoCache(path: string): void {
  const chunk = Buffer.alloc(CHUNK_BYTES);
  const fd = openSync(path, 'r');
  try {
    while (readSync(fd, chunk) > 0);
  } finally {
    closeSync(fd);
  }
}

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

/** What one turn left dirty is written before the next one, not during it. */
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
