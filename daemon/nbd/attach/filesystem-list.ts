/**
 * Lists the filesystems that are in use on a disk, wherever they are mounted.
 *
 * The host's mount table is not enough. A filesystem stays in use after the host has unmounted it if a
 * container still has it mounted, or if `umount -l` has left files open. sysfs lists it in all those cases.
 */
import { statSync } from 'node:fs';
import { basename, join } from 'node:path';
import { listWithHolders, matchMounts, toDevicePath } from '../../host/os/disk-users.ts';
import type { Mount } from '../../host/os/mounts.ts';
import { tryReadDir, tryRealpath } from '../../host/os/try-read.ts';
import type { ViewFinder } from './mount-views.ts';

/** These drivers have the directory /sys/fs/DRIVER/DEVICE for each filesystem. */
const DRIVERS_IN_SYSFS = ['ext4', 'f2fs', 'nilfs2', 'xfs'];

export interface Filesystem {
  /** The kernel's driver, which is `ext4` for ext3 too. */
  readonly driver: string;
  /** The path of the block device. */
  readonly devicePath: string;
  /** The name of the filesystem's directory in /sys/fs/DRIVER, if it has one. */
  readonly sysfsName?: string;
  /**
   * The inode number of that directory. It changes when the filesystem is mounted again, whereas the kernel
   * reuses the ID of a mount at once.
   */
  readonly instanceId?: number;
  /** Returns true for the mounts of this filesystem, in any namespace. */
  readonly hasMount: (mount: Mount) => boolean;
}

/**
 * Returns the filesystems on a disk, its partitions and the devices that are stacked on them.
 * @param root the directory that contains /sys and /dev
 * @param findView searches the mount tables, which alone show the types that sysfs does not list, such as FAT
 */
export async function listFilesystems(
  root: string,
  diskName: string,
  findView: ViewFinder,
): Promise<readonly Filesystem[]> {
  const dirs = listWithHolders(join(root, 'sys/block', diskName));
  const found = new Map<string, Filesystem>();
  // Partitions and stacked devices come first. If one has a filesystem, the device below it cannot have another.
  for (const dir of dirs.toReversed()) {
    if ([...found.keys()].some((upper) => upper.startsWith(`${dir}/`))) continue;
    const filesystem = await findFilesystem(root, dir, findView);
    if (filesystem !== null) found.set(dir, filesystem);
  }
  // A logical volume or Btrfs that spans two partitions has been found twice.
  const distinct = new Map(
    [...found.values()].map((one) => [one.instanceId ?? one.devicePath, one]),
  );
  return [...distinct.values()].reverse();
}

async function findFilesystem(
  root: string,
  sysfsDir: string,
  findView: ViewFinder,
): Promise<Filesystem | null> {
  const devicePath = toDevicePath(sysfsDir);
  const hasMount = matchMounts([sysfsDir]);
  const candidates = [
    ...DRIVERS_IN_SYSFS.map((driver) => ({ driver, sysfsName: basename(sysfsDir), hasMount })),
    ...listBtrfs(root, basename(sysfsDir)),
  ];
  for (const candidate of candidates) {
    const path = join(root, 'sys/fs', candidate.driver, candidate.sysfsName);
    const instanceId = statSync(path, { throwIfNoEntry: false })?.ino;
    if (instanceId !== undefined) return { ...candidate, devicePath, instanceId };
  }
  const mount = (await findView(hasMount))?.mounts[0];
  return mount === undefined ? null : { driver: mount.type, devicePath, hasMount };
}

/** The mount table has no device number for Btrfs, and names any one of its devices, by any path. */
function listBtrfs(root: string, deviceName: string) {
  return tryReadDir(join(root, 'sys/fs/btrfs')).flatMap((uuid) => {
    const members = tryReadDir(join(root, 'sys/fs/btrfs', uuid, 'devices'));
    const isMember = matchMounts(members.map((name) => join(root, 'sys/class/block', name)));
    const linksToMember = ({ source }: Mount): boolean =>
      source.startsWith('/dev/') && members.includes(basename(tryRealpath(join(root, source))));
    const hasMount = (mount: Mount): boolean =>
      mount.type === 'btrfs' && (isMember(mount) || linksToMember(mount));
    return members.includes(deviceName) ? [{ driver: 'btrfs', sysfsName: uuid, hasMount }] : [];
  });
}
