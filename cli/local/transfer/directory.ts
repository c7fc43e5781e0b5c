/*
 * A backup directory: the finished images, and the work image from which the next backup is made.
 *
 * A finished image is never written. The work image counts only while its state file exists, so
 * that file is removed before the work image is replaced, and written afterward. A crash at any
 * point therefore loses at most the work image.
 *
 * Another user may be able to write to the directory. Data therefore goes only to files that this
 * process has just created, or that pass `isOwnFile`.
 */

import { constants } from 'node:fs';
import { readFile, statfs, type FileHandle } from 'node:fs/promises';
import * as z from 'zod';
import { ERRNO } from '../../../core/base/errno.ts';
import {
  fallBackOn,
  isSystemError,
  isOperationalError,
} from '../../../core/base/expected-errors.ts';
import { formatBytes } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import { checkFormat } from '../../../core/control/formats.ts';
import { parseJson } from '../../../core/control/reply.ts';
import type { ByteRange } from '../../../core/control/snapshots.ts';
import { EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC } from '../../../daemon/host/os/filesystem.ts';
import { findMountPoint, parseMounts } from '../../../daemon/host/os/mounts.ts';
import { systemCalls, LOCK } from '../../../daemon/host/os/syscalls.ts';
import { DAMAGED_SUFFIX, listImages, type ListedImage } from './catalog.ts';
import { DirectoryHandle, resolveLinks } from './directory-handle.ts';
import { estimateGrowth } from './estimate.ts';
import { CHECKSUMS_SUFFIX, ImageFiles, MANIFEST_SUFFIX, type BackupImage } from './image.ts';
import { ownerSchema, type Manifest, type Owner } from './manifest.ts';
import {
  holdingState,
  UNKNOWN_STATE,
  type TargetState,
  type TransferSource,
  type TransferTarget,
} from './plan.ts';
import { once } from 'node:events';
import { createServer } from 'node:net';
import { getErrorCode, isDiskError } from '../../../daemon/host/os/system-error.ts';
import { toSpace } from '../../../daemon/host/os/space.ts';

const WORK_IMAGE = 'next.part';
const WORK_STATE = WORK_IMAGE + MANIFEST_SUFFIX;
const PROBE_FILE = `${WORK_IMAGE}.probe`;
const DATA_SUFFIXES = ['', CHECKSUMS_SUFFIX];
/** The free space is measured again after this much data, because other programs write too. */
const SPACE_CHECK_BYTES = 16 * 2 ** 20;
const TMPFS_MAGIC = 0x01021994;
const NEVER_COMPRESSING = [EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC, TMPFS_MAGIC];

const workSchema = z.object({
  ...ownerSchema.shape,
  state: z.object({
    ranges: z.array(z.object({ endBytes: z.int().positive(), checkpointId: z.guid().nullable() })),
    copyingId: z.guid().nullable(),
  }),
  /** The digest from the manifest of an expired image, until the first write. */
  checksumsDigest: z.string().optional(),
});
type WorkRecord = Owner & { readonly state: TargetState; readonly checksumsDigest?: string };

/** A write was refused because it would have used the filesystem's reserve. */
export class ReserveError extends Error {}

/** A locked backup directory. The caller must close it. Methods throw filesystem errors. */
export class BackupDirectory {
  readonly files: DirectoryHandle;
  private readonly lock: Lock;
  /** How much may be written before the free space has to be measured again. */
  private allowedBytes = 0;

  /**
   * Creates the directory if necessary, and locks it.
   * @throws ControlError with code `busy` if another backup holds the lock, or `io` if the path
   *   is unsafe
   */
  static async open(path: string): Promise<BackupDirectory> {
    await checkNotPrivate(path);
    const files = await DirectoryHandle.create(path);
    try {
      return new BackupDirectory(files, await lockDirectory(files));
    } catch (error) {
      await files.close();
      throw error;
    }
  }

  /** Opens the directory for reading and without its lock, or returns null if it does not exist. */
  static async inspect(path: string): Promise<BackupDirectory | null> {
    const files = await DirectoryHandle.open(path).catch(fallBackOn(['ENOENT'], null));
    return files && new BackupDirectory(files, { close: () => Promise.resolve() });
  }

  private constructor(files: DirectoryHandle, lock: Lock) {
    this.files = files;
    this.lock = lock;
  }

  async close(): Promise<void> {
    await Promise.all([this.lock.close(), this.files.close()]);
  }

  listImages(onWarning: (warning: string) => void): Promise<ListedImage[]> {
    return listImages(this.files, onWarning);
  }

  async readWork() {
    const value = parseJson(
      await this.files.readText(WORK_STATE).catch(fallBackOn(isOperationalError, '')),
    );
    checkFormat(WORK_STATE, value);
    return workSchema.safeParse(value).data ?? null;
  }

  /** Opens the work image, or creates an empty one if there is none or it cannot be trusted. */
  async openWork(owner: Owner): Promise<WorkImage> {
    const record = await this.readWork();
    const files = record && (await this.openOwnImage(WORK_IMAGE));
    if (record !== null && files !== null) {
      const { state, checksumsDigest: digest } = record;
      const isIntact =
        ((await files.getSize()) ?? -1) >= (state.ranges.at(-1)?.endBytes ?? 0) &&
        // A program may have opened the expired image between the check in `recycle` and the rename.
        (digest === undefined ||
          (!files.isOpenElsewhere() &&
            digest === (await files.digestChecksums().catch(fallBackOn(isOperationalError, '')))));
      if (isIntact) return new WorkImage(this, files, owner, state);
      await files.close();
    }
    return new WorkImage(this, await this.createWork(), owner, UNKNOWN_STATE);
  }

  async canReflink({ name }: ListedImage): Promise<boolean> {
    const manifest = await this.files.openFile(name + MANIFEST_SUFFIX);
    const cloning = this.withProbe((probe) => systemCalls().cloneFile(probe.fd, manifest.fd));
    return (await cloning.finally(() => manifest.close())) === ERRNO.OK;
  }

  /** Replaces the work image with a reflink of `image`, unless that is being written. */
  async cloneToWork(image: BackupImage, owner: Owner): Promise<void> {
    const files = await this.createWork();
    try {
      await files.cloneFrom(image.files);
      await files.flush();
    } finally {
      await files.close();
    }
    if (!(await image.files.isUnwritten(image.manifest))) return;
    const state = holdingState(image.checkpoint.id, image.sizeBytes, image.missing);
    await this.writeWork({ ...owner, state });
  }

  /** Turns the sealed and closed work image into a finished image, and returns its path. */
  async publish(name: string, manifest: Manifest): Promise<string> {
    const { files } = this;
    await files.writeText(name + MANIFEST_SUFFIX, formatJson(manifest));
    await files.rename(WORK_IMAGE + CHECKSUMS_SUFFIX, name + CHECKSUMS_SUFFIX);
    await files.sync();
    await files.rename(WORK_IMAGE, name);
    await this.removeWork();
    return files.getPath(name);
  }

  /** Removes the image first, so that an image that cannot be removed keeps its other files. */
  async removeImage(name: string): Promise<void> {
    for (const suffix of [...DATA_SUFFIXES, MANIFEST_SUFFIX, DAMAGED_SUFFIX])
      await this.files.remove(name + suffix);
  }

  /**
   * Makes an expired image the work image, so that the next backup only has to update it. Returns
   * false for an image that is damaged, is protected, has been written, or is in use, as by a loop device.
   * @param isTrusted false if the next backup has to compare the whole image
   */
  async recycle({ name, manifest, isDamaged }: ListedImage, owner: Owner, isTrusted: boolean) {
    const files = isDamaged ? null : await this.openOwnImage(name);
    if (files === null) return false;
    const isUsable = !files.isOpenElsewhere() && (await files.isUnwritten(manifest));
    await files.close();
    if (!isUsable) return false;
    await this.removeWork();
    for (const suffix of DATA_SUFFIXES) await this.files.rename(name + suffix, WORK_IMAGE + suffix);
    await this.files.sync();
    const { checkpoint, sizeBytes, checksumsDigest, missing } = manifest;
    const state = isTrusted ? holdingState(checkpoint.id, sizeBytes, missing) : UNKNOWN_STATE;
    await this.writeWork({ ...owner, state, checksumsDigest });
    return true;
  }

  writeWork(record: WorkRecord): Promise<void> {
    return this.files.writeText(WORK_STATE, formatJson(record));
  }

  async removeWork(): Promise<void> {
    await this.files.remove(WORK_STATE);
    await this.files.sync();
    for (const suffix of DATA_SUFFIXES) await this.files.remove(WORK_IMAGE + suffix);
  }

  /**
   * Checks that `bytes` more fit without using the reserve. The filesystem may also hold sparse
   * legs, whose clients would get errors if a backup filled it.
   * @throws ReserveError
   */
  async checkSpace(bytes: number): Promise<void> {
    const { freeBytes, reserveBytes, spareBytes } = await this.measureSpace();
    this.allowedBytes = Math.min(SPACE_CHECK_BYTES, spareBytes);
    if (bytes <= spareBytes) return;
    const need = bytes === 0 ? '' : `, which needs at least ${formatBytes(bytes)} more`;
    throw new ReserveError(
      `no space left for the image${need}: the filesystem has ${formatBytes(freeBytes)} free, ` +
        `and a backup leaves ${formatBytes(reserveBytes)} for other programs`,
    );
  }

  /** `spareBytes` is what backups may still take. */
  async measureSpace() {
    const stats = await statfs(this.files.locate());
    const { totalBytes, freeBytes, reserveBytes } = toSpace(stats);
    const spareBytes = totalBytes === 0 ? Infinity : freeBytes - reserveBytes;
    return { freeBytes, reserveBytes, spareBytes, fsMagic: stats.type };
  }

  /**
   * Checks that the work image can become a copy of `source`, before anything is written.
   * @param start what the work image holds when the transfer from `source` starts
   * @param base the image that the work image is a reflink of, or that has to be copied to it first
   * @throws ReserveError
   */
  async checkSpaceForTransfer(
    source: TransferSource,
    start: Pick<TransferTarget, 'state' | 'listData'>,
    base: ListedImage | 'reflink' | null,
  ): Promise<void> {
    const isShared = base === 'reflink';
    const workBytes = ((await this.files.stat(WORK_IMAGE))?.blocks ?? 0) * 512;
    const copyBytes = isShared || base === null ? 0 : base.allocatedBytes - workBytes;
    const { spareBytes, fsMagic } = await this.measureSpace();
    const mayCompress = !NEVER_COMPRESSING.includes(fsMagic);
    const options = { spareBytes: spareBytes - copyBytes, isShared, mayCompress };
    await this.checkSpace(copyBytes + (await estimateGrowth(source, start, options)));
  }

  private readonly claimSpace = async (bytes: number): Promise<void> => {
    if (bytes > this.allowedBytes) await this.checkSpace(bytes);
    this.allowedBytes -= bytes;
  };

  private async createWork(): Promise<ImageFiles> {
    await this.removeWork();
    return ImageFiles.open((suffix) => this.files.createFile(WORK_IMAGE + suffix), this.claimSpace);
  }

  private async openOwnImage(name: string): Promise<ImageFiles | null> {
    // The owner of new files is not this user on NFS with root_squash, or on FAT.
    const { uid } = await this.withProbe((probe) => probe.stat());
    const openFile = async (suffix: string): Promise<FileHandle> => {
      const file = await this.files.openFile(name + suffix, constants.O_RDWR);
      if (await this.isOwnFile(name + suffix, file, uid).catch(fallBackOn(isSystemError, false)))
        return file;
      await file.close();
      throw new Error(`${name}${suffix} is shared`);
    };
    return ImageFiles.open(openFile, this.claimSpace).catch(fallBackOn(isOperationalError, null));
  }

  /**
   * Returns true if the file belongs to `uid` and has no other name. Otherwise, a write could reveal
   * the device's data to the file's owner, or destroy a file elsewhere through a hard link.
   */
  private async isOwnFile(name: string, file: FileHandle, uid: number): Promise<boolean> {
    const opened = await file.stat();
    const named = await this.files.stat(name);
    return named?.ino === opened.ino && named.nlink <= 1 && opened.uid === uid;
  }

  private async withProbe<T>(action: (probe: FileHandle) => Promise<T>): Promise<T> {
    await this.files.remove(PROBE_FILE);
    const probe = await this.files.createFile(PROBE_FILE);
    try {
      return await action(probe);
    } finally {
      await probe.close();
      await this.files.remove(PROBE_FILE);
    }
  }
}

/** The work image as the target of a transfer. */
export class WorkImage implements TransferTarget {
  state: TargetState;
  readonly files: ImageFiles;
  private readonly directory: BackupDirectory;
  private readonly owner: Owner;

  constructor(directory: BackupDirectory, files: ImageFiles, owner: Owner, state: TargetState) {
    this.directory = directory;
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

  /** Reports a bad sector as corruption, so that a comparison overwrites it. */
  read(buffer: Uint8Array, offsetBytes: number): Promise<ByteRange[]> {
    const whole = { offsetBytes, lengthBytes: buffer.length };
    return this.files.read(buffer, offsetBytes).catch(fallBackOn(isDiskError, [whole]));
  }

  write(buffer: Uint8Array, offsetBytes: number): Promise<void> {
    return this.files.write(buffer, offsetBytes);
  }

  zero(range: ByteRange): Promise<void> {
    return this.files.zero(range);
  }

  async saveState(state: TargetState): Promise<void> {
    await this.files.flush();
    await this.directory.writeWork({ ...this.owner, state });
    this.state = state;
  }
}

/** Refuses the /tmp or /var/tmp of a unit with PrivateTmp=yes, which systemd deletes afterward. */
async function checkNotPrivate(path: string): Promise<void> {
  const mounts = parseMounts(await readFile('/proc/self/mountinfo', 'utf8'));
  const mountPoint = findMountPoint(mounts, await resolveLinks(path));
  const mount = mounts.findLast((entry) => entry.mountPoint === mountPoint);
  if (mount?.root.includes('/systemd-private-') !== true) return;
  throw new ControlError(
    'io',
    `${mountPoint} is private to this systemd service, and is deleted when the service ends. Use another directory`,
  );
}

function formatJson(value: object): string {
  return `${JSON.stringify(value, null, 2)}\n`;
}

// The lock that keeps two backups out of one directory. It ends with the process at the latest.

const LOCK_FILE = '.lock';

interface Lock {
  close(): Promise<unknown>;
}

/**
 * Locks the directory with flock(2), or for this host alone if the filesystem cannot do that.
 * @throws ControlError with code `busy` if another backup holds the lock, or a filesystem error
 */
async function lockDirectory(directory: DirectoryHandle): Promise<Lock> {
  const file =
    (await directory.createFile(LOCK_FILE).catch(fallBackOn(['EEXIST'], null))) ??
    (await directory.openFile(LOCK_FILE, constants.O_RDWR));
  const errno = systemCalls().flock(file.fd, LOCK.EX | LOCK.NB);
  if (errno === ERRNO.OK) return file;
  await file.close();
  if (errno === ERRNO.EAGAIN) throw busyError();
  return lockOnThisHost(directory);
}

/**
 * Binds an abstract Unix socket that is named after the directory. That is enough, because a
 * directory belongs to one device, which only one host serves at a time.
 */
async function lockOnThisHost(directory: DirectoryHandle): Promise<Lock> {
  const { dev, ino } = await directory.handle.stat({ bigint: true });
  const server = createServer((client) => client.destroy()).unref();
  await once(server.listen(`\0dmiod-backup-${dev}-${ino}`), 'listening').catch((error: unknown) => {
    throw getErrorCode(error) === 'EADDRINUSE' ? busyError() : error;
  });
  return { close: () => once(server.close(), 'close') };
}

function busyError(): ControlError {
  return new ControlError('busy', 'another backup is writing to it. Wait for that one to finish');
}
