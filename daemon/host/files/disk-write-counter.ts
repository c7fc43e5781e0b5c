/*
 * Measures writeback progress. A sync can take minutes and reports nothing until it returns, so the
 * daemon watches the statistics of the underlying disk to tell a slow sync from a hung one.
 */

/* eslint-disable no-restricted-syntax -- reads only /sys, /proc, /dev and the inode of a local file */
import { existsSync, fstatSync, readFileSync, statSync } from 'node:fs';

import { formatDeviceNumber } from '../../../core/base/device-number.ts';
import { isSystemError } from '../../../core/base/expected-errors.ts';
import { listMounts } from '../os/mounts.ts';

/**
 * The zero-based fields of /sys/dev/block/MAJOR:MINOR/stat that count completed writes, discards
 * and flushes (see the kernel's Documentation/block/stat.rst).
 */
const COMPLETED_IO_FIELDS = [4, 11, 15];

/** Reads the I/O statistics of the disk that holds an open file, or of an open block device. */
export class DiskWriteCounter {
  private readonly fd: number;
  private readonly sysfsDir: string;
  private path: string | undefined;

  constructor(fd: number, sysfsDir = '/sys/dev/block') {
    this.fd = fd;
    this.sysfsDir = sysfsDir;
  }

  /**
   * Returns the number of writes, discards and flushes that the disk has completed for all
   * processes. Returns 0 if there are no statistics, as on tmpfs or a network filesystem.
   */
  count(): number {
    try {
      this.path ??= this.findStatPath();
      const fields = readFileSync(this.path, 'ascii').trim().split(/\s+/);
      return COMPLETED_IO_FIELDS.reduce((sum, field) => sum + Number(fields[field] ?? 0), 0);
    } catch (error) {
      if (!isSystemError(error)) throw error;
      return 0;
    }
  }

  private findStatPath(): string {
    const stats = fstatSync(this.fd, { bigint: true });
    const path = this.toStatPath(stats.isBlockDevice() ? stats.rdev : stats.dev);
    // If sysfs has no entry for the device number, use the source device of the mount instead,
    // because filesystems such as btrfs report an anonymous device number.
    return existsSync(path)
      ? path
      : this.toStatPath(statSync(findMountSource(this.fd), { bigint: true }).rdev);
  }

  private toStatPath(device: bigint): string {
    return `${this.sysfsDir}/${formatDeviceNumber(device)}/stat`;
  }
}

function findMountSource(fd: number): string {
  const mountId = /^mnt_id:\s*(\d+)$/m.exec(readFileSync(`/proc/self/fdinfo/${fd}`, 'ascii'))?.[1];
  const mounts = listMounts();
  return mounts.find(({ id }) => id === mountId)?.source ?? '';
}
