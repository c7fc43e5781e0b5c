// Reads the properties of a block device from sysfs.

import { existsSync } from 'node:fs';
import { readFile } from 'node:fs/promises';
import { formatDeviceNumber } from '../../../core/base/device-number.ts';
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import { ERRNO } from '../../../core/base/errno.ts';
import type { Storage } from '../os/filesystem.ts';
import { tryReadDir, tryReadFile } from '../os/try-read.ts';

/** The properties of a block device. `logicalBlockSize` is in bytes. */
export interface BlockDeviceInfo {
  readonly sizeBytes: number;
  readonly logicalBlockSize: number;
  readonly readOnly: boolean;
  /** True if the device can deallocate a range. BLKDISCARD leaves the content of the range undefined. */
  readonly hasDiscard: boolean;
  /** True if the device has a command that zeroes a range. On a disk, punching a hole sends that command. */
  readonly hasWriteZeroes: boolean;
  /** True if the kernel says that the zeroing command allocates the range. */
  readonly zeroingAllocates: boolean;
  /** True for a host-managed zoned device, which accepts only sequential writes. */
  readonly isZoned: boolean;
}

/**
 * Returns the properties of the disk or partition whose device number is `rdev` (st_rdev from
 * stat(2)).
 */
export async function readBlockDeviceInfo(rdev: bigint): Promise<BlockDeviceInfo> {
  const directory = `/sys/dev/block/${formatDeviceNumber(rdev)}`;
  const queue = `${findWholeDisk(directory)}/queue`;
  const [sectors, readOnly, blockSize, discardBytes, zeroBytes, zoned] = await Promise.all([
    readNumber(`${directory}/size`),
    readNumber(`${directory}/ro`),
    readNumber(`${queue}/logical_block_size`),
    readNumber(`${queue}/discard_max_bytes`),
    readNumber(`${queue}/write_zeroes_max_bytes`),
    readFile(`${queue}/zoned`, 'ascii'),
  ]);
  return {
    sizeBytes: sectors * SECTOR_SIZE,
    logicalBlockSize: blockSize,
    readOnly: readOnly !== 0,
    hasDiscard: discardBytes > 0,
    hasWriteZeroes: zeroBytes > 0,
    zeroingAllocates: zeroesWithoutUnmap(directory),
    isZoned: zoned.trim() === 'host-managed',
  };
}

/**
 * Returns true if the device is, or is stacked on, a SCSI disk that gets WRITE SAME without the unmap bit.
 * `sd_config_write_same` sets that bit only for a disk that reports LBPRZ, which QEMU's disks do not.
 */
function zeroesWithoutUnmap(directory: string): boolean {
  const disk = findWholeDisk(directory);
  const list = (name: string): string[] =>
    tryReadDir(`${disk}/${name}`).map((entry) => `${disk}/${name}/${entry}`);
  return (
    list('device/scsi_disk').some((scsi) => tryReadFile(`${scsi}/zeroing_mode`) === 'writesame') ||
    list('slaves').some(zeroesWithoutUnmap)
  );
}

/** A partition has no queue or device directory of its own. */
function findWholeDisk(directory: string): string {
  return tryReadFile(`${directory}/partition`) === undefined ? directory : `${directory}/..`;
}

async function readNumber(path: string): Promise<number> {
  const text = (await readFile(path, 'ascii')).trim();
  if (!/^\d+$/.test(text))
    throw new Error(`${path} contains ${JSON.stringify(text)} instead of a number`);
  return Number(text);
}

// Recognizes a disk that has been disconnected. The kernel sets the size of such a disk to 0, so a
// read hits the end of the device and a write fails with ENOSPC. The mirror would take that for a
// truncated leg, which needs a full resync, or for full storage. These functions read only sysfs.

export function hasMedium(rdev: bigint): boolean {
  return (tryReadFile(`/sys/dev/block/${formatDeviceNumber(rdev)}/size`) ?? '0') !== '0';
}

/**
 * Returns the current size of a disk, which is 0 after its disconnection. Returns null if sysfs lists the disk
 * but cannot be read, for example for lack of file descriptors.
 */
export function readDiskSectors({ id }: Storage): number | null {
  const path = `/sys/dev/block/${formatDeviceNumber(BigInt(id.slice('disk '.length)))}/size`;
  const text = tryReadFile(path);
  if (text !== undefined) return Number(text);
  // eslint-disable-next-line no-restricted-syntax -- sysfs does not block
  return existsSync(path) ? null : 0;
}

export function isDiskGone(storage: Storage): boolean {
  return storage.isDisk && readDiskSectors(storage) === 0;
}

/** Returns ENODEV if `errno` stems from the disconnection of the disk, and otherwise `errno`. */
export function refineDiskErrno(storage: Storage, errno: number): number {
  const isAtEnd = errno === ERRNO.SECTORS_MISSING || errno === ERRNO.ENOSPC;
  return isAtEnd && isDiskGone(storage) ? ERRNO.ENODEV : errno;
}
