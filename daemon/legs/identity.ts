/**
 * Determines whether a path still refers to the same file, disk or NBD export as before, so that a
 * replaced leg is not mistaken for the original.
 *
 * The identity of a block device is valid only until the next reboot. A persistent key
 * (`readPersistentKey`) survives reboots and renames, and is stored in the state directory.
 */
import { fstat as fstatCallback, statSync, type BigIntStats } from 'node:fs';
import { stat } from 'node:fs/promises';
import { promisify } from 'node:util';
import { formatDeviceNumber } from '../../core/base/device-number.ts';
import { fallBackOn, isSystemError } from '../../core/base/expected-errors.ts';
import { RemoteLeg } from '../nbd/remote/leg.ts';
import type { LegDevice } from './open-leg.ts';
import { tryReadFile } from '../host/os/try-read.ts';

const fstat = promisify(fstatCallback);

/** Returns the identity of the file or block device at `path` without opening it, or null if stat fails. */
export async function readPathIdentity(path: string): Promise<string | null> {
  const stats = await stat(path, { bigint: true }).catch(fallBackOn(isSystemError, null));
  if (stats === null) return null;
  return stats.isBlockDevice() ? identifyDisk(stats) : identifyFile(stats);
}

/**
 * Identifies a file by its inode number and birth time, because inode numbers are reused. st_dev takes the place
 * of the birth time only on a filesystem that has none, because st_dev can change at a reboot.
 */
export function identifyFile({ ino, birthtimeNs, dev }: BigIntStats): string {
  return `file:${ino}:${birthtimeNs > 0n ? birthtimeNs : `on ${dev}`}`;
}

/** Identifies a disk by its device number and the kernel's disk sequence number (diskseq). */
function identifyDisk({ rdev }: BigIntStats): string {
  const number = formatDeviceNumber(rdev);
  const sys = `/sys/dev/block/${number}`;
  // A partition has no diskseq, so use that of the parent disk.
  return `block:${number}:${readSysfsValue(`${sys}/diskseq`) || readSysfsValue(`${sys}/../diskseq`)}`;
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
 * a loop device, or a disk on usb-storage, which skips the VPD pages (drivers/usb/storage/scsiglue.c).
 *
 * Equal keys do not prove that two disks are the same, because a USB bridge may report one ID for every disk.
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
