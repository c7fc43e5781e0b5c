// Finds the disks below the legs in sysfs.
import { existsSync, readdirSync, realpathSync, statSync } from 'node:fs';
import { basename, dirname, join } from 'node:path';
import { formatDeviceNumber } from '../../../core/base/device-number.ts';
import { isOperationalError } from '../../../core/base/expected-errors.ts';
import { ControlError } from '../../../core/control/error.ts';
import { findMountPoint, listMounts } from '../../../daemon/host/os/mounts.ts';
import { findNvmeDrive } from '../../../daemon/host/os/nvme.ts';
import { tryReadFile } from '../../../daemon/host/os/try-read.ts';

/**
 * Returns a warning for each disk that holds several of these legs of one mirror. Remote legs, and legs whose
 * disks are unknown, are skipped. So are files in one directory, which nobody takes for separate disks.
 */
export function describeSharedDisks(legs: readonly string[]): string[] {
  const legsByDisk = new Map<string, string[]>();
  for (const leg of legs)
    for (const disk of new Set(nameDisks(leg)))
      legsByDisk.set(disk, [...(legsByDisk.get(disk) ?? []), leg]);
  const getPlace = (leg: string): string => (statSync(leg).isFile() ? dirname(leg) : leg);
  return [...legsByDisk]
    .filter(([, shared]) => new Set(shared.map(getPlace)).size > 1)
    .map(
      ([disk, shared]) =>
        `${shared.join(' and ')} are on the same disk (${disk}), so they will fail together`,
    );
}

function nameDisks(leg: string): string[] {
  try {
    return findBlockDevices(leg).flatMap(nameDrives);
  } catch (error) {
    if (!isOperationalError(error)) throw error;
    return [];
  }
}

/**
 * Returns the paths of the drives below a block device. The controller stands for all namespaces of an NVMe drive, and
 * the file behind a loop device stands for a drive.
 */
export function nameDrives(sysfsPath: string): string[] {
  const files: string[] = [];
  const disks = listDisks(sysfsPath, (file) => {
    files.push(file);
    return [];
  });
  return [...disks.map((disk) => `/dev/${findNvmeDrive(disk) ?? basename(disk)}`), ...files];
}

/** Returns the sysfs directories of the disks below a file or a block device. */
export function listDisksOfPath(path: string): string[] {
  return findBlockDevices(path).flatMap((device) => listDisks(device));
}

/** Returns the sysfs directory of a block device, or those of the devices that store a file. */
function findBlockDevices(path: string): string[] {
  const stats = statSync(path, { bigint: true });
  const directory = `/sys/dev/block/${formatDeviceNumber(stats.isBlockDevice() ? stats.rdev : stats.dev)}`;
  if (existsSync(directory)) return [directory];
  // Btrfs reports a device number that belongs to no disk, and can span several disks.
  const mounts = listMounts();
  const mountPoint = findMountPoint(mounts, realpathSync(path));
  const mount = mounts.findLast((candidate) => candidate.mountPoint === mountPoint);
  if (mount?.type === 'btrfs') {
    const source = basename(realpathSync(mount.source));
    for (const filesystem of listEntries('/sys/fs/btrfs'))
      if (existsSync(join(filesystem, 'devices', source)))
        return listEntries(join(filesystem, 'devices'));
  }
  throw new ControlError('unsupported', `cannot find the disks of ${mountPoint}`);
}

/**
 * Returns the whole disks below a partition, a loop device or a stacked device, as sysfs directories.
 * @param resolveLoop returns the result for a loop device from its backing file
 */
export function listDisks(sysfsPath: string, resolveLoop = listDisksOfPath): string[] {
  const directory = realpathSync(sysfsPath);
  // A hardware partition of an eMMC is a disk inside the main one (mmc_blk_alloc_part).
  const isPart =
    existsSync(join(directory, 'partition')) || /^mmcblk\d+(boot|gp)\d+$/.test(basename(directory));
  if (isPart) return listDisks(dirname(directory), resolveLoop);
  const backingFile = tryReadFile(join(directory, 'loop/backing_file'));
  if (backingFile !== undefined) return resolveLoop(backingFile);
  const lower = listEntries(join(directory, 'slaves'));
  return lower.length === 0 ? [directory] : lower.flatMap((one) => listDisks(one, resolveLoop));
}

function listEntries(directory: string): string[] {
  return existsSync(directory) ? readdirSync(directory).map((name) => join(directory, name)) : [];
}
