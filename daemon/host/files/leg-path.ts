/*
 * The only code that opens, creates or deletes a leg by its path. A lint rule enforces that.
 *
 * The daemon runs as root, and a leg may be in a directory to which other users can write. Such a user
 * could redirect the daemon to any file with a link, or block it with a FIFO, and could do so between a
 * check and the open. Each operation therefore first *pins* the file or its directory with O_PATH, which
 * has no effect on the file. It then checks the pinned object, and reaches that same object through
 * /proc/self/fd.
 */
import fs, { constants, type BigIntStats } from 'node:fs';
import { basename, dirname } from 'node:path';
import { promisify } from 'node:util';

import { getErrorCode } from '../os/system-error.ts';
import { OpenError } from './open-error.ts';
import { resolveTrustedPath, verifyOpenedPath } from './trusted-path.ts';

const { O_CREAT, O_DIRECTORY, O_EXCL, O_RDONLY, O_RDWR, S_IWGRP, S_IWOTH } = constants;
const O_PATH = 0o10000000;

const open = promisify(fs.open);
const close = promisify(fs.close);
const lstat = promisify(fs.lstat);
const fstat = promisify(fs.fstat);
const fsync = promisify(fs.fsync);
const ftruncate = promisify(fs.ftruncate);
const unlink = promisify(fs.unlink);

/**
 * Opens a regular file or block device with the flags of open(2), and returns the descriptor. O_CREAT implies
 * O_EXCL, and gives the file mode 0600 because it will hold the content of a disk.
 * @throws OpenError if the path is not trustworthy or names something else, or the system error
 */
export function openLegPath(path: string, flags: number): Promise<number> {
  if ((flags & O_CREAT) !== 0)
    return withPinnedDirectory(path, (entry) => open(entry, flags | O_EXCL, 0o600));
  return withPinned(path, 0, async (pin, stats, resolved) => {
    checkFileType(path, stats);
    await checkHardLinks(path, stats, resolved);
    return reopenFd(path, pin, flags);
  });
}

/**
 * Durably gives a sparse file at least `minBytes`, and returns its size.
 * @throws as `openLegPath`
 */
export async function extendLegPath(
  path: string,
  minBytes: number,
  mayCreate: boolean,
): Promise<number> {
  const fd = await openLegPath(path, O_RDWR).catch((error: unknown) => {
    if (!mayCreate || getErrorCode(error) !== 'ENOENT') throw error;
    return openLegPath(path, O_RDWR | O_CREAT);
  });
  try {
    const sizeBytes = Math.max(minBytes, (await fstat(fd)).size);
    await ftruncate(fd, sizeBytes);
    await fsync(fd);
    await syncLegDirectory(path);
    return sizeBytes;
  } finally {
    await close(fd);
  }
}

/**
 * Deletes the name `path` if it exists. A symbolic link is deleted itself, and not its target.
 * @throws OpenError if the directory's path is not trustworthy, or the system error
 */
export async function deleteLegPath(path: string): Promise<void> {
  await withPinnedDirectory(path, unlink).catch((error: unknown) => {
    if (getErrorCode(error) !== 'ENOENT') throw error;
  });
}

/** Makes the creation or deletion of `path` durable. */
export async function syncLegDirectory(path: string): Promise<void> {
  const fd = await open(dirname(path), O_RDONLY | O_DIRECTORY);
  await fsync(fd).finally(() => close(fd));
}

/** Opens a new file description for `fd`, which reaches the same file even if `path` has changed. */
export function reopenFd(path: string, fd: number, flags: number): Promise<number> {
  return open(`/proc/self/fd/${fd}`, flags).catch((error: unknown) => {
    if (getErrorCode(error) !== 'ENOENT') throw restorePath(error, fd, path);
    throw new OpenError('failed', `${path} cannot be opened: /proc is not mounted`);
  });
}

/** @throws OpenError unless `stats` describes a regular file or a block device */
export function checkFileType(path: string, stats: BigIntStats): void {
  if (stats.isFile() || stats.isBlockDevice()) return;
  const expected = 'not a file or block device';
  if (stats.isDirectory()) throw new OpenError('directory', `${path} is a directory, ${expected}`);
  const kind = stats.isFIFO() ? 'FIFO' : stats.isSocket() ? 'socket' : 'character device';
  throw new OpenError('not-a-device', `${path} is a ${kind}, ${expected}`);
}

/** Refuses a name that another user may have given to a file to which that user has no access. */
async function checkHardLinks(
  path: string,
  stats: BigIntStats,
  resolved: string | undefined,
): Promise<void> {
  // A path through /proc names a descriptor, and has no directory to check.
  if (stats.nlink <= 1n || resolved === undefined) return;
  const directory = dirname(resolved);
  const isPrivate = await withPinned(directory, O_DIRECTORY, async (pin, { uid, mode }) => {
    // The directory may have been exchanged since the file was pinned.
    const entry = await lstat(`/proc/self/fd/${pin}/${basename(resolved)}`, { bigint: true });
    if (entry.dev !== stats.dev || entry.ino !== stats.ino)
      throw new OpenError('busy', `${path} was replaced while it was being opened`);
    const hasTrustedOwner = [0, process.geteuid?.(), Number(stats.uid)].includes(Number(uid));
    return hasTrustedOwner && (Number(mode) & (S_IWGRP | S_IWOTH)) === 0;
  });
  if (isPrivate) return;
  const reason = `it has ${stats.nlink} hard links, and another user can write to ${directory}`;
  const remedy = 'Remove the other links, or move the file to a private directory';
  throw new OpenError('permission', `${path} cannot be opened safely: ${reason}. ${remedy}`);
}

/** Pins `path`, and runs `use` if no symbolic link of another user has led there. */
async function withPinned<T>(
  path: string,
  flags: number,
  use: (pin: number, stats: BigIntStats, resolved: string | undefined) => Promise<T>,
): Promise<T> {
  const resolved = await resolveTrustedPath(path);
  const pin = await open(path, O_PATH | flags);
  try {
    // Count the links first. If a hard link has been removed by then, the check of the path notices.
    const stats = await fstat(pin, { bigint: true });
    if (resolved !== undefined) await verifyOpenedPath(path, resolved, pin);
    return await use(pin, stats, resolved);
  } finally {
    await close(pin);
  }
}

/** Pins the directory of `path`, and runs `use` with a path to the entry in that directory. */
function withPinnedDirectory<T>(path: string, use: (entry: string) => Promise<T>): Promise<T> {
  return withPinned(dirname(path), O_DIRECTORY, (pin) =>
    use(`/proc/self/fd/${pin}/${basename(path)}`).catch((error: unknown) => {
      throw restorePath(error, pin, dirname(path));
    }),
  );
}

/** Makes a system error name `path` in place of the descriptor's entry in /proc. */
function restorePath(error: unknown, fd: number, path: string): unknown {
  const failure = error as NodeJS.ErrnoException;
  const restore = (text: string): string => text.replace(`/proc/self/fd/${fd}`, () => path);
  return Object.assign(failure, {
    message: restore(failure.message),
    path: restore(failure.path ?? path),
  });
}
