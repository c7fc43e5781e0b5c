/**
 * Lists the filesystems that are in use on a disk, wherever they are mounted.
 *
 * The host's mount table is not enough. A filesystem stays in use after the host has unmounted it if a
 * container still has it mounted, or if `umount -l` has left files open. sysfs lists it in all those cases.
 */
import { statSync } from 'node:fs';
import { readdir, readFile, readlink } from 'node:fs/promises';
import { basename, join } from 'node:path';
import { listWithHolders, matchMounts, toDevicePath } from '../os/disk-users.ts';
import { parseMounts, type Mount } from '../os/mounts.ts';
import { tryReadDir, tryRealpath } from '../os/try-read.ts';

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

/** The mounts of one filesystem as a process sees them. `pid` is a name in /proc, such as `412` or `self`. */
export interface MountView {
  readonly pid: string;
  readonly mounts: readonly Mount[];
}

/**
 * Returns the filesystems on a disk, its partitions and the devices that are stacked on them.
 * @param root the directory that contains /sys and /dev
 * @param hostMounts the host's mount table, which alone shows the types that sysfs does not list, such as FAT
 */
export function listFilesystems(
  root: string,
  diskName: string,
  hostMounts: readonly Mount[],
): readonly Filesystem[] {
  return listWithHolders(join(root, 'sys/block', diskName)).flatMap((dir): Filesystem[] => {
    const devicePath = toDevicePath(dir);
    const hasMount = matchMounts([dir]);
    const candidates = [
      ...DRIVERS_IN_SYSFS.map((driver) => ({ driver, sysfsName: basename(dir), hasMount })),
      ...listBtrfs(root, basename(dir)),
    ];
    for (const candidate of candidates) {
      const path = join(root, 'sys/fs', candidate.driver, candidate.sysfsName);
      const instanceId = statSync(path, { throwIfNoEntry: false })?.ino;
      if (instanceId !== undefined) return [{ ...candidate, devicePath, instanceId }];
    }
    const mount = hostMounts.find(hasMount);
    return mount === undefined ? [] : [{ driver: mount.type, devicePath, hasMount }];
  });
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

/**
 * Returns the view of the process with the lowest PID that has a matching mount, or null.
 * @param likelyPid a process to try first, which usually saves the search
 */
export async function findMountView(
  root: string,
  matches: (mount: Mount) => boolean,
  likelyPid = '1',
): Promise<MountView | null> {
  const proc = join(root, 'proc');
  const pids = (await readdir(proc).catch(() => []))
    .filter((name) => /^\d+$/.test(name))
    .sort((a, b) => Number(a) - Number(b));
  const searched = new Set<string>();
  for (const pid of [likelyPid, ...pids]) {
    const namespace = await readlink(join(proc, pid, 'ns/mnt')).catch(() => pid);
    if (searched.has(namespace)) continue;
    const table = await readFile(join(proc, pid, 'mountinfo'), 'utf8').catch(() => '');
    const mounts = parseMounts(table).filter(matches);
    if (mounts.length > 0) return { pid, mounts };
    if (table !== '') searched.add(namespace);
  }
  return null;
}
