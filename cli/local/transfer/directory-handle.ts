/*
 * Confines file access to one directory, which another user may be able to write to.
 *
 * The directory is opened once, and each file is then reached through that descriptor, so renaming
 * the directory or a parent redirects nothing. No operation follows a symbolic link within the
 * directory, and only regular files are opened. Node has no openat(2), so the descriptor's entry in
 * /proc/self/fd stands in for it.
 */

import { constants, type Stats } from 'node:fs';
import { lstat, mkdir, open, readdir, rename, unlink, type FileHandle } from 'node:fs/promises';
import { basename, dirname, join } from 'node:path';
import { fallBackOn, ignore } from '../../../core/base/expected-errors.ts';
import { ControlError } from '../../../core/control/error.ts';
import { OpenError } from '../../../daemon/host/files/open-error.ts';
import { resolveTrustedPath, verifyOpenedPath } from '../../../daemon/host/files/trusted-path.ts';

const { O_CREAT, O_DIRECTORY, O_EXCL, O_NOFOLLOW, O_RDONLY, O_RDWR } = constants;
/** From fcntl.h. Such a descriptor names a file without opening it. */
const O_PATH = 0o10000000;
const MAX_TEXT_BYTES = 64 * 1024;
/** The errors with which network and FUSE filesystems reject fsync(2) of a directory. */
const NO_DIRECTORY_SYNC = ['EINVAL', 'ENOTSUP', 'ENOSYS', 'EBADF'];

/** An open directory, which the caller must close. Methods throw filesystem errors. */
export class DirectoryHandle {
  /** The path as the caller has given it, for messages and reports. */
  readonly path: string;
  readonly handle: FileHandle;

  /** @throws ControlError as `resolveLinks`, or a filesystem error */
  static async open(path: string): Promise<DirectoryHandle> {
    const resolved = await resolveLinks(path);
    const handle = await open(resolved, O_RDONLY | O_DIRECTORY);
    try {
      await verifyOpenedPath(path, resolved, handle.fd);
    } catch (error) {
      await handle.close();
      throw toControlError(error);
    }
    return new DirectoryHandle(path, handle);
  }

  /** Opens the directory, after durably creating it and its parents if necessary. */
  static async create(path: string): Promise<DirectoryHandle> {
    const existing = await DirectoryHandle.open(path).catch(fallBackOn(['ENOENT'], null));
    if (existing !== null) return existing;
    const parent = await DirectoryHandle.create(dirname(path));
    try {
      await mkdir(parent.locate(basename(path)), 0o700).catch(ignore(['EEXIST']));
      await parent.sync();
    } finally {
      await parent.close();
    }
    return DirectoryHandle.open(path);
  }

  private constructor(path: string, handle: FileHandle) {
    this.path = path;
    this.handle = handle;
  }

  getPath(name: string): string {
    return join(this.path, name);
  }

  /** Returns a path that leads to the file through the descriptor, or to the directory itself. */
  locate(name = '.'): string {
    return `/proc/self/fd/${this.handle.fd}/${name}`;
  }

  list(): Promise<string[]> {
    return readdir(this.locate());
  }

  stat(name: string): Promise<Stats | null> {
    return lstat(this.locate(name)).catch(fallBackOn(['ENOENT'], null));
  }

  /** Opens an existing regular file. The type is checked first, because a FIFO would block. */
  async openFile(name: string, flags = O_RDONLY): Promise<FileHandle> {
    const entry = await open(this.locate(name), O_PATH | O_NOFOLLOW);
    try {
      if (!(await entry.stat()).isFile()) throw new Error(`${name} is not a regular file`);
      return await open(`/proc/self/fd/${entry.fd}`, flags);
    } finally {
      await entry.close();
    }
  }

  /** Creates a file that only its owner can read. Fails with EEXIST if the name is taken. */
  createFile(name: string): Promise<FileHandle> {
    return open(this.locate(name), O_RDWR | O_CREAT | O_EXCL, 0o600);
  }

  /** Returns the first 64 KiB of a file. */
  async readText(name: string): Promise<string> {
    const file = await this.openFile(name);
    const reading = file.read(Buffer.alloc(MAX_TEXT_BYTES), 0, MAX_TEXT_BYTES, 0);
    const { buffer, bytesRead } = await reading.finally(() => file.close());
    return buffer.toString('utf8', 0, bytesRead);
  }

  /** Replaces a file atomically and durably. */
  async writeText(name: string, text: string): Promise<void> {
    const temporary = `${name}.tmp`;
    await this.remove(temporary);
    const file = await this.createFile(temporary);
    try {
      await file.writeFile(text);
      await file.sync();
    } finally {
      await file.close();
    }
    await this.rename(temporary, name);
    await this.sync();
  }

  rename(from: string, to: string): Promise<void> {
    return rename(this.locate(from), this.locate(to));
  }

  async remove(name: string): Promise<void> {
    await unlink(this.locate(name)).catch(ignore(['ENOENT']));
  }

  /** Makes the entries durable. On a filesystem that rejects the call, the server does that. */
  async sync(): Promise<void> {
    await this.handle.sync().catch(ignore(NO_DIRECTORY_SYNC));
  }

  close(): Promise<void> {
    return this.handle.close();
  }
}

/**
 * Returns the path without symbolic links.
 * @throws ControlError with code `io` if a link belongs to neither root nor this user, or if the
 *   path leads through /proc, whose links cannot be checked
 */
export async function resolveLinks(path: string): Promise<string> {
  const resolved = await resolveTrustedPath(path).catch((error: unknown) => {
    throw toControlError(error);
  });
  if (resolved !== undefined) return resolved;
  throw new ControlError('io', `${path} leads through /proc. Specify its real path instead`);
}

function toControlError(error: unknown): unknown {
  return error instanceof OpenError ? new ControlError('io', error.message) : error;
}
