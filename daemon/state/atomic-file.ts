import { constants } from 'node:fs';
import { mkdir, open, rename, unlink } from 'node:fs/promises';
import { basename, dirname, join } from 'node:path';
import { getErrorCode } from '../os/system-error.ts';

export const TEMPORARY_SUFFIX = '.tmp';
/** Beside the folder of the files. */
const SPARE_DIR = 'spare';
/** A spare file has room for as much more than was written last. */
const SPARE_HEADROOM_BYTES = 4096;

/** Where room is kept for the next content of a file. */
function getSparePath(path: string): string {
  return join(dirname(dirname(path)), SPARE_DIR, basename(path));
}

/**
 * A file of FOLDER that is replaced so that a crash at any step leaves the old content or the new, whole:
 *
 *   write FILE.tmp -> fsync it -> rename over FILE -> fsync the folder -> keep room for the next one in ../spare/FILE
 *
 * So a full disk keeps nothing out: the spare file has its blocks already, and what the old content had makes the next
 * spare one. Not where others take that at once, nor on a file system that writes over nothing (btrfs).
 */
export class AtomicFile {
  private readonly path: string;
  /** Known to be there. */
  private spareBytes = 0;

  constructor(path: string) {
    this.path = path;
  }

  /** `replaced`: the old content is gone. @throws what the file system said */
  async replace(text: string, onReplaced: () => void): Promise<void> {
    const temporary = `${this.path}${TEMPORARY_SUFFIX}`;
    const bytes = Buffer.from(text);
    try {
      await writeAndSync(temporary, bytes);
    } catch (error) {
      if (getErrorCode(error) !== 'ENOSPC' && getErrorCode(error) !== 'EDQUOT') throw error;
      this.spareBytes = 0;
      await rename(getSparePath(this.path), temporary).catch(() => {
        throw error;
      });
      await writeAndSync(temporary, bytes);
    }
    await rename(temporary, this.path);
    onReplaced();
    await syncDir(dirname(this.path));
    if (this.spareBytes < bytes.length)
      await this.reserveSpare(bytes.length + SPARE_HEADROOM_BYTES);
  }

  private async reserveSpare(bytes: number): Promise<void> {
    const spare = getSparePath(this.path);
    try {
      await mkdir(dirname(spare), { recursive: true, mode: 0o700 });
      await writeAndSync(spare, Buffer.alloc(bytes));
      this.spareBytes = bytes;
    } catch {
      // No room for it now: the next content may find some.
    }
  }
}

/** The same once, without room for a next time. @throws what the file system said */
export async function writeFileAtomic(path: string, bytes: Buffer): Promise<void> {
  await writeAndSync(`${path}${TEMPORARY_SUFFIX}`, bytes);
  await rename(`${path}${TEMPORARY_SUFFIX}`, path);
  await syncDir(dirname(path));
}

/** Durably. @throws what the file system said */
export async function removeFileDurably(path: string): Promise<void> {
  await unlink(getSparePath(path)).catch(() => undefined);
  await unlink(path);
  await syncDir(dirname(path));
}

/** Over what is there: blocks that a file has it keeps until all is written. */
async function writeAndSync(path: string, bytes: Buffer): Promise<void> {
  const file = await open(path, constants.O_RDWR | constants.O_CREAT, 0o600);
  try {
    // All of it, or an error: a nearly full disk takes a part of one write.
    await file.writeFile(bytes);
    await file.truncate(bytes.length);
    await file.sync();
  } finally {
    await file.close();
  }
}

export async function syncDir(path: string): Promise<void> {
  const dir = await open(path, 'r');
  try {
    await dir.sync();
  } finally {
    await dir.close();
  }
}
