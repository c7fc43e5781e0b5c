// Crash-safe replacement and removal of small files, such as those in the state directory.

import { constants } from 'node:fs';
import { mkdir, open, rename, rm, stat, unlink, writeFile } from 'node:fs/promises';
import { basename, dirname, join } from 'node:path';
import { getErrorCode, ignore, isSystemError } from '../../core/base/expected-errors.ts';

export const TEMPORARY_SUFFIX = '.tmp';
/**
 * The directory for spare files, which is a sibling of the directory that contains the real files.
 */
const SPARE_DIR = 'spare';
/** A spare file is this much larger than the content last written, so that the content can grow. */
const SPARE_HEADROOM_BYTES = 4096;

function getSparePath(path: string, name = basename(path), root = dirname(dirname(path))): string {
  return join(root, SPARE_DIR, name);
}

/**
 * A file that is replaced atomically, so that a crash leaves either the complete old or the
 * complete new content.
 *
 * 1. Write FILE.tmp and fsync it.
 * 2. Rename FILE.tmp to FILE and fsync the directory.
 * 3. Reserve space for the next version in ../spare/FILE.
 *
 * If step 1 fails because the filesystem is full, the spare file becomes FILE.tmp and is
 * overwritten in place. The blocks of the old version are then free for the next spare file. This
 * does not help if another process takes the freed blocks first, or on a copy-on-write filesystem
 * such as Btrfs.
 */
export class AtomicFile {
  private readonly path: string;
  private readonly sparePath: string;
  /** The size of the spare file that this object has written, or 0 if none is known to exist. */
  private spareBytes = 0;

  /**
   * @param spareName the name of the spare file, which must be unique within the state directory
   * @param root the state directory, unless the file is in one of its subdirectories
   */
  constructor(path: string, spareName = basename(path), root?: string) {
    this.path = path;
    this.sparePath = getSparePath(path, spareName, root);
  }

  /**
   * Durably replaces the content of the file. Creates its directory if necessary.
   * @param onReplaced called right after the rename, when the old content is gone but the new may
   *   not be durable yet
   * @throws the error from the filesystem
   */
  async replace(text: string, onReplaced?: () => void): Promise<void> {
    const temporary = `${this.path}${TEMPORARY_SUFFIX}`;
    const bytes = Buffer.from(text);
    try {
      await writeAndSync(temporary, bytes).catch(async (error: unknown) => {
        if (getErrorCode(error) !== 'ENOENT') throw error;
        await makeDirDurably(dirname(this.path));
        await writeAndSync(temporary, bytes);
      });
    } catch (error) {
      const code = getErrorCode(error);
      if (code !== 'ENOSPC' && code !== 'EDQUOT') throw error;
      this.spareBytes = 0;
      // Without a spare file, the lack of space is the error to report.
      await rename(this.sparePath, temporary).catch((renameError: unknown) => {
        throw getErrorCode(renameError) === 'ENOENT' ? error : renameError;
      });
      await writeAndSync(temporary, bytes);
    }
    await rename(temporary, this.path);
    onReplaced?.();
    await syncDir(dirname(this.path));
    await this.reserve(bytes.length);
  }

  /** Reserves space for a version of at least `contentBytes`, unless that has been done. Never rejects. */
  async reserve(contentBytes: number): Promise<void> {
    if (this.spareBytes >= contentBytes) return;
    const bytes = contentBytes + SPARE_HEADROOM_BYTES;
    const spare = this.sparePath;
    try {
      await mkdir(dirname(spare), { recursive: true, mode: 0o700 });
      await writeAndSync(spare, Buffer.alloc(bytes));
      this.spareBytes = bytes;
    } catch (error) {
      // The spare file is optional, and the next `replace` tries again.
      if (!isSystemError(error)) throw error;
    }
  }
}

/**
 * Replaces a file atomically and durably like `AtomicFile`, but without a spare file.
 * @throws the error from the filesystem
 */
export async function writeFileAtomic(path: string, bytes: Buffer): Promise<void> {
  await writeAndSync(`${path}${TEMPORARY_SUFFIX}`, bytes);
  await rename(`${path}${TEMPORARY_SUFFIX}`, path);
  await syncDir(dirname(path));
}

/**
 * Replaces a file atomically, or deletes it if `bytes` is null. A power cut can undo that, or leave the file empty.
 * @throws the error from the filesystem
 */
export async function replaceWithoutSync(path: string, bytes: Buffer | null): Promise<void> {
  if (bytes === null) return rm(path, { force: true });
  await writeFile(`${path}.new`, bytes, { mode: 0o600 });
  await rename(`${path}.new`, path);
}

/**
 * Removes a file and its spare file, and makes the removal of the file durable. A failure to remove
 * the spare file is ignored.
 * @throws the error from the filesystem, including ENOENT if the file does not exist
 */
export async function removeFileDurably(path: string, spareName?: string): Promise<void> {
  await unlink(getSparePath(path, spareName)).catch(ignore(isSystemError));
  // A missing file needs the sync too, because an earlier removal may have failed at that step.
  await unlink(path).finally(() => syncDir(dirname(path)));
}

/**
 * Writes and fsyncs a file, creating it with mode 0600 if necessary. The file is truncated only
 * after the write, so that the blocks of a spare file are reused and the write can succeed on a
 * full filesystem.
 */
async function writeAndSync(path: string, bytes: Buffer): Promise<void> {
  const file = await open(path, constants.O_RDWR | constants.O_CREAT, 0o600);
  try {
    // Use writeFile, because it writes everything or throws, whereas a single write can be short on
    // a nearly full disk.
    await file.writeFile(bytes);
    await file.truncate(bytes.length);
    await file.sync();
  } finally {
    await file.close();
  }
}

/**
 * Creates a directory and its missing parents with mode 0700, and makes their entries durable.
 * @throws the error from the filesystem
 */
export async function makeDirDurably(path: string): Promise<void> {
  if (!(await isAbsent(path))) return;
  await makeDirDurably(dirname(path));
  await mkdir(path, 0o700).catch(ignore(['EEXIST']));
  await syncDir(dirname(path));
}

/** Returns true if there is no such file. A file that causes another error counts as present. */
export function isAbsent(path: string): Promise<boolean> {
  return stat(path).then(
    () => false,
    (error: unknown) => getErrorCode(error) === 'ENOENT',
  );
}

/**
 * Calls fsync on a directory, which makes the creation, renaming and removal of its entries
 * durable.
 */
export async function syncDir(path: string): Promise<void> {
  const dir = await open(path, 'r');
  try {
    await dir.sync();
  } finally {
    await dir.close();
  }
}
