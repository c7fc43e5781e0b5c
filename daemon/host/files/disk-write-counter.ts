/*
 * Measures writeback progress. A sync can take minutes and reports nothing until it returns, so the
 * daemon watches the statistics of the underlying disk to tell a slow sync from a hung one.
 */

/* eslint-disable no-restricted-syntax -- reads only /sys, /proc, /dev and the inode of a local file */
import { existsSync, fstatSync, readFileSync, realpathSync, statSync } from 'node:fs';
import { dirname } from 'node:path';

import { formatDeviceNumber } from '../../../core/base/device-number.ts';
import { isSystemError } from '../../../core/base/expected-errors.ts';
import { listMounts } from '../os/mounts.ts';
import { listNvmePaths } from '../os/nvme.ts';
import { tryReadFile } from '../os/try-read.ts';

/**
 * The zero-based fields of /sys/dev/block/MAJOR:MINOR/stat that count completed writes, discards
 * and flushes (see the kernel's Documentation/block/stat.rst).
 */
const COMPLETED_IO_FIELDS = [4, 11, 15];

/** Reads the I/O statistics of the disk that holds an open file, or of an open block device. */
export class DiskWriteCounter {
  private readonly fd: number;
  private readonly sysfsDir: string;
  private dir: string | undefined;

  constructor(fd: number, sysfsDir = '/sys/dev/block') {
    this.fd = fd;
    this.sysfsDir = sysfsDir;
  }

  /**
   * Returns a number that grows with each write, discard and flush that the disk completes for any
   * process. Returns 0 if there are no statistics, as on tmpfs or a network filesystem.
   */
  count(): number {
    try {
      this.dir ??= realpathSync(this.findDir());
      // Linux 6.1 counts the I/O of a multipath NVMe namespace only on its paths (it lacks nvme_mpath_start_request).
      const paths = [this.dir, dirname(this.dir)].flatMap(listNvmePaths);
      return [this.dir, ...paths].reduce((sum, dir) => sum + countCompleted(dir), 0);
    } catch (error) {
      if (!isSystemError(error)) throw error;
      return 0;
    }
  }

  private findDir(): string {
    const stats = fstatSync(this.fd, { bigint: true });
    const path = this.toDir(stats.isBlockDevice() ? stats.rdev : stats.dev);
    // If sysfs has no entry for the device number, use the source device of the mount instead,
    // because filesystems such as btrfs report an anonymous device number.
    return existsSync(path)
      ? path
      : this.toDir(statSync(findMountSource(this.fd), { bigint: true }).rdev);
  }

  private toDir(device: bigint): string {
    return `${this.sysfsDir}/${formatDeviceNumber(device)}`;
  }
}

function countCompleted(sysfsDir: string): number {
  const fields = tryReadFile(`${sysfsDir}/stat`)?.split(/\s+/) ?? [];
  return COMPLETED_IO_FIELDS.reduce((sum, field) => sum + Number(fields[field] ?? 0), 0);
}

function findMountSource(fd: number): string {
  const mountId = /^mnt_id:\s*(\d+)$/m.exec(readFileSync(`/proc/self/fdinfo/${fd}`, 'ascii'))?.[1];
  const mounts = listMounts();
  return mounts.find(({ id }) => id === mountId)?.source ?? '';
}
