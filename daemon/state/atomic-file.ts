import { constants } from 'node:fs';
import { mkdir, open, rename, unlink } from 'node:fs/promises';
import { basename, dirname, join } from 'node:path';
import { codeOf } from '../os/system-error.ts';

export const TEMPORARY_SUFFIX = '.tmp';
/** Beside the folder of the files. */
const SPARE_FOLDER = 'spare';
/** A spare file has room for as much more than was written last. */
const SPARE_BYTES = 4096;

/** Where room is kept for the next content of a file. */
function spareOf(path: string): string {
  return join(dirname(dirname(path)), SPARE_FOLDER, basename(path));
}

/**
 * A file of FOLDER that is replaced so that a crash at any step leaves the old content or the new, whole:
 *
 *   write FILE.tmp -> fsync it -> rename over FILE -> fsync the folder -> keep room for the next one in ../spare/FILE
 *
 * So a full disk keeps nothing out: the spare file has its blocks already, and what the old content had makes the next
 * spare one. Not where others take that at once, nor on a file system that writes over nothing (btrfs).
 */
export class ReplacedFile {
  private readonly path: string;
  /** Known to be there. */
  private spareBytes = 0;

  constructor(path: string) {
    this.path = path;
  }

  /** `replaced`: the old content is gone. @throws what the file system said */
  async replace(text: string, replaced: () => void): Promise<void> {
    const temporary = `${this.path}${TEMPORARY_SUFFIX}`;
    const bytes = Buffer.from(text);
    try {
      await write(temporary, bytes);
    } catch (error) {
      if (codeOf(error) !== 'ENOSPC' && codeOf(error) !== 'EDQUOT') throw error;
      this.spareBytes = 0;
      await rename(spareOf(this.path), temporary).catch(() => {
        throw error;
      });
      await write(temporary, bytes);
    }
    await rename(temporary, this.path);
    replaced();
    await syncFolder(dirname(this.path));
    if (this.spareBytes < bytes.length) await this.keepSpare(bytes.length + SPARE_BYTES);
  }

  private async keepSpare(bytes: number): Promise<void> {
    const spare = spareOf(this.path);
    try {
      await mkdir(dirname(spare), { recursive: true, mode: 0o700 });
      await write(spare, Buffer.alloc(bytes));
      this.spareBytes = bytes;
    } catch {
      // No room for it now: the next content may find some.
    }
  }
}

/** The same once, without room for a next time. @throws what the file system said */
export async function replaceOnce(path: string, bytes: Buffer): Promise<void> {
  await write(`${path}${TEMPORARY_SUFFIX}`, bytes);
  await rename(`${path}${TEMPORARY_SUFFIX}`, path);
  await syncFolder(dirname(path));
}

/** Durably. @throws what the file system said */
export async function removeReplaced(path: string): Promise<void> {
  await unlink(spareOf(path)).catch(() => undefined);
  await unlink(path);
  await syncFolder(dirname(path));
}

/** Over what is there: blocks that a file has it keeps until all is written. */
async function write(path: string, bytes: Buffer): Promise<void> {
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

export async function syncFolder(path: string): Promise<void> {
  const folder = await open(path, 'r');
  try {
    await folder.sync();
  } finally {
    await folder.close();
  }
}
