/**
 * Reads the state of the kernel's /dev/nbdN devices from /sys and /proc: whether a device is
 * connected, its size, and what is using it. `index` is always the N of /dev/nbdN.
 */
import { existsSync, readFileSync } from 'node:fs';
import { join } from 'node:path';

import { listDiskMounts, listDiskUsers } from '../../host/os/disk-users.ts';
import { getErrorCode } from '../../host/os/system-error.ts';
import { tryReadDir, tryReadFile } from '../../host/os/try-read.ts';

/**
 * Returns 7 for `/dev/nbd7` or `nbd7`. Returns undefined for anything else, including a partition.
 */
export function parseNbdIndex(text: string): number | undefined {
  const match = /^(?:\/dev\/)?nbd(0|[1-9]\d{0,4})$/.exec(text);
  return match === null ? undefined : Number(match[1]);
}

export function nbdPath(index: number): string {
  return `/dev/nbd${index}`;
}

/**
 * Reads the nbd devices' entries in /sys and /proc below `root`, which tests point at a fake
 * directory tree. A file or directory that cannot be read counts as absent and causes no error.
 */
export class NbdSysfs {
  private readonly root: string;
  private readonly pids = new Map<number, number>();

  constructor(root = '/') {
    this.root = root;
  }

  get isLoaded(): boolean {
    return existsSync(this.path('sys/module/nbd')) || this.listIndexes().length > 0;
  }

  listIndexes(): readonly number[] {
    return tryReadDir(this.path('sys/block'))
      .map(parseNbdIndex)
      .filter((index) => index !== undefined)
      .sort((a, b) => a - b);
  }

  /**
   * Returns the PID of the process that connected the device, or null if the device is not
   * connected. That process has usually exited long ago. If the kernel cannot be asked, for example for
   * lack of file descriptors, returns the previous answer, so that an attachment is not given up.
   */
  readPid(index: number): number | null {
    try {
      this.pids.set(index, Number(readFileSync(this.path(`sys/block/nbd${index}/pid`), 'utf8')));
    } catch (error) {
      // A read fails with ENODEV if the file has been removed since it was opened.
      if (['ENOENT', 'ENODEV'].includes(getErrorCode(error) ?? '')) this.pids.delete(index);
    }
    return this.pids.get(index) ?? null;
  }

  /** Returns the size of the device in bytes, or 0 if the size cannot be read. */
  readSizeBytes(index: number): number {
    return Number(tryReadFile(this.path(`sys/block/nbd${index}/size`)) ?? '0') * 512;
  }

  /**
   * Returns true if the device is read-only. The kernel takes the flag from the NBD export when the
   * device is first connected, and does not update the flag when a dead connection is replaced.
   */
  isReadOnly(index: number): boolean {
    return tryReadFile(this.path(`sys/block/nbd${index}/ro`)) === '1';
  }

  /**
   * Returns the total duration of the device's finished requests, in milliseconds modulo 2^32, or null
   * if the kernel keeps no statistics. This is `time_in_queue` in Documentation/block/stat.rst.
   */
  readRequestTimeMs(index: number): number | null {
    if (tryReadFile(this.path(`sys/block/nbd${index}/queue/iostats`)) !== '1') return null;
    const field = tryReadFile(this.path(`sys/block/nbd${index}/stat`))?.split(/\s+/)[10];
    return field === undefined ? null : Number(field);
  }

  listMounts(index: number): ReturnType<typeof listDiskMounts> {
    return listDiskMounts(this.path(`sys/block/nbd${index}`), this.root);
  }

  /**
   * Describes the mounts, swap areas and stacked devices that use the device or its partitions, for
   * example "mounted on /mnt". Processes that merely have the device open are not found.
   */
  listUsers(index: number): readonly string[] {
    return listDiskUsers(this.path(`sys/block/nbd${index}`), this.root);
  }

  /**
   * The kernel's ID for the current boot, or "" if it is unreadable. The daemon saves this ID with
   * its list of attached devices, because a list from another boot is obsolete.
   */
  get bootId(): string {
    return tryReadFile(this.path('proc/sys/kernel/random/boot_id')) ?? '';
  }

  private path(path: string): string {
    return join(this.root, path);
  }
}
