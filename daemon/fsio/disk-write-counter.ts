import { existsSync, fstatSync, readFileSync, statSync } from 'node:fs';

import { parseMounts } from '../os/mounts.ts';
import { formatDeviceNumber } from './block-device-info.ts';

/** Of /sys/dev/block/N/stat: writes, discards and flushes that have ended (Documentation/block/stat.rst). */
const COMPLETED_IO_FIELDS = [4, 11, 15];

/**
 * How many writes the disk below an open file has ended: of anybody, for who waits for a sync that takes minutes, and
 * says nothing until then. Always 0 where nobody counts them, as of memory or a network.
 */
export class DiskWriteCounter {
  private readonly fd: number;
  private readonly sysfsDir: string;
  private path: string | undefined;

  constructor(fd: number, sysfsDir = '/sys/dev/block') {
    this.fd = fd;
    this.sysfsDir = sysfsDir;
  }

  count(): number {
    try {
      this.path ??= this.findStatPath();
      const fields = readFileSync(this.path, 'ascii').trim().split(/\s+/);
      return COMPLETED_IO_FIELDS.reduce((sum, field) => sum + Number(fields[field] ?? 0), 0);
    } catch {
      return 0;
    }
  }

  private findStatPath(): string {
    const stats = fstatSync(this.fd, { bigint: true });
    const path = this.toStatPath(stats.isBlockDevice() ? stats.rdev : stats.dev);
    // btrfs and its like have a number that is no disk's: the mount says which disk they are on.
    return existsSync(path)
      ? path
      : this.toStatPath(statSync(findMountSource(this.fd), { bigint: true }).rdev);
  }

  private toStatPath(device: bigint): string {
    return `${this.sysfsDir}/${formatDeviceNumber(device)}/stat`;
  }
}

/** Of the file system that an open file is on, what was mounted: `/dev/sda2`. */
function findMountSource(fd: number): string {
  const mountId = /^mnt_id:\s*(\d+)$/m.exec(readFileSync(`/proc/self/fdinfo/${fd}`, 'ascii'))?.[1];
  const mounts = parseMounts(readFileSync('/proc/self/mountinfo', 'utf8'));
  return mounts.find(({ id }) => id === mountId)?.source ?? '';
}
