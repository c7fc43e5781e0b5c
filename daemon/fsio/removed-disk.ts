/**
 * Recognizes a disk that has been disconnected. The kernel sets the size of such a disk to 0, so a
 * read hits the end of the device and a write fails with ENOSPC. The mirror would take that for a
 * truncated leg, which needs a full resync, or for full storage. These functions read only sysfs.
 */
import { ERRNO } from '../../core/base/errno.ts';
import { tryReadFile } from '../os/disk-users.ts';
import type { Storage } from '../os/filesystem.ts';
import { formatDeviceNumber } from './block-device-info.ts';

/** Returns true if the block device exists and is not empty. */
export function hasMedium(rdev: bigint): boolean {
  return (tryReadFile(`/sys/dev/block/${formatDeviceNumber(rdev)}/size`) ?? '0') !== '0';
}

/** Returns true for a disk that has been disconnected, or whose medium has been removed. */
export function isDiskGone({ isDisk, id }: Storage): boolean {
  return isDisk && !hasMedium(BigInt(id.slice('disk '.length)));
}

/** Returns ENODEV if `errno` stems from the disconnection of the disk, and otherwise `errno`. */
export function refineDiskErrno(storage: Storage, errno: number): number {
  const isAtEnd = errno === ERRNO.ENXIO || errno === ERRNO.ENOSPC;
  return isAtEnd && isDiskGone(storage) ? ERRNO.ENODEV : errno;
}
