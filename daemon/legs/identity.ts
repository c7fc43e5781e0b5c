/**
 * Determines whether a path still refers to the same file, disk or NBD export as before, so that a
 * replaced leg is not mistaken for the original.
 *
 * There are two kinds of identifier. A `LegIdentity` can also reveal writes by other programs, but
 * for a block device it is valid only until the next reboot. A persistent key (`readPersistentKey`)
 * survives reboots and renames, and is stored in the state directory.
 */
import { fstat as fstatCallback, statSync, type BigIntStats } from 'node:fs';
import { stat } from 'node:fs/promises';
import { promisify } from 'node:util';
import { formatDeviceNumber } from '../../core/base/device-number.ts';
import { RemoteLeg } from '../nbd/remote/leg.ts';
import type { LegDevice } from './open-leg.ts';
import { tryReadFile } from '../host/os/try-read.ts';

const fstat = promisify(fstatCallback);

/** Identifies a leg and the version of its content. */
export interface LegIdentity {
  /**
   * Identifies the file, disk or export for as long as it exists. Null if no identifier is
   * available.
   */
  readonly key: string | null;
  /**
   * A value that changes when the leg is written: the mtime of a file or the write counters of a
   * disk. Null if no such value is available. For an NBD export, the value is constant and reveals
   * no writes.
   */
  readonly written: string | null;
  /**
   * True for a partition. `written` then covers the whole disk, so writes to other partitions
   * change it too.
   */
  readonly isShared: boolean;
  /**
   * The size of an NBD export. An export that has shrunk counts as a different export. 0 for other
   * legs.
   */
  readonly sectors: number;
}

/**
 * Returns the identity of an open leg.
 *
 * A file is identified by inode number and birth time, because inode numbers are reused. A block
 * device is identified by device number, the kernel's disk sequence number (diskseq) and the boot
 * ID, because both numbers are assigned again at each boot.
 */
export async function readLegIdentity(device: LegDevice): Promise<LegIdentity> {
  if (device instanceof RemoteLeg) {
    return { key: `nbd:${device.identity}`, written: '', isShared: false, sectors: device.sectors };
  }
  return statsToIdentity(await device.runCall((fd) => fstat(fd, { bigint: true })));
}

/**
 * Returns the identity of the file or block device at `path` without opening it, or null if stat
 * fails.
 */
export async function readPathIdentity(path: string): Promise<LegIdentity | null> {
  try {
    return statsToIdentity(await stat(path, { bigint: true }));
  } catch {
    return null;
  }
}

/**
 * Builds the identity of a file or block device, as `readLegIdentity` describes. For a block
 * device, `key` is based on the kernel's disk sequence number (diskseq) and `written` holds the
 * write counters, both from sysfs. Both are null if the kernel provides no diskseq.
 */
function statsToIdentity(stats: BigIntStats): LegIdentity {
  if (!stats.isBlockDevice()) {
    // Identify a file by its inode number and birth time. Use st_dev instead only on a filesystem
    // without birth times, because st_dev can change at a reboot.
    const birth = stats.birthtimeNs > 0n ? stats.birthtimeNs : `on ${stats.dev}`;
    const key = `file:${stats.ino}:${birth}`;
    return { key, written: String(stats.mtimeNs), isShared: false, sectors: 0 };
  }
  const number = formatDeviceNumber(stats.rdev);
  // A partition has no diskseq, so use that of the parent disk. Kernels before 5.15 have no diskseq
  // at all.
  const sysPath = `/sys/dev/block/${number}`;
  for (const disk of [sysPath, `${sysPath}/..`]) {
    const sequence = readSysfsValue(`${disk}/diskseq`);
    if (sequence === '') continue;
    const key = `block:${readSysfsValue('/proc/sys/kernel/random/boot_id')}:${number}:${sequence}`;
    return { key, written: readDiskWriteCounters(disk), isShared: disk !== sysPath, sectors: 0 };
  }
  return { key: null, written: null, isShared: false, sectors: 0 };
}

/**
 * Returns the numbers of sectors that any program on this host has written and discarded on a disk.
 *
 * For a partition, the caller passes the whole disk, because writes through the whole-disk device
 * are not counted for the partition. Returns null if I/O statistics are disabled, or if all
 * counters are zero, which indicates a driver that does not keep statistics.
 * @param disk the sysfs directory of the disk
 */
function readDiskWriteCounters(disk: string): string | null {
  const isCounted = readSysfsValue(`${disk}/queue/iostats`) === '1';
  const counts = readSysfsValue(`${disk}/stat`).split(/\s+/);
  if (!isCounted || counts.length < 14 || counts.every((count) => count === '0')) return null;
  // Return the numbers of sectors written and discarded, which are the 7th and 14th fields
  // (Documentation/block/stat.rst).
  return `${counts[6]} ${counts[13]}`;
}

/**
 * The statfs(2) magic numbers of FAT, exFAT and FUSE, which assign new inode numbers at each mount.
 */
const UNSTABLE_INODE_FS_TYPES: readonly number[] = [0x4d44, 0x2011bab0, 0x65735546];

/**
 * Returns an identifier of the leg that survives reboots and renames.
 *
 * The key of a file is its inode number and birth time in nanoseconds, provided that the filesystem
 * preserves both. The key of a disk is its WWID, serial number or device-mapper UUID, and the key
 * of an NBD export is its address. Returns the empty string if there is no such identifier, as for
 * a loop device or a disk without a serial number.
 */
export async function readPersistentKey(device: LegDevice): Promise<string> {
  if (device instanceof RemoteLeg) return `export ${device.exportKey}`;
  const stats = await device.runCall((fd) => fstat(fd, { bigint: true }));
  if (stats.isBlockDevice()) return readDiskKey(formatDeviceNumber(stats.rdev));
  const isStable =
    stats.birthtimeNs > 0n && !UNSTABLE_INODE_FS_TYPES.includes(device.storage.fsMagic);
  return isStable && supportsBirthTime() ? `file ${stats.ino} of ${stats.birthtimeNs}` : '';
}

/**
 * Returns true if Node.js reports real birth times. If a container blocks statx(2), Node.js reports
 * ctime as the birth time. /proc has no birth time, so a nonzero value there reveals this fallback.
 */
function supportsBirthTime(): boolean {
  // eslint-disable-next-line no-restricted-syntax -- /proc does not block
  return statSync('/proc', { bigint: true, throwIfNoEntry: false })?.birthtimeNs === 0n;
}

/**
 * Returns the persistent key of the block device MAJOR:MINOR from sysfs, or the empty string if
 * there is none.
 */
function readDiskKey(number: string): string {
  const sys = `/sys/dev/block/${number}`;
  const part = readSysfsValue(`${sys}/partition`);
  const disk = part === '' ? sys : `${sys}/..`;
  const attributes = ['wwid', 'device/wwid', 'device/serial', 'serial', 'dm/uuid'];
  const serial =
    attributes
      .map((attribute) => readSysfsValue(`${disk}/${attribute}`))
      .find((text) => text !== '') ?? '';
  return serial === '' ? '' : `disk ${serial}${part === '' ? '' : ` part ${part}`}`;
}

function readSysfsValue(path: string): string {
  return tryReadFile(path) ?? '';
}
