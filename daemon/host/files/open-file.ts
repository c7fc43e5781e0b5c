/*
 * Opens a regular file or block device as a FileDevice, typically for a leg. Opening validates the
 * path, creates the file if requested, locks it, and determines its size, block size and cache
 * mode. A failure at any step undoes the earlier steps.
 */

import { constants, type BigIntStats } from 'node:fs';
import fs from 'node:fs';
import { dirname, resolve, basename } from 'node:path';
import { promisify } from 'node:util';
import { setTimeout as sleep } from 'node:timers/promises';
import { assert } from '../../../core/base/assert.ts';
import { ERRNO, errnoName } from '../../../core/base/errno.ts';
import {
  fallBackOn,
  ignore,
  isSystemError,
  isOperationalError,
} from '../../../core/base/expected-errors.ts';
import { MAX_BYTES, SECTOR_SIZE } from '../../../core/base/units.ts';
import type { Loop } from '../../../core/block/loop.ts';
import type { CacheMode } from '../../../core/control/cache.ts';
import { getErrorCode } from '../os/system-error.ts';
import { LOCK, systemCalls, type SystemCalls } from '../os/syscalls.ts';
import { readBlockDeviceInfo, type BlockDeviceInfo } from './block-device-info.ts';
import {
  isInMemoryFilesystem,
  isRemoteFilesystem,
  readStorage,
  type Storage,
} from '../os/filesystem.ts';
import { findMountPoint, parseMounts } from '../os/mounts.ts';
import { POOL_LIMITS } from './call-limit.ts';
import { FileDevice, type OpenedFile } from './file-device.ts';
import { createInUseError } from './holder.ts';
import {
  checkFileType,
  deleteLegPath,
  openLegPath,
  reopenFd,
  syncLegDirectory,
} from './leg-path.ts';
import { OpenError, toOpenError } from './open-error.ts';
import { resolveTrustedPath } from './trusted-path.ts';
import { probeDirectBlockSize, probeHolePunching } from './probes.ts';
import { realpath } from 'node:fs/promises';
import { tryReadFile } from '../os/try-read.ts';

export interface OpenFileOptions {
  /** The event loop on which the device completes its I/O requests. */
  readonly loop: Loop;
  readonly readOnly: boolean;
  /**
   * If the file is missing or empty, creates it as a sparse file of this size. Ignored if
   * `readOnly` is set.
   */
  readonly create?: { readonly sizeBytes: number };
  /**
   * Whether I/O goes through the page cache. The default is `none` (O_DIRECT) for a block device
   * that supports it, and otherwise `writeback`.
   */
  readonly cache?: CacheMode | undefined;
  /**
   * The largest logical block size that the caller can use. A disk with larger blocks is accessed
   * through the page cache, which emulates this size, unless `cache` is `none`.
   */
  readonly maxBlockBytes?: number | undefined;
  /**
   * If true, the device has exclusive use of the file until it is closed, and opening fails if the
   * file is in use. A regular file is locked with flock(2), and readers can share it. A block device is
   * claimed with O_EXCL instead, because udev postpones all events of a disk that is locked with flock(2).
   */
  readonly exclusive: boolean;
  /**
   * If true, a disk stays read-only until `FileDevice.allowWrites`. When a writable descriptor of a disk
   * is closed, udev rereads the partitions and may activate volume groups, which a refused command must
   * not cause.
   */
  readonly defersWrites?: boolean;
  /**
   * If true, the first request finds out whether the filesystem can punch holes. Otherwise opening
   * finds that out, and so blocks while the filesystem is frozen.
   */
  readonly defersProbe?: boolean;
  /** Replaces the system calls in tests. */
  readonly syscalls?: SystemCalls;
}

/**
 * The number of attempts to lock a file or claim a disk. Retries are needed because udev briefly
 * claims a disk to read its partition table after a close. On a busy machine, a lock has also been
 * seen to outlast this daemon's own close of the file.
 */
const LOCK_TRIES = 20;
const LOCK_RETRY_MS = 50;

/**
 * Maps the identity of each file that this process has locked or claimed to its path. The kernel
 * does not show whether this process or another one holds a lock.
 */
const lockedFiles = new Map<string, string>();

const stat = promisify(fs.stat);
const fstat = promisify(fs.fstat);
const close = promisify(fs.close);
const ftruncate = promisify(fs.ftruncate);
const fsync = promisify(fs.fsync);

/**
 * Opens a regular file or block device. A failure leaves no lock, descriptor or partly created file
 * behind.
 * @throws OpenError with a message that names the path.
 */
export async function openFileDevice(path: string, options: OpenFileOptions): Promise<FileDevice> {
  const opener = new FileOpener(path, options);
  try {
    return await POOL_LIMITS.get(getOpenLimitId(path)).run(() => opener.run());
  } catch (error) {
    // Ignore cleanup errors, because the user needs to see the original error.
    await opener.undo().catch(ignore(isOperationalError));
    throw toOpenError(path, error);
  }
}

/**
 * Returns the key under which opening `path` is limited. The key comes from the text of the path,
 * because even stat(2) can hang. The nodes in /dev belong to different disks.
 */
function getOpenLimitId(path: string): string {
  const mounts = parseMounts(tryReadFile('/proc/self/mountinfo') ?? '');
  return `open ${path.startsWith('/dev/') ? path : findMountPoint(mounts, resolve(path))}`;
}

/**
 * Checks that no two paths refer to the same file, including through symbolic or hard links.
 * Missing and inaccessible paths are skipped, because `openFileDevice` reports them.
 * @throws OpenError with code `same-file`, naming both paths.
 */
export async function checkDistinctFiles(paths: readonly string[]): Promise<void> {
  const seen = new Map<string, string>();
  for (const path of paths) {
    const stats = await statOrUndefined(path).catch(ignore((error) => error instanceof OpenError));
    if (stats === undefined) continue;
    const identity = getFileIdentity(stats);
    const duplicate = seen.get(identity);
    if (duplicate !== undefined) {
      const message =
        duplicate === path
          ? `${path} is specified twice`
          : `${duplicate} and ${path} are the same file`;
      throw new OpenError('same-file', message);
    }
    seen.set(identity, path);
  }
}

type ZeroingSupport = Pick<OpenedFile, 'canDiscard' | 'zeroes'>;
type Access = ZeroingSupport & Pick<OpenedFile, 'sectors' | 'direct' | 'logicalBlockSize'>;

/** Performs one open, and records its side effects so that they can be undone. */
class FileOpener {
  private readonly path: string;
  private readonly options: OpenFileOptions;
  private readonly syscalls: SystemCalls;
  private readonly fds: number[] = [];
  private lockedIdentity: string | undefined;
  /** True if this open created the file, which `undo` must then delete. */
  private wasCreated = false;
  /** The size to which `undo` truncates an extended file, or null if the file was not extended. */
  private originalSizeBytes: number | null = null;
  /**
   * True if another opener holds the lock or has replaced the file. `undo` must then leave the file
   * alone.
   */
  private isOwnedElsewhere = false;
  /** True while a disk that will be written has only a read-only descriptor. */
  private isDeferred = false;
  /** The descriptor that does nothing but hold the claim on the disk meanwhile. */
  private claimFd: number | undefined;

  constructor(path: string, options: OpenFileOptions) {
    this.path = path;
    this.options = options;
    this.syscalls = options.syscalls ?? systemCalls();
  }

  /** Opens the file and returns its device. If this method throws, the caller must call `undo`. */
  async run(): Promise<FileDevice> {
    const { path, options, syscalls } = this;
    // `openLegPath` checks this too, but an untrusted link must be reported even if its target is missing or busy.
    await resolveTrustedPath(path);
    const existing = await statOrUndefined(path);
    if (existing !== undefined) checkFileType(path, existing);
    const fd = existing === undefined ? await this.createFile() : await this.openExisting(existing);
    const opened = await fstat(fd, { bigint: true });
    const identity = getFileIdentity(opened);
    const isBlockDevice = opened.isBlockDevice();
    if (options.exclusive) await this.lock(fd, opened);
    await this.initializeSize(fd);
    const access = isBlockDevice ? await this.examineDisk(fd, opened) : await this.examineFile(fd);
    const storage = await readStorage(fd, opened);
    // A static import would load koffi before `systemCalls` can explain why that fails.
    const { InlineReader } = await import('../data-path/page-cache.ts');
    let upgrade: Promise<void> | undefined;
    const file: OpenedFile = {
      name: path,
      loop: options.loop,
      fd,
      ...(this.isDeferred
        ? { flushFd: fd, metaFd: fd, uncachedFd: -1 }
        : await this.openSyncFds(fd, access.direct, storage)),
      ...access,
      identity,
      readOnly: options.readOnly,
      isBlockDevice,
      storage,
      isLinked: opened.nlink > 0n,
      inlineReader: access.direct ? null : new InlineReader(fd, storage.fsMagic),
      syscalls,
      extend: (sizeBytes) => this.extend(fd, sizeBytes),
      readSizeBytes: () => readSizeBytes(fd),
      release: () => this.release(),
      undo: () => this.undo(),
      allowWrites: () => (upgrade ??= this.reopenWritable(file, opened)),
    };
    return new FileDevice(file);
  }

  private async examineDisk(fd: number, { rdev }: BigIntStats): Promise<Access> {
    const { path, options } = this;
    const disk = await readBlockDeviceInfo(rdev);
    checkSize(path, disk.sizeBytes);
    if (disk.readOnly && !options.readOnly)
      throw new OpenError('read-only', `${path} is a read-only device`);
    // Such a disk fails each write that is not at a zone's write pointer (queue/zoned in sysfs-block).
    if (disk.isZoned && !options.readOnly) {
      const reason =
        'is a zoned disk (host-managed SMR or ZNS), which accepts only sequential writes';
      throw new OpenError('zoned', `${path} ${reason}. Use a conventional disk`);
    }
    const sectors = disk.sizeBytes / SECTOR_SIZE;
    const { logicalBlockSize } = disk;
    const { cache, maxBlockBytes = logicalBlockSize } = options;
    // The page cache can emulate smaller blocks, but the disk can zero only its own.
    if (logicalBlockSize > maxBlockBytes && cache !== 'none')
      return {
        sectors,
        direct: false,
        logicalBlockSize: maxBlockBytes,
        canDiscard: false,
        zeroes: 'none',
      };
    const direct = this.tryEnableDirect(fd, true);
    return { sectors, direct, logicalBlockSize, ...describeDiskZeroing(disk) };
  }

  private async examineFile(fd: number): Promise<Access> {
    const { readOnly, exclusive, defersProbe = false } = this.options;
    const file = { fd, sizeBytes: await readSizeBytes(fd), syscalls: this.syscalls };
    checkSize(this.path, file.sizeBytes);
    const direct = this.tryEnableDirect(fd, false);
    return {
      sectors: file.sizeBytes / SECTOR_SIZE,
      direct,
      logicalBlockSize: direct
        ? await probeDirectBlockSize(file, exclusive && !readOnly)
        : SECTOR_SIZE,
      canDiscard: readOnly || defersProbe || (await probeHolePunching(file)),
      zeroes: 'fast',
    };
  }

  /** O_DIRECT does not affect a sync, so `flushFd` can also serve the reads that bypass the cache. */
  private async openSyncFds(
    fd: number,
    direct: boolean,
    { fsMagic }: Storage,
  ): Promise<Pick<OpenedFile, 'flushFd' | 'metaFd' | 'uncachedFd'>> {
    const flushFd = await this.reopen(fd);
    const metaFd = await this.reopen(fd, constants.O_DSYNC);
    const hasDiskCache = !direct && !isInMemoryFilesystem(fsMagic) && !isRemoteFilesystem(fsMagic);
    const isUncached = hasDiskCache && this.syscalls.setDirect(flushFd) === ERRNO.OK;
    return { flushFd, metaFd, uncachedFd: isUncached ? flushFd : -1 };
  }

  /**
   * Moves the claim to the descriptor that writes. A claim belongs to one descriptor, and `truncate_bdev_range`
   * fails the discards and the zeroing of any other with EBUSY if the range has dirty pages.
   */
  private async reopenWritable(file: OpenedFile, stats: BigIntStats): Promise<void> {
    if (!this.isDeferred) return;
    this.isDeferred = false;
    const syncFds = await this.openSyncFds(file.fd, file.direct, file.storage);
    if (this.claimFd !== undefined) {
      this.fds.splice(this.fds.indexOf(this.claimFd), 1);
      await close(this.claimFd);
    }
    const flags =
      this.accessMode | this.getClaimFlag(stats) | (file.direct ? constants.O_DIRECT : 0);
    const fd = await this.openUnlessBusy(stats, () => reopenFd(this.path, file.fd, flags));
    Object.assign(file, { fd, ...syncFds });
  }

  /** Closes all descriptors, which releases the lock. */
  async release(): Promise<void> {
    if (this.lockedIdentity !== undefined) lockedFiles.delete(this.lockedIdentity);
    this.lockedIdentity = undefined;
    // Ignore errors: Linux frees the descriptor regardless, and the owner has already flushed its
    // data.
    for (const fd of this.fds.splice(0)) await close(fd).catch(ignore(isSystemError));
  }

  /**
   * Deletes a created file or shrinks an extended one, then closes the file. A file that another
   * opener locked or replaced first is left unchanged.
   */
  async undo(): Promise<void> {
    const fd = this.fds[0];
    try {
      if (fd === undefined || this.isOwnedElsewhere) return;
      if (this.wasCreated) await deleteLegPath(this.path);
      else if (this.originalSizeBytes !== null) await ftruncate(fd, this.originalSizeBytes);
    } finally {
      this.wasCreated = false;
      this.originalSizeBytes = null;
      await this.release();
    }
  }

  private async createFile(): Promise<number> {
    const { path, options } = this;
    if (options.create === undefined || options.readOnly) {
      throw new OpenError('missing', `${path} does not exist`);
    }
    const problem = await validateNewLegPath(path);
    if (problem !== undefined) {
      throw new OpenError('missing', `${path} does not exist, and ${problem}`);
    }
    const { O_RDWR, O_CREAT } = constants;
    try {
      const fd = await openLegPath(path, O_RDWR | O_CREAT);
      this.fds.push(fd);
      this.wasCreated = true;
      return fd;
    } catch (error) {
      if (getErrorCode(error) !== 'ENOENT') throw error;
      throw new OpenError('missing', `${path} cannot be created: ${dirname(path)} does not exist`);
    }
  }

  private async openExisting(existing: BigIntStats): Promise<number> {
    const { readOnly, exclusive, defersWrites = false } = this.options;
    this.isDeferred = defersWrites && !readOnly && existing.isBlockDevice();
    // Check this daemon's own locks first, because EBUSY from the kernel would not identify the
    // holder.
    if (exclusive) this.rejectIfLocked(getFileIdentity(existing));
    const flags = this.accessMode | this.getClaimFlag(existing);
    const fd = await this.openUnlessBusy(existing, () => openLegPath(this.path, flags));
    if (!this.isDeferred) return fd;
    this.claimFd = fd;
    return this.reopen(fd);
  }

  private get accessMode(): number {
    return this.options.readOnly || this.isDeferred ? constants.O_RDONLY : constants.O_RDWR;
  }

  /** With O_EXCL, the kernel rejects a block device that is mounted or claimed, for example by md or LVM. */
  private getClaimFlag(stats: BigIntStats): number {
    return stats.isBlockDevice() && this.options.exclusive ? constants.O_EXCL : 0;
  }

  private async openUnlessBusy(stats: BigIntStats, open: () => Promise<number>): Promise<number> {
    for (let triesLeft = LOCK_TRIES; triesLeft > 0; triesLeft -= 1) {
      const fd = await open().catch(ignore(['EBUSY']));
      if (fd !== undefined) {
        this.fds.push(fd);
        return fd;
      }
      await sleep(LOCK_RETRY_MS);
    }
    throw createInUseError(this.path, stats);
  }

  private tryEnableDirect(fd: number, isBlockDevice: boolean): boolean {
    const { path, syscalls } = this;
    const { cache } = this.options;
    if ((cache ?? (isBlockDevice ? 'none' : 'writeback')) === 'writeback') return false;
    const errno = syscalls.setDirect(fd);
    if (errno === ERRNO.OK) return true;
    if (cache === undefined) return false;
    const reason =
      errno === ERRNO.EINVAL ? 'its filesystem does not support O_DIRECT' : errnoName(errno);
    const message = `${path} cannot be opened with cache=none: ${reason}. Use cache=writeback`;
    throw new OpenError('no-direct', message);
  }

  /**
   * Opens a new file description through /proc/self/fd, which reaches the same file even if the
   * path changed.
   */
  private async reopen(fd: number, extraFlags = 0): Promise<number> {
    const flags = this.accessMode | extraFlags;
    const newFd = await reopenFd(this.path, fd, flags);
    this.fds.push(newFd);
    return newFd;
  }

  private rejectIfLocked(identity: string): void {
    const holder = lockedFiles.get(identity);
    if (holder === undefined) return;
    this.isOwnedElsewhere = true;
    const as = holder === this.path ? '' : ` as ${holder}`;
    throw new OpenError('busy', `${this.path} is already in use by this daemon${as}`);
  }

  /**
   * Takes a flock(2) on a regular file, retrying for about a second. A block device has
   * already been claimed by `openExisting`. Then records the file in `lockedFiles`, and checks that
   * the path still names the file.
   * @throws OpenError with code `busy`, `held` or `contested` if the file is already locked or was
   *   replaced, in which case `undo` leaves the file alone, or `failed` for any other error from
   *   flock(2).
   */
  private async lock(fd: number, stats: BigIntStats): Promise<void> {
    const { path, syscalls } = this;
    const identity = getFileIdentity(stats);
    this.rejectIfLocked(identity);
    // NFS refuses an exclusive lock on a read-only descriptor (`nfs4_proc_lock`).
    const operation = (this.options.readOnly ? LOCK.SH : LOCK.EX) | LOCK.NB;
    let triesLeft = LOCK_TRIES;
    while (stats.isFile()) {
      // Another open in this process may have taken the lock during an earlier attempt.
      this.rejectIfLocked(identity);
      const errno = await syscalls.flockAsync(fd, operation);
      triesLeft -= 1;
      if (errno === ERRNO.OK) break;
      if (errno !== ERRNO.EAGAIN) {
        throw new OpenError('failed', `${path} cannot be locked: ${errnoName(errno)}`);
      }
      if (triesLeft === 0) {
        this.isOwnedElsewhere = true;
        throw createInUseError(path, stats);
      }
      await sleep(LOCK_RETRY_MS);
    }
    lockedFiles.set(identity, path);
    this.lockedIdentity = identity;
    // Check that the path still names the locked file, because the previous holder of the lock may
    // have removed or replaced the file.
    const now = await statOrUndefined(path);
    if (now === undefined || getFileIdentity(now) !== identity) {
      this.isOwnedElsewhere = true;
      throw new OpenError('busy', `${path} was replaced while it was being opened`);
    }
  }

  private async initializeSize(fd: number): Promise<void> {
    const { path, options } = this;
    const stats = await fstat(fd, { bigint: true });
    if (!stats.isFile() || stats.size > 0n) return;
    if (options.create === undefined || options.readOnly) {
      throw new OpenError('empty', `${path} is empty`);
    }
    const { sizeBytes } = options.create;
    checkSize(path, sizeBytes);
    await this.extend(fd, sizeBytes);
    await fsync(fd);
    await syncLegDirectory(path);
  }

  private async extend(fd: number, sizeBytes: number): Promise<void> {
    const { size } = await fstat(fd, { bigint: true });
    assert(Number(size) <= sizeBytes, 'a leg file must never be truncated');
    this.originalSizeBytes ??= Number(size);
    await ftruncate(fd, sizeBytes);
  }
}

async function readSizeBytes(fd: number): Promise<number> {
  const stats = await fstat(fd, { bigint: true });
  return stats.isFile() ? Number(stats.size) : (await readBlockDeviceInfo(stats.rdev)).sizeBytes;
}

/** A zeroing command that allocates would fill a thin disk, which therefore zeroes by a discard. */
function describeDiskZeroing(disk: BlockDeviceInfo): ZeroingSupport {
  const { hasDiscard: canDiscard, hasWriteZeroes, zeroingAllocates } = disk;
  if (!canDiscard) return { canDiscard, zeroes: hasWriteZeroes ? 'fast' : 'none' };
  return { canDiscard, zeroes: hasWriteZeroes && !zeroingAllocates ? 'fast' : 'slow' };
}

function checkSize(path: string, sizeBytes: number): void {
  if (sizeBytes === 0) throw new OpenError('empty', `${path} is empty`);
  if (sizeBytes % SECTOR_SIZE !== 0) {
    throw new OpenError(
      'size',
      `${path} has a size of ${sizeBytes} bytes, which is not a multiple of ${SECTOR_SIZE}`,
    );
  }
  if (sizeBytes > MAX_BYTES) {
    throw new OpenError('size', `${path} is too large: ${sizeBytes} bytes (maximum 2^53 - 1)`);
  }
}

function getFileIdentity(stats: BigIntStats): string {
  return stats.isBlockDevice() ? `block:${stats.rdev}` : `${stats.dev}:${stats.ino}`;
}

async function statOrUndefined(path: string): Promise<BigIntStats | undefined> {
  try {
    return await stat(path, { bigint: true });
  } catch (error) {
    if (getErrorCode(error) === 'ENOENT') return undefined;
    throw toOpenError(path, error);
  }
}

/**
 * Directories whose content does not survive a reboot. Without this check, the path of a missing
 * disk under /dev would silently become a file in memory.
 */
const VOLATILE_DIRS = ['/dev', '/proc', '/sys', '/run'];

/**
 * Returns the reason why a leg file must not be created at `path`, or undefined if creating it is
 * allowed. The function rejects a file name that looks like HOST:PORT, and any path whose real
 * parent directory is in or under one of `VOLATILE_DIRS`.
 */
export async function validateNewLegPath(path: string): Promise<string | undefined> {
  if (/.:\d{1,5}$/.test(basename(path))) {
    return (
      'dmiod does not create a file whose name looks like HOST:PORT. ' +
      'For an NBD server, use nbd://HOST:PORT/NAME'
    );
  }
  const parent = dirname(path);
  const dir = await realpath(parent).catch(fallBackOn(isSystemError, parent));
  const volatileDir = VOLATILE_DIRS.find(
    (prefix) => dir === prefix || dir.startsWith(`${prefix}/`),
  );
  if (volatileDir === undefined) return undefined;
  return `dmiod does not create leg files under ${volatileDir}. Check the path, or create the file yourself first`;
}
