/*
 * A backup directory: the finished images, and the work image from which the next backup is made.
 *
 * A finished image is never written. The work image counts only while its state file exists, so
 * that file is removed before the work image is replaced, and written afterward. A crash at any
 * point therefore loses at most the work image.
 */

import { closeSync, constants, fstatSync, openSync } from 'node:fs';
import { copyFile, readdir, rename, rm, stat } from 'node:fs/promises';
import { join } from 'node:path';
import * as z from 'zod';
import { ERRNO, errnoName } from '../../core/base/errno.ts';
import { ControlError } from '../../core/control/error.ts';
import type { ByteRange } from '../../core/control/snapshots.ts';
import { makeDirectory } from '../os/mkdir.ts';
import { LOCK, systemCalls } from '../os/syscalls.ts';
import { describeError } from '../os/system-error.ts';
import { readStateJson } from '../os/state-reader.ts';
import { syncDir, writeFileAtomic } from '../state/atomic-file.ts';
import {
  CHECKSUMS_SUFFIX,
  getChecksumFileBytes,
  ImageFiles,
  isBackupImage,
  MANIFEST_SUFFIX,
  readManifest,
  type Manifest,
} from './image.ts';
import { holdingState, UNKNOWN_STATE, type TargetState, type TransferTarget } from './plan.ts';

const WORK_IMAGE = 'next.part';
const LOCK_FILE = '.lock';

const workSchema = z.object({
  device: z.string(),
  mirrorUuid: z.string().nullable(),
  state: z.object({
    ranges: z.array(z.object({ endBytes: z.int(), checkpointId: z.string().nullable() })),
    copyingId: z.string().nullable(),
  }),
});

/** The device whose backups a directory holds. */
export type Owner = Pick<Manifest, 'device' | 'mirrorUuid'>;

export interface ListedImage {
  readonly path: string;
  readonly manifest: Manifest;
  /** False if a file has changed since the backup, for example through a read-write mount. */
  readonly isUnmodified: boolean;
}

/** A locked backup directory. The caller must close it. Methods throw filesystem errors. */
export class BackupDirectory {
  readonly path: string;
  private readonly workPath: string;
  private readonly lockFd: number;

  /**
   * Creates the directory if necessary, and locks it until `close` or the end of the process.
   * @throws ControlError with code `busy` if another backup holds the lock
   */
  constructor(path: string) {
    makeDirectory(path, 0o700);
    this.path = path;
    this.workPath = join(path, WORK_IMAGE);
    this.lockFd = openSync(join(path, LOCK_FILE), 'a', 0o600);
    const errno = systemCalls().flock(this.lockFd, LOCK.EX | LOCK.NB);
    if (errno === ERRNO.OK) return;
    this.close();
    if (errno !== ERRNO.EAGAIN) throw new Error(`cannot lock it (${errnoName(errno)})`);
    throw new ControlError('busy', 'another backup is writing to it. Wait for that one to finish');
  }

  close(): void {
    closeSync(this.lockFd);
  }

  /** Lists the backups, oldest first. Other files are ignored, and so are never deleted. */
  async listImages(onWarning: (warning: string) => void): Promise<ListedImage[]> {
    const images: ListedImage[] = [];
    for (const name of await readdir(this.path)) {
      const path = join(this.path, name);
      if (!name.endsWith('.img') || !isBackupImage(path)) continue;
      try {
        const manifest = await readManifest(path);
        const { size, mtimeMs } = await stat(path);
        const checksums = await stat(path + CHECKSUMS_SUFFIX).catch(() => null);
        const hasSizes =
          size === manifest.sizeBytes && checksums?.size === getChecksumFileBytes(size);
        images.push({ path, manifest, isUnmodified: hasSizes && mtimeMs === manifest.mtimeMs });
      } catch (error) {
        onWarning(`${describeError(error)}. That image is neither used nor deleted`);
      }
    }
    return images.sort((a, b) => a.manifest.sequence - b.manifest.sequence);
  }

  /** Returns the content of the work image's state file, or null if there is none. */
  readWork(): (Owner & { readonly state: TargetState }) | null {
    const path = this.workPath + MANIFEST_SUFFIX;
    const remedy = 'To discard the unfinished image, delete the file';
    return readStateJson({ path, kind: 'the state of the unfinished image', remedy }, workSchema);
  }

  /** Opens the work image, or creates an empty one if there is none or its files do not match. */
  async openWork(owner: Owner): Promise<WorkImage> {
    const state = this.readWork()?.state;
    const files =
      state && (await ImageFiles.open(this.workPath, constants.O_RDWR).catch(() => null));
    if (state !== undefined && files) {
      const sizeBytes = (await files.getSize()) ?? -1;
      if (sizeBytes >= (state.ranges.at(-1)?.endBytes ?? 0))
        return new WorkImage(this.workPath, files, owner, state);
      await files.close();
    }
    await this.removeWork();
    const created = await ImageFiles.open(this.workPath, constants.O_RDWR | constants.O_CREAT);
    return new WorkImage(this.workPath, created, owner, UNKNOWN_STATE);
  }

  /** Returns true if the filesystem can share blocks between files. */
  async canReflink({ path }: ListedImage): Promise<boolean> {
    const probe = `${this.workPath}.probe`;
    const result = await reflink(path + MANIFEST_SUFFIX, probe).then(
      () => true,
      () => false,
    );
    await rm(probe, { force: true });
    return result;
  }

  /** Replaces the work image with a reflink of a finished image. */
  async cloneToWork({ path, manifest }: ListedImage, owner: Owner): Promise<void> {
    await this.removeWork();
    for (const suffix of ['', CHECKSUMS_SUFFIX])
      await reflink(path + suffix, this.workPath + suffix);
    const files = await ImageFiles.open(this.workPath, constants.O_RDWR);
    await files.flush().finally(() => files.close());
    await writeWorkState(
      this.workPath,
      owner,
      holdingState(manifest.checkpoint.id, manifest.sizeBytes),
    );
  }

  /** Turns the closed and flushed work image into a finished image. */
  async publish(name: string, fields: Omit<Manifest, 'mtimeMs'>): Promise<ListedImage> {
    const path = join(this.path, name);
    const manifest = { ...fields, mtimeMs: (await stat(this.workPath)).mtimeMs };
    await writeJson(path + MANIFEST_SUFFIX, manifest);
    await rename(this.workPath + CHECKSUMS_SUFFIX, path + CHECKSUMS_SUFFIX);
    await syncDir(this.path);
    await rename(this.workPath, path);
    await this.removeWork();
    return { path, manifest, isUnmodified: true };
  }

  async removeImage({ path }: ListedImage): Promise<void> {
    await removeFiles(path, ['', CHECKSUMS_SUFFIX, MANIFEST_SUFFIX]);
  }

  /**
   * Makes an expired image the work image, so that the next backup only has to update it. Does
   * nothing if the image is still in use, for example as a loop device or through a hard link.
   * @param isTrusted false if the next backup has to compare the whole image
   */
  async recycle(image: ListedImage, owner: Owner, isTrusted: boolean): Promise<void> {
    const { path, manifest, isUnmodified } = image;
    if (!isUnmodified || isShared(path)) return;
    await this.removeWork();
    for (const suffix of ['', CHECKSUMS_SUFFIX])
      await rename(path + suffix, this.workPath + suffix);
    await syncDir(this.path);
    const state = holdingState(manifest.checkpoint.id, manifest.sizeBytes);
    await writeWorkState(this.workPath, owner, isTrusted ? state : UNKNOWN_STATE);
  }

  private async removeWork(): Promise<void> {
    await removeFiles(this.workPath, [MANIFEST_SUFFIX]);
    await syncDir(this.path);
    await removeFiles(this.workPath, ['', CHECKSUMS_SUFFIX]);
  }
}

/** The work image as the target of a transfer. */
export class WorkImage implements TransferTarget {
  state: TargetState;
  private readonly path: string;
  private readonly files: ImageFiles;
  private readonly owner: Owner;

  constructor(path: string, files: ImageFiles, owner: Owner, state: TargetState) {
    this.path = path;
    this.files = files;
    this.owner = owner;
    this.state = state;
  }

  /** Sets the size. An image that has to shrink first records that its content is unknown. */
  async resize(sizeBytes: number): Promise<void> {
    if (sizeBytes < (this.state.ranges.at(-1)?.endBytes ?? 0)) await this.saveState(UNKNOWN_STATE);
    await this.files.resize(sizeBytes);
  }

  listData(ranges: readonly ByteRange[]): Promise<ByteRange[]> {
    return this.files.listData(ranges);
  }

  read(buffer: Uint8Array, offsetBytes: number): Promise<ByteRange[]> {
    return this.files.read(buffer, offsetBytes);
  }

  write(buffer: Uint8Array, offsetBytes: number): Promise<void> {
    return this.files.write(buffer, offsetBytes);
  }

  zero(range: ByteRange): Promise<void> {
    return this.files.zero(range);
  }

  async saveState(state: TargetState): Promise<void> {
    await this.files.flush();
    await writeWorkState(this.path, this.owner, state);
    this.state = state;
  }

  close(): Promise<void> {
    return this.files.close();
  }
}

function writeWorkState(path: string, owner: Owner, state: TargetState): Promise<void> {
  return writeJson(path + MANIFEST_SUFFIX, { ...owner, state });
}

function writeJson(path: string, value: object): Promise<void> {
  return writeFileAtomic(path, Buffer.from(`${JSON.stringify(value, null, 2)}\n`));
}

function reflink(from: string, to: string): Promise<void> {
  return copyFile(from, to, constants.COPYFILE_FICLONE_FORCE);
}

async function removeFiles(path: string, suffixes: readonly string[]): Promise<void> {
  for (const suffix of suffixes) await rm(path + suffix, { force: true });
}

/** Returns true if the file has another name or another user, or is a symbolic link. */
function isShared(path: string): boolean {
  try {
    const fd = openSync(path, constants.O_RDONLY | constants.O_NOFOLLOW);
    try {
      return fstatSync(fd).nlink > 1 || systemCalls().isOpenElsewhere(fd);
    } finally {
      closeSync(fd);
    }
  } catch {
    return true;
  }
}
