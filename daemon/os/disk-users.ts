/**
 * Finds the users of a disk inside the kernel: mounted filesystems, swap areas and stacked devices.
 * A file in /sys or /proc that cannot be read counts as absent and causes no error.
 *
 * `sysfsDir` is the directory of the disk or partition in sysfs, and must end with the kernel's
 * name for it. `root` is the directory that contains /proc, which tests replace.
 */
import { readdirSync, readFileSync } from 'node:fs';
import { basename, join } from 'node:path';

import { parseMounts, unescapeOctal } from './mounts.ts';

/** Returns the mount points of a disk and its partitions in this process's mount namespace. */
export function listDiskMounts(sysfsDir: string, root = '/'): readonly string[] {
  const dirs = listWithPartitions(sysfsDir);
  const numbers = dirs.map((dir) => tryReadFile(join(dir, 'dev')));
  const paths = dirs.map(toDevicePath);
  const matching = parseMounts(tryReadFile(join(root, 'proc/self/mountinfo')) ?? '').filter(
    ({ device, source }) => numbers.includes(device) || paths.includes(source),
  );
  return [...new Set(matching.map(({ mountPoint }) => mountPoint))];
}

/**
 * Describes the mounts, swap areas and stacked devices that use a disk or its partitions, for
 * example "mounted on /mnt". Processes that merely have the disk open are not found.
 */
export function listDiskUsers(sysfsDir: string, root = '/'): readonly string[] {
  const dirs = listWithPartitions(sysfsDir);
  const users = listDiskMounts(sysfsDir, root).map((point) => `mounted on ${point}`);
  const paths = dirs.map(toDevicePath);
  for (const line of (tryReadFile(join(root, 'proc/swaps')) ?? '').split('\n').slice(1)) {
    const [name = ''] = line.split(/\s/);
    if (paths.includes(unescapeOctal(name))) users.push(`swap on ${name}`);
  }
  for (const dir of dirs) {
    for (const holder of tryReadDir(join(dir, 'holders'))) {
      const mapperName = tryReadFile(join(dir, 'holders', holder, 'dm/name'));
      users.push(`used by ${mapperName === undefined ? holder : `/dev/mapper/${mapperName}`}`);
    }
  }
  return users;
}

/** Returns the sysfs directories of a disk and its partitions, whose names extend the disk's. */
function listWithPartitions(sysfsDir: string): readonly string[] {
  const partitions = tryReadDir(sysfsDir).filter((entry) => entry.startsWith(basename(sysfsDir)));
  return [sysfsDir, ...partitions.map((entry) => join(sysfsDir, entry))];
}

function toDevicePath(sysfsDir: string): string {
  return `/dev/${basename(sysfsDir)}`;
}

/** Returns the trimmed contents of a file, or undefined if it cannot be read. */
export function tryReadFile(path: string): string | undefined {
  try {
    return readFileSync(path, 'utf8').trim();
  } catch {
    return undefined;
  }
}

/** Returns the names in a directory, or an empty list if the directory cannot be read. */
export function tryReadDir(path: string): readonly string[] {
  try {
    return readdirSync(path);
  } catch {
    return [];
  }
}
