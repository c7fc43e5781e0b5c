import { constants, type BigIntStats } from 'node:fs';
import fs from 'node:fs';
import { dirname } from 'node:path';
import { promisify } from 'node:util';
import { setTimeout as sleep } from 'node:timers/promises';
import { assert } from '../../core/base/assert.ts';
import { ERRNO, errnoName } from '../../core/base/errno.ts';
import { MAX_BYTES, SECTOR_SIZE } from '../../core/base/units.ts';
import type { Loop } from '../../core/block/loop.ts';
import type { CacheMode } from '../../core/control/cache.ts';
import { getErrorCode } from '../os/system-error.ts';
import { LOCK, systemCalls, type SystemCalls } from '../os/syscalls.ts';
import { readBlockDeviceInfo, type BlockDeviceInfo } from './block-device-info.ts';
import { FileDevice } from './file-device.ts';
import { validateNewLegPath } from './new-file.ts';
import { OpenError, toOpenError } from './open-error.ts';
import { resolveTrustedPath, verifyOpenedPath } from './trusted-path.ts';
import { UnsupportedFallocModes, PROBE_MODE } from './zero-plan.ts';
import { allocateAligned } from '../os/aligned-memory.ts';

export interface OpenFileOptions {
  /** Where the device's bios end. */
  readonly loop: Loop;
  readonly readOnly: boolean;
  /** When nothing is at the path, or an empty file: make it, sparse and this long. */
  readonly create?: { readonly sizeBytes: number };
  /** Default: `none`, which is O_DIRECT, for a block device, where it can be; `writeback` for a file. */
  readonly cache?: CacheMode | undefined;
  /** A disk with longer blocks takes shorter ones all the same, through the page cache. */
  readonly maxBlockBytes?: number | undefined;
  /** Hold an exclusive lock until close; a file somebody else has locked is refused. */
  readonly exclusive: boolean;
  /** For tests. */
  readonly syscalls?: SystemCalls;
}

/**
 * udev looks into a block device under a lock of its own, for a moment, when something closed it. And of a file
 * that we have closed ourselves the lock was seen to last a moment longer, on a busy machine.
 */
const LOCK_TRIES = 20;
const LOCK_RETRY_MS = 50;

/** Files this process holds exclusively: identity -> path. flock cannot tell us from others. */
const lockedFiles = new Map<string, string>();

const stat = promisify(fs.stat);
const fstat = promisify(fs.fstat);
const open = promisify(fs.open);
const close = promisify(fs.close);
const unlink = promisify(fs.unlink);
const ftruncate = promisify(fs.ftruncate);
const fsync = promisify(fs.fsync);

/**
 * Opens a regular file or a block device as a BlockDevice. What is refused leaves nothing behind:
 * no lock, no descriptor, no half-made file.
 * @throws OpenError one sentence that names the path
 */
export async function openFileDevice(path: string, options: OpenFileOptions): Promise<FileDevice> {
  const opener = new FileOpener(path, options);
  try {
    return await opener.run();
  } catch (error) {
    // What went wrong first is what the user has to know.
    await opener.undo().catch(() => undefined);
    throw toOpenError(path, error);
  }
}

/**
 * Refuses two paths of one file, also through symbolic and hard links. Paths where nothing is yet, or where nobody
 * can look, are left out; openFileDevice says what is wrong with them.
 * @throws OpenError naming both paths
 */
export async function checkDistinctFiles(paths: readonly string[]): Promise<void> {
  const seen = new Map<string, string>();
  for (const path of paths) {
    const stats = await statOrUndefined(path).catch(() => undefined);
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

/** One attempt to open, with what must be undone should it fail. */
class FileOpener {
  private readonly path: string;
  private readonly options: OpenFileOptions;
  private readonly syscalls: SystemCalls;
  private readonly fds: number[] = [];
  private lockedIdentity: string | undefined;
  /** Nothing was at the path: the file is removed again. */
  private wasCreated = false;
  /** A file that was made longer is cut again; null: it was not. */
  private originalSizeBytes: number | null = null;
  /** The lock, or the path, has gone to somebody else. */
  private isOwnedElsewhere = false;

  constructor(path: string, options: OpenFileOptions) {
    this.path = path;
    this.options = options;
    this.syscalls = options.syscalls ?? systemCalls();
  }

  async run(): Promise<FileDevice> {
    const { path, options, syscalls } = this;
    const resolvedPath = await resolveTrustedPath(path);
    const existing = await statOrUndefined(path);
    if (existing !== undefined) checkFileType(path, existing);
    const fd = existing === undefined ? await this.createFile() : await this.openExisting(existing);
    if (resolvedPath !== undefined) await verifyOpenedPath(path, resolvedPath, fd);
    const opened = await fstat(fd, { bigint: true });
    checkFileType(path, opened);
    const identity = getFileIdentity(opened);
    const isBlockDevice = opened.isBlockDevice();
    if (options.exclusive) await this.lock(fd, identity);
    await this.initializeSize(fd);
    const info = isBlockDevice ? await readBlockDeviceInfo(opened.rdev) : await readFileInfo(fd);
    checkSize(path, info.sizeBytes);
    if (info.readOnly && !options.readOnly) {
      throw new OpenError('read-only', `${path} is a read-only device`);
    }
    const { cache, maxBlockBytes = info.logicalBlockSize } = options;
    const emulatesSmallBlocks =
      isBlockDevice && info.logicalBlockSize > maxBlockBytes && cache !== 'none';
    const direct = !emulatesSmallBlocks && this.tryEnableDirect(fd, isBlockDevice);
    const block = emulatesSmallBlocks ? maxBlockBytes : info.logicalBlockSize;
    const unsupportedModes = new UnsupportedFallocModes();
    // Zeros by the disk itself are for whole blocks of its own.
    if (emulatesSmallBlocks) unsupportedModes.addAll();
    else if (!options.readOnly && !isBlockDevice) {
      probeFallocateModes(unsupportedModes, syscalls, fd, info.sizeBytes);
    }
    return new FileDevice({
      name: path,
      loop: options.loop,
      fd,
      flushFd: await this.reopen(fd),
      metaFd: await this.reopen(fd, constants.O_DSYNC),
      sectors: info.sizeBytes / SECTOR_SIZE,
      identity,
      readOnly: options.readOnly,
      isBlockDevice,
      logicalBlockSize: direct ? await probeDirectBlockSize(fd, block, info.sizeBytes) : block,
      direct,
      unsupportedModes,
      syscalls,
      extend: (sizeBytes) => this.extend(fd, sizeBytes),
      readSizeBytes: async () =>
        (isBlockDevice ? await readBlockDeviceInfo(opened.rdev) : await readFileInfo(fd)).sizeBytes,
      release: () => this.release(),
      undo: () => this.undo(),
    });
  }

  /** Closes; the lock goes with the descriptor. */
  async release(): Promise<void> {
    if (this.lockedIdentity !== undefined) lockedFiles.delete(this.lockedIdentity);
    this.lockedIdentity = undefined;
    // Linux lets go of a descriptor whatever close says; what had to be durable was flushed before.
    for (const fd of this.fds.splice(0)) await close(fd).catch(() => undefined);
  }

  /**
   * Takes back what the opening did to the file system, then closes. When somebody else was faster
   * to lock the file, or to replace it, it is theirs and stays.
   */
  async undo(): Promise<void> {
    const fd = this.fds[0];
    try {
      if (fd === undefined || this.isOwnedElsewhere) return;
      if (this.wasCreated) await unlink(this.path);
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
    const { O_RDWR, O_CREAT, O_EXCL } = constants;
    try {
      // The owner's only: it will hold the content of a disk.
      const fd = await open(path, O_RDWR | O_CREAT | O_EXCL, 0o600);
      this.fds.push(fd);
      this.wasCreated = true;
      return fd;
    } catch (error) {
      if (getErrorCode(error) !== 'ENOENT') throw error;
      throw new OpenError('missing', `${path} cannot be created: ${dirname(path)} does not exist`);
    }
  }

  private async openExisting(existing: BigIntStats): Promise<number> {
    const { readOnly, exclusive } = this.options;
    const { O_RDONLY, O_RDWR, O_EXCL } = constants;
    // The kernel would say that a block device is busy, and not by whom.
    if (exclusive) this.rejectIfLocked(getFileIdentity(existing));
    // For a block device O_EXCL asks the kernel whether it is mounted, or part of something.
    const exclusiveFlag = existing.isBlockDevice() && exclusive && !readOnly ? O_EXCL : 0;
    const fd = await open(this.path, (readOnly ? O_RDONLY : O_RDWR) | exclusiveFlag);
    this.fds.push(fd);
    return fd;
  }

  /** True: the descriptor goes around the page cache, as asked or because that is its kind's default. */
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

  /** Through /proc the same file is met, whatever the path has become meanwhile. */
  private async reopen(fd: number, extraFlags = 0): Promise<number> {
    const { O_RDONLY, O_RDWR } = constants;
    const flags = (this.options.readOnly ? O_RDONLY : O_RDWR) | extraFlags;
    try {
      const newFd = await open(`/proc/self/fd/${fd}`, flags);
      this.fds.push(newFd);
      return newFd;
    } catch (error) {
      if (getErrorCode(error) !== 'ENOENT') throw error;
      const message = `${this.path} cannot be opened a second time: /proc is not mounted`;
      throw new OpenError('failed', message);
    }
  }

  private rejectIfLocked(identity: string): void {
    const holder = lockedFiles.get(identity);
    if (holder === undefined) return;
    this.isOwnedElsewhere = true;
    const as = holder === this.path ? '' : ` as ${holder}`;
    throw new OpenError('busy', `${this.path} is already in use by this daemon${as}`);
  }

  private async lock(fd: number, identity: string): Promise<void> {
    const { path, syscalls } = this;
    this.rejectIfLocked(identity);
    let triesLeft = LOCK_TRIES;
    for (;;) {
      const errno = syscalls.flock(fd, LOCK.EX | LOCK.NB);
      triesLeft -= 1;
      if (errno === ERRNO.OK) break;
      if (errno !== ERRNO.EAGAIN) {
        throw new OpenError('failed', `${path} cannot be locked: ${errnoName(errno)}`);
      }
      if (triesLeft === 0) {
        this.isOwnedElsewhere = true;
        throw new OpenError('busy', `${path} is in use: another process holds its lock`);
      }
      await sleep(LOCK_RETRY_MS);
    }
    lockedFiles.set(identity, path);
    this.lockedIdentity = identity;
    // Whoever had the lock before us may have removed the file meanwhile.
    const now = await statOrUndefined(path);
    if (now === undefined || getFileIdentity(now) !== identity) {
      this.isOwnedElsewhere = true;
      throw new OpenError('busy', `${path} was replaced while it was being opened`);
    }
  }

  /** Gives a new or an empty file its size, and makes sure that a crash leaves it that way. */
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
    const directory = await open(dirname(path), constants.O_RDONLY);
    await fsync(directory).finally(() => close(directory));
  }

  /** Makes a file longer, by a hole; it is so after a crash, too. */
  private async extend(fd: number, sizeBytes: number): Promise<void> {
    const { size } = await fstat(fd, { bigint: true });
    assert(Number(size) <= sizeBytes, 'a leg file must never be truncated');
    this.originalSizeBytes ??= Number(size);
    await ftruncate(fd, sizeBytes);
    await fsync(fd);
  }
}

/** A regular file as if sysfs knew it. */
async function readFileInfo(fd: number): Promise<BlockDeviceInfo> {
  const { size } = await fstat(fd, { bigint: true });
  return { sizeBytes: Number(size), logicalBlockSize: SECTOR_SIZE, readOnly: false };
}

/**
 * Asks beyond the end, where nothing can be lost: the answer tells what the file system can do. The file's time is put
 * back, for it tells who else has written there; who may not do that does not ask, and hears of it later.
 */
function probeFallocateModes(
  unsupported: UnsupportedFallocModes,
  syscalls: SystemCalls,
  fd: number,
  sizeBytes: number,
): void {
  const { mtimeNs } = fs.fstatSync(fd, { bigint: true });
  if (syscalls.setMtime(fd, mtimeNs) !== ERRNO.OK) return;
  const errno = syscalls.fallocate(fd, PROBE_MODE, sizeBytes, SECTOR_SIZE);
  syscalls.setMtime(fd, mtimeNs);
  if (errno === ERRNO.EOPNOTSUPP || errno === ERRNO.ENOSYS) unsupported.add(PROBE_MODE);
}

function checkFileType(path: string, stats: BigIntStats): void {
  if (stats.isFile() || stats.isBlockDevice()) return;
  const expected = 'not a file or block device';
  if (stats.isDirectory())
    throw new OpenError('directory', `${path} is a directory, not a file or block device`);
  const kind = stats.isFIFO() ? 'FIFO' : stats.isSocket() ? 'socket' : 'character device';
  throw new OpenError('not-a-device', `${path} is a ${kind}, ${expected}`);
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

/** A block device is its number, whichever of its nodes was named. */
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

/** O_DIRECT: what a descriptor wants of those who use it. */

const read = promisify(fs.read);

/** Longest logical block there is. */
const MAX_LOGICAL_BLOCK_BYTES = 65536;

/**
 * The block in which an O_DIRECT descriptor reads and writes: the shortest, from `least` on, that it
 * takes a read of. Asked is the file itself: what a file system wants is its disk's block or its
 * own, and only a young kernel says which.
 */
export async function probeDirectBlockSize(
  fd: number,
  minBytes: number,
  sizeBytes: number,
): Promise<number> {
  const memory = allocateAligned(MAX_LOGICAL_BLOCK_BYTES);
  for (let block = minBytes; block < MAX_LOGICAL_BLOCK_BYTES; block *= 2) {
    // Not at 0, where any offset is aligned, if the file is that long.
    const offset = sizeBytes >= 2 * block ? block : 0;
    try {
      await read(fd, memory, 0, block, offset);
      return block;
    } catch (error) {
      if (getErrorCode(error) !== 'EINVAL') throw error;
    }
  }
  return MAX_LOGICAL_BLOCK_BYTES;
}
