/**
 * Finds the filesystems on an attached device that have failed without an I/O error, usually because they
 * have found corrupt metadata. The kernel has no common interface for this, so each type has its own sign.
 *
 * No check may need I/O on the filesystem, which rules out a test write. The daemon would have to serve that
 * I/O itself. If it crashed at that moment, it could not exit, and no new daemon could lock the legs.
 */
import { statSync } from 'node:fs';
import { stat } from 'node:fs/promises';
import { join } from 'node:path';
import type { AttachmentProblem, FilesystemFault } from '../../core/control/conditions.ts';
import { parseMounts, type Mount } from '../os/mounts.ts';
import { getErrorCode } from '../os/system-error.ts';
import { withTimeout } from '../os/timing.ts';
import { tryReadFile } from '../os/try-read.ts';
import { nbdPath, type NbdSysfs } from './nbd-sysfs.ts';
import { formatRemountCommand } from './recovery.ts';

/** The path to a mount point can lead through another filesystem, which may hang. */
const STAT_TIMEOUT_MS = 5000;
/** These types are read-only even if they were mounted without the option `ro`. */
const READ_ONLY_TYPES = ['cramfs', 'erofs', 'iso9660', 'romfs', 'squashfs', 'udf'];

/** Null means that the filesystem shows no sign of a failure. */
type Finding = FilesystemFault | 'unknown' | null;

/** Checks the filesystems that are mounted from nbd devices. */
export class FilesystemChecker {
  private readonly sysfs: NbdSysfs;
  /** The calls of stat(2) in flight by path, so that a hung path occupies only one thread. */
  private readonly stats = new Map<string, Promise<Finding>>();
  /** The IDs (`readInstanceId`) of the stopped filesystems that the operator has acknowledged, by index. */
  private readonly acknowledged = new Map<number, readonly number[]>();

  constructor(sysfs: NbdSysfs) {
    this.sysfs = sysfs;
  }

  /**
   * Returns the first filesystem on /dev/nbd`index` that has failed, or else one that cannot be checked, or null.
   * @param sinceMs errors that ext4 has recorded up to this time since the Unix epoch are ignored
   */
  async findProblem(index: number, sinceMs: number): Promise<AttachmentProblem | null> {
    const mounts = this.sysfs.readMountTable(index);
    if (mounts === null) return { kind: 'filesystem-unchecked', path: nbdPath(index) };
    let unchecked: AttachmentProblem | null = null;
    for (const mount of mounts) {
      const ofFilesystem = mounts.filter(({ device }) => device === mount.device);
      if (mount !== ofFilesystem[0] || this.isAcknowledged(index, mount)) continue;
      const path = mount.mountPoint;
      const fault = await this.findFault(mount, sinceMs);
      if (fault === 'unknown') unchecked = { kind: 'filesystem-unchecked', path };
      else if (fault !== null) {
        const affected = listWithSubmounts(ofFilesystem, mounts);
        const command = formatRemountCommand(affected, this.sysfs.listFstabPaths());
        return {
          kind: 'filesystem-failed',
          path,
          fault,
          command,
          otherMounts: this.listOtherMounts(affected),
        };
      }
    }
    return this.findFailedElsewhere(index, mounts, sinceMs) ?? unchecked;
  }

  /** Finds ext4 with errors that is not among `mounts`, because only a container still has it mounted. */
  private findFailedElsewhere(
    index: number,
    mounts: readonly Mount[],
    sinceMs: number,
  ): AttachmentProblem | null {
    const name = this.sysfs.listStackedNames(index).find((candidate) => {
      const dir = `sys/fs/ext4/${candidate}`;
      return (
        this.checkExt4Errors(dir, sinceMs) === 'errors' &&
        !mounts.some((mount) => this.findSysfsDir(mount) === dir)
      );
    });
    return name === undefined
      ? null
      : { kind: 'filesystem-failed-elsewhere', path: `/dev/${name}` };
  }

  /** Returns the mount points of other devices below `mounts`, which would make an unmount fail. */
  private listOtherMounts(mounts: readonly Mount[]): readonly string[] {
    return listWithSubmounts(mounts, parseMounts(this.read('proc/self/mountinfo') ?? ''))
      .map(({ mountPoint }) => mountPoint)
      .filter((path) => !mounts.some(({ mountPoint }) => mountPoint === path));
  }

  /** Stops reporting the ext4 and XFS filesystems on /dev/nbd`index` that have stopped, until their next mount. */
  async acknowledge(index: number): Promise<void> {
    const ids: number[] = [];
    for (const mount of this.sysfs.readMountTable(index) ?? []) {
      const id = this.readInstanceId(mount);
      const fault = await this.findFault(mount, Infinity);
      if (id !== undefined && fault !== null && fault !== 'unknown') ids.push(id);
    }
    this.acknowledged.set(index, ids);
  }

  private isAcknowledged(index: number, mount: Mount): boolean {
    return this.acknowledged.get(index)?.some((id) => id === this.readInstanceId(mount)) === true;
  }

  /**
   * Returns the inode number of the filesystem's directory in sysfs, if it has one. That number changes when the
   * filesystem is mounted again, whereas the kernel reuses the ID of a mount at once.
   */
  private readInstanceId(mount: Mount): number | undefined {
    const dir = this.findSysfsDir(mount);
    if (dir === undefined) return undefined;
    return statSync(join(this.sysfs.root, dir), { throwIfNoEntry: false })?.ino;
  }

  private findSysfsDir({ device, type }: Mount): string | undefined {
    const [, name] =
      /^DEVNAME=(.*)$/m.exec(this.read(`sys/dev/block/${device}/uevent`) ?? '') ?? [];
    return name && `sys/fs/${type === 'ext3' ? 'ext4' : type}/${name}`;
  }

  private async findFault(mount: Mount, sinceMs: number): Promise<Finding> {
    // ext2 can have a driver of its own, which has no entry in sysfs.
    if (mount.type === 'ext3' || mount.type === 'ext4') return this.checkExt4(mount, sinceMs);
    if (mount.type === 'xfs') return this.checkXfs(mount);
    // After an error, Btrfs and FAT become read-only, but their mounts keep the flag `rw`.
    const isMeantReadOnly = mount.isMountReadOnly || READ_ONLY_TYPES.includes(mount.type);
    return mount.isFilesystemReadOnly && !isMeantReadOnly ? 'read-only' : null;
  }

  /**
   * Since Linux 6.15, the mount options show that ext4 has stopped. On older kernels, the only reliable sign
   * is the time of its last error. That time stays until e2fsck has run, even across mounts.
   */
  private checkExt4(mount: Mount, sinceMs: number): Finding {
    const { filesystemOptions } = mount;
    if (filesystemOptions.includes('shutdown')) return 'shut-down';
    if (filesystemOptions.includes('emergency_ro')) return 'read-only';
    const dir = this.findSysfsDir(mount);
    return dir === undefined ? 'unknown' : this.checkExt4Errors(dir, sinceMs);
  }

  private checkExt4Errors(dir: string, sinceMs: number): Finding {
    const errorSeconds = this.read(`${dir}/last_error_time`);
    if (errorSeconds === undefined) return 'unknown';
    return 1000 * Number(errorSeconds) > sinceMs ? 'errors' : null;
  }

  /** After a shutdown, stat(2) fails with EIO (`xfs_vn_getattr`). The inode of a mount is always cached. */
  private checkXfs({ mountPoint }: Mount): Promise<Finding> {
    const result =
      this.stats.get(mountPoint) ??
      stat(join(this.sysfs.root, mountPoint))
        .then(() => null, classifyStatError)
        .finally(() => this.stats.delete(mountPoint));
    this.stats.set(mountPoint, result);
    return withTimeout(result, STAT_TIMEOUT_MS, 'unknown' as const);
  }

  private read(path: string): string | undefined {
    return tryReadFile(join(this.sysfs.root, path));
  }
}

function classifyStatError(error: unknown): Finding {
  return getErrorCode(error) === 'EIO' ? 'shut-down' : 'unknown';
}

/** Returns `parents` and the mounts of `all` below them, which have to be unmounted first. */
function listWithSubmounts(parents: readonly Mount[], all: readonly Mount[]): readonly Mount[] {
  return all.filter(({ mountPoint }) =>
    parents.some((parent) => `${mountPoint}/`.startsWith(`${parent.mountPoint}/`)),
  );
}
