/** Whether what is at a path is still the file, or the disk, that was there before. */
import { fstat as fstatOf, readFileSync, statSync, type BigIntStats } from 'node:fs';
import { stat } from 'node:fs/promises';
import { promisify } from 'node:util';
import { RemoteLeg } from '../remote/leg.ts';
import type { LegDevice } from './open-leg.ts';
import { formatDeviceNumber } from '../fsio/block-device-info.ts';
import { getFilesystemMagic } from '../os/filesystem.ts';

const fstat = promisify(fstatOf);

export interface LegIdentity {
  /** Of the thing itself, for as long as it lives. Null: it cannot be told from another. */
  readonly key: string | null;
  /**
   * Another one when its content has been written: a file's time, a disk's count. Null: nothing tells. Always
   * the same of an export, which shows what it holds when it is opened.
   */
  readonly written: string | null;
  /** Of a part of a disk: it is that of the whole disk, so others make it another one all the time. */
  readonly isShared: boolean;
  /** Of an export: one that is shorter than it was is another. 0: the key tells. */
  readonly sectors: number;
}

/**
 * A file is its inode and its birth: inode numbers are used again. A block device is its number and
 * the kernel's count of disks (diskseq), which begins anew with each boot: so is the number.
 */
export async function readLegIdentity(device: LegDevice): Promise<LegIdentity> {
  if (device instanceof RemoteLeg) {
    return { key: `nbd:${device.identity}`, written: '', isShared: false, sectors: device.sectors };
  }
  return statsToIdentity(await fstat(device.fd, { bigint: true }));
}

/** Of what is not open; null: nothing is there. */
export async function readPathIdentity(path: string): Promise<LegIdentity | null> {
  try {
    return statsToIdentity(await stat(path, { bigint: true }));
  } catch {
    return null;
  }
}

function statsToIdentity(stats: BigIntStats): LegIdentity {
  if (!stats.isBlockDevice()) {
    // Device numbers are another matter after a boot; without a birth they are better than nothing.
    const birth = stats.birthtimeNs > 0n ? stats.birthtimeNs : `on ${stats.dev}`;
    const key = `file:${stats.ino}:${birth}`;
    return { key, written: String(stats.mtimeNs), isShared: false, sectors: 0 };
  }
  const number = formatDeviceNumber(stats.rdev);
  // A partition has no sequence number of its own, but its disk has. Before Linux 5.15 there is none at all.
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
 * Sectors written and discarded since the disk appeared, by whomever on this machine: of a partition those of
 * its whole disk, for who writes to that is not counted at the partition. Null: the kernel was told not to
 * count, or the disk's driver never does, which shows in zeros everywhere.
 */
function readDiskWriteCounters(disk: string): string | null {
  const isCounted = readSysfsValue(`${disk}/queue/iostats`) === '1';
  const counts = readSysfsValue(`${disk}/stat`).split(/\s+/);
  if (!isCounted || counts.length < 14 || counts.every((count) => count === '0')) return null;
  // Documentation/block/stat.rst: write sectors are the 7th, discard sectors the 14th.
  return `${counts[6]} ${counts[13]}`;
}

/** FAT, exFAT and FUSE number their inodes anew at each mount. */
const UNSTABLE_INODE_FS_TYPES: readonly number[] = [0x4d44, 0x2011bab0, 0x65735546];

/**
 * What stays the same over a reboot and under another name: of a file its inode and its birth in
 * nanoseconds, where the file system keeps both; of a disk what it says of itself; of an export where it
 * is. Empty: nothing tells it from others, as of a loop device, or a disk without a serial number.
 */
export async function readPersistentKey(device: LegDevice): Promise<string> {
  if (device instanceof RemoteLeg) return `export ${device.exportKey}`;
  const stats = await fstat(device.fd, { bigint: true });
  if (stats.isBlockDevice()) return readDiskKey(formatDeviceNumber(stats.rdev));
  const isStable =
    stats.birthtimeNs > 0n && !UNSTABLE_INODE_FS_TYPES.includes(getFilesystemMagic(device.fd));
  return isStable && supportsBirthTime() ? `file ${stats.ino} of ${stats.birthtimeNs}` : '';
}

/**
 * Where a container forbids statx, Node calls the last change of an inode its birth: also in /proc,
 * where nothing has one.
 */
function supportsBirthTime(): boolean {
  return statSync('/proc', { bigint: true, throwIfNoEntry: false })?.birthtimeNs === 0n;
}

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
  try {
    return readFileSync(path, 'ascii').trim();
  } catch {
    return '';
  }
}
