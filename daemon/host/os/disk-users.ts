/**
 * Finds the users of a disk inside the kernel: mounted filesystems, swap areas and stacked devices.
 * A file in /sys or /proc that cannot be read counts as absent and causes no error.
 *
 * `sysfsDir` is the directory of the disk or partition in sysfs, and must end with the kernel's
 * name for it. `root` is the directory that contains /proc, which tests replace.
 */
import { basename, join } from 'node:path';

import { parseMounts, unescapeOctal, type Mount } from './mounts.ts';
import { tryReadDir, tryReadFile } from './try-read.ts';

/** A mounted filesystem: its mount point, and the device that /proc/self/mountinfo names. */
interface DiskMount {
  readonly path: string;
  readonly source: string;
}

/**
 * Returns the mounts, in this process's mount namespace, of a disk, its partitions, and the devices
 * that are stacked on them, such as logical volumes.
 */
export function listDiskMounts(sysfsDir: string, root = '/'): readonly DiskMount[] {
  return findMounts(listWithHolders(sysfsDir), root);
}

/** The fields of a mount that identify its block device. */
export type MountSource = Pick<Mount, 'device' | 'source'>;

/** Returns a test for the mounts of a disk, its partitions, and the devices that are stacked on them. */
export function createMountFilter(sysfsDir: string): (mount: MountSource) => boolean {
  return matchMounts(listWithHolders(sysfsDir));
}

/** Returns a test for the mounts of exactly the devices with these directories in sysfs. */
function matchMounts(dirs: readonly string[]): (mount: MountSource) => boolean {
  const numbers = dirs.map((dir) => tryReadFile(join(dir, 'dev')));
  const paths = dirs.map(toDevicePath);
  return ({ device, source }) => numbers.includes(device) || paths.includes(source);
}

function findMounts(dirs: readonly string[], root: string): readonly DiskMount[] {
  const mounts = parseMounts(tryReadFile(join(root, 'proc/self/mountinfo')) ?? '');
  const matching = mounts.filter(matchMounts(dirs));
  const sources = new Map(matching.map(({ mountPoint, source }) => [mountPoint, source]));
  return [...sources].map(([path, source]) => ({ path, source }));
}

/** Returns the directories in sysfs of a disk, its partitions, and the devices that are stacked on them. */
function listWithHolders(sysfsDir: string): readonly string[] {
  return listWithPartitions(sysfsDir).flatMap((dir) => [
    dir,
    ...tryReadDir(join(dir, 'holders')).flatMap((name) =>
      listWithHolders(join(dir, 'holders', name)),
    ),
  ]);
}

/**
 * Describes the mounts, swap areas and stacked devices that use a disk or its partitions, for
 * example "mounted on /mnt". Processes that merely have the disk open are not found.
 */
export function listDiskUsers(sysfsDir: string, root = '/'): readonly string[] {
  const dirs = listWithPartitions(sysfsDir);
  const users = findMounts(dirs, root).map(({ path }) => `mounted on ${path}`);
  const paths = dirs.map(toDevicePath);
  for (const line of (tryReadFile(join(root, 'proc/swaps')) ?? '').split('\n').slice(1)) {
    const [name = ''] = line.split(/\s/);
    if (paths.includes(unescapeOctal(name))) users.push(`swap on ${name}`);
  }
  for (const dir of dirs) {
    for (const holder of tryReadDir(join(dir, 'holders'))) {
      users.push(`used by ${toMapperPath(join(dir, 'holders', holder)) ?? holder}`);
    }
  }
  return users;
}

function listWithPartitions(sysfsDir: string): readonly string[] {
  // The directory of an eMMC also contains separate disks, such as mmcblk0boot0 (mmc_blk_alloc_part).
  const disk = basename(sysfsDir);
  const partitions = tryReadDir(sysfsDir).filter(
    (entry) => entry.startsWith(disk) && /^p?\d+$/.test(entry.slice(disk.length)),
  );
  return [sysfsDir, ...partitions.map((entry) => join(sysfsDir, entry))];
}

/** Returns the path of a device in /dev or /dev/mapper. */
function toDevicePath(sysfsDir: string): string {
  return toMapperPath(sysfsDir) ?? `/dev/${basename(sysfsDir)}`;
}

function toMapperPath(sysfsDir: string): string | undefined {
  const name = tryReadFile(join(sysfsDir, 'dm/name'));
  return name === undefined ? undefined : `/dev/mapper/${name}`;
}
