// Identifies the filesystem or disk on which an open file is stored, and creates directories.

import { type BigIntStats, existsSync, mkdirSync, statSync } from 'node:fs';
import { statfs } from 'node:fs/promises';
import { dirname } from 'node:path';
import { ignore, isSystemError } from '../../../core/base/expected-errors.ts';
import { getErrorCode } from './system-error.ts';

/** The filesystem that holds a regular file, or the disk that a device node refers to. */
export interface Storage {
  /** A key that is equal for the files of one filesystem, which hang together. For a disk, `disk RDEV`. */
  readonly id: string;
  /** The statfs(2) `f_type`, or 0 for a disk, and if it is unavailable, for example without /proc. */
  readonly fsMagic: number;
  readonly isDisk: boolean;
}

export const EXT4_SUPER_MAGIC = 0xef53;
export const XFS_SUPER_MAGIC = 0x58465342;

/** The statfs(2) magic numbers of FUSE, NFS, CIFS, SMB2, 9p, Ceph, GFS2, OCFS2 and Lustre. */
const REMOTE_FS_MAGICS = new Set([
  0x65735546, 0x6969, 0xff534d42, 0xfe534d42, 0x01021997, 0x00c36400, 0x01161970, 0x7461636f,
  0x0bd00bd0,
]);

/**
 * Returns true for a filesystem that is served by another process or over a network. Any call on
 * such a filesystem can block the calling thread indefinitely if the server hangs.
 */
export function isRemoteFilesystem(fsMagic: number): boolean {
  return REMOTE_FS_MAGICS.has(fsMagic);
}

/** Returns true for tmpfs and ramfs, which have no disk behind the page cache. */
export function isInMemoryFilesystem(fsMagic: number): boolean {
  return fsMagic === 0x01021994 || fsMagic === 0x858458f6;
}

/** Returns the storage of an open file or disk, whose status is `stats`. */
export async function readStorage(fd: number, stats: BigIntStats): Promise<Storage> {
  // For a disk, statfs(2) would describe the tmpfs that holds its node.
  if (stats.isBlockDevice()) return { id: `disk ${stats.rdev}`, fsMagic: 0, isDisk: true };
  const fsMagic = (await statfs(`/proc/self/fd/${fd}`).catch(ignore(isSystemError)))?.type ?? 0;
  return { id: `filesystem ${stats.dev}`, fsMagic, isDisk: false };
}

/**
 * Creates a directory and any missing parents, like `mkdir -p`. Node's `recursive` option is not
 * used, because it loops forever if an existing parent rejects new directories with ENOENT, as
 * /proc does.
 * @throws Node's system error, or an error with code ENOTDIR if the path exists and is not a
 *   directory.
 */
export function makeDirectory(path: string, mode = 0o755): void {
  // On a frozen filesystem, mkdir(2) blocks even if the directory exists.
  if (existsSync(path) && statSync(path).isDirectory()) return;
  try {
    mkdirSync(path, mode);
  } catch (error) {
    const parent = dirname(path);
    if (getErrorCode(error) === 'EEXIST') {
      if (statSync(path).isDirectory()) return;
      throw Object.assign(new Error(`${path} is not a directory`), { code: 'ENOTDIR' });
    }
    if (getErrorCode(error) !== 'ENOENT' || parent === path) throw error;
    makeDirectory(parent, mode);
    mkdirSync(path, mode);
  }
}
