// Reads the mount tables of all namespaces, and finds a path into a filesystem that one of them has mounted.
import { readdir, readFile, readlink, stat } from 'node:fs/promises';
import { join } from 'node:path';
import { formatDeviceNumber } from '../../../core/base/device-number.ts';
import { parseMounts, type Mount } from '../../host/os/mounts.ts';
import { getErrorCode } from '../../host/os/system-error.ts';

/** Reading the mount table of a process that has exited fails with one of these errors. */
const EXITED_ERRORS = ['EINVAL', 'ENOENT', 'ESRCH'];
/** Matches the lines of mountinfo that have the major number of a block device, the type Btrfs or a path in /dev. */
const BLOCK_MOUNT_LINES = /^\d+ \d+ (?:[1-9]|.* - btrfs |.* \/dev\/).*/gm;

/** Mounts as a process sees them. `pid` is a name in /proc, such as `412` or `self`. */
export interface MountView {
  readonly pid: string;
  readonly mounts: readonly Mount[];
}

/**
 * Returns the matching mounts of the host, or else those of another namespace, or null if none has any.
 * @throws if a mount table cannot be read, for example for lack of file descriptors
 */
export type ViewFinder = (matches: (mount: Mount) => boolean) => Promise<MountView | null>;

/** Searches all mount namespaces. Searches that overlap in time share one pass over /proc. */
export class MountNamespaces {
  private readonly root: string;
  private pending: Promise<readonly MountView[]> | null = null;

  /** @param root the directory that contains /proc */
  constructor(root: string) {
    this.root = root;
  }

  /** Returns a finder that reads the other namespaces at most once, when `hostMounts` first has no match. */
  createFinder(hostMounts: readonly Mount[]): ViewFinder {
    let views: Promise<readonly MountView[]> | undefined;
    return async (matches) => {
      if (hostMounts.some(matches)) return { pid: 'self', mounts: hostMounts.filter(matches) };
      views ??= this.readViews();
      const view = (await views).find(({ mounts }) => mounts.some(matches));
      return view === undefined ? null : { pid: view.pid, mounts: view.mounts.filter(matches) };
    };
  }

  private readViews(): Promise<readonly MountView[]> {
    this.pending ??= listMountViews(this.root).finally(() => (this.pending = null));
    return this.pending;
  }
}

/** Returns the mounts of block devices in each namespace, as its process with the lowest PID sees them. */
async function listMountViews(root: string): Promise<readonly MountView[]> {
  const proc = join(root, 'proc');
  const pids = (await readdir(proc))
    .filter((name) => /^\d+$/.test(name))
    .sort((a, b) => Number(a) - Number(b));
  const views = new Map<string, MountView>();
  for (const pid of pids) {
    const namespace = await readlink(join(proc, pid, 'ns/mnt')).catch(() => pid);
    if (views.has(namespace)) continue;
    try {
      const table = await readFile(join(proc, pid, 'mountinfo'), 'utf8');
      // A process in a chroot may see no mount at all.
      if (table === '') continue;
      const lines = table.match(BLOCK_MOUNT_LINES) ?? [];
      views.set(namespace, { pid, mounts: parseMounts(lines.join('\n')) });
    } catch (error) {
      if (!EXITED_ERRORS.includes(getErrorCode(error) ?? '')) throw error;
    }
  }
  return [...views.values()];
}

/**
 * Returns a path to one of the view's mounts that no other mount covers, or null. This needs no I/O, because
 * the inode of a mount is always cached.
 * @throws EIO from stat(2), and no other error
 */
export async function findMountPath(
  root: string,
  { pid, mounts }: MountView,
): Promise<string | null> {
  for (const { mountPoint, device } of mounts) {
    const path = join(root, 'proc', pid, 'root', mountPoint);
    try {
      const { dev } = await stat(path, { bigint: true });
      if (formatDeviceNumber(dev) === device) return path;
    } catch (error) {
      if (getErrorCode(error) === 'EIO') throw error;
    }
  }
  return null;
}
