// Puts the page cache in a known state for a trial.
import { closeSync, openSync, readSync } from 'node:fs';
import koffi from 'koffi';

const CHUNK_BYTES = 4 * 2 ** 20;
const POSIX_FADV_RANDOM = 1;
const posixFadvise = koffi.load('libc.so.6').func('int posix_fadvise(int, long, long, int)');

/** Returns the command that syncs a file and evicts it from the page cache. */
export function dropCacheArgv(path: string): readonly string[] {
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
export function readIntoCache(path: string, folios: FolioSize): void {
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
