/**
 * Finds the filesystems on an attached device that have failed without an I/O error, usually because they
 * have found corrupt metadata. The kernel has no common interface for this, so each type has its own sign.
 *
 * The daemon must not do I/O on the filesystem, such as a test write, because it would have to serve that
 * I/O itself. If it crashed at that moment, it could not exit, and no new daemon could lock the legs.
 */
import { join } from 'node:path';
import type { AttachmentProblem, FilesystemFault } from '../../core/control/conditions.ts';
import { describeProcess } from '../os/mount-holders.ts';
import type { Mount } from '../os/mounts.ts';
import { withTimeout } from '../os/timing.ts';
import { tryReadFile } from '../os/try-read.ts';
import { Ext4ShutdownProbe } from './ext4-shutdown.ts';
import { listFilesystems, type Filesystem } from './filesystem-list.ts';
import { findMountPath, MountNamespaces, type MountView, type ViewFinder } from './mount-views.ts';
import { nbdPath, type NbdSysfs } from './nbd-sysfs.ts';
import { formatRemountCommand } from './recovery.ts';

/** The path to a mount point can lead through another filesystem, which may hang. */
const CHECK_TIMEOUT_MS = 5000;
/** No mount table shows a filesystem while it is being mounted or unmounted, which must not cause an alert. */
const UNCHECKED_ALERT_MS = 5 * 60_000;
/** These types are read-only even if they were mounted without the option `ro`. */
const READ_ONLY_TYPES = ['cramfs', 'erofs', 'iso9660', 'romfs', 'squashfs', 'udf'];

/** Null means that the filesystem shows no sign of a failure. */
type Finding = FilesystemFault | 'unknown' | null;

/** Checks the filesystems that are mounted from nbd devices. */
export class FilesystemChecker {
  private readonly sysfs: NbdSysfs;
  private readonly namespaces: MountNamespaces;
  private readonly nowMs: () => number;
  /** The filesystems that the last check has found, by the index of their nbd device. */
  private readonly watched = new Map<number, readonly WatchedFilesystem[]>();
  /** Since when every check of an nbd device has been incomplete, by its index. */
  private readonly uncheckedSinceMs = new Map<number, number>();

  constructor(sysfs: NbdSysfs, nowMs = () => performance.now()) {
    this.sysfs = sysfs;
    this.namespaces = new MountNamespaces(sysfs.root);
    this.nowMs = nowMs;
  }

  /**
   * Returns the first filesystem on /dev/nbd`index` that has failed, or else one that cannot be checked, or null.
   * @param sinceMs errors that ext4 has recorded before this time since the Unix epoch are ignored
   */
  async findProblem(index: number, sinceMs: number): Promise<AttachmentProblem | null> {
    const hostMounts = this.sysfs.readHostMounts();
    if (hostMounts === null) return this.recordUnchecked(index, nbdPath(index));
    const findView = this.namespaces.createFinder(hostMounts);
    const listing = listFilesystems(this.sysfs.root, `nbd${index}`, findView).catch(() => null);
    const filesystems = await withTimeout(listing, CHECK_TIMEOUT_MS, null);
    if (filesystems === null) return this.recordUnchecked(index, nbdPath(index));
    const all = this.updateWatched(index, filesystems);
    const findings = await Promise.all(all.map((watched) => watched.check(findView, sinceMs)));
    const unchecked = all[findings.indexOf('unknown')];
    if (unchecked === undefined) this.uncheckedSinceMs.delete(index);
    for (const [position, watched] of all.entries()) {
      const finding = findings[position];
      if (finding && finding !== 'unknown')
        return this.describeFailure(watched, finding, all, hostMounts);
    }
    return unchecked ? this.recordUnchecked(index, unchecked.filesystem.devicePath) : null;
  }

  private recordUnchecked(index: number, path: string): AttachmentProblem {
    const sinceMs = this.uncheckedSinceMs.get(index) ?? this.nowMs();
    this.uncheckedSinceMs.set(index, sinceMs);
    const isLasting = this.nowMs() - sinceMs >= UNCHECKED_ALERT_MS;
    return { kind: 'filesystem-unchecked', path, isLasting };
  }

  /** Stops reporting the failures that the filesystems on /dev/nbd`index` have now. */
  async acknowledge(index: number): Promise<void> {
    await this.findProblem(index, Infinity);
    for (const watched of this.watched.get(index) ?? []) watched.acknowledge();
  }

  /** Forgets /dev/nbd`index` after its detach. */
  forget(index: number): void {
    this.watched.delete(index);
    this.uncheckedSinceMs.delete(index);
  }

  /** Nothing is remembered about a filesystem without an instance ID, because a new mount would go unnoticed. */
  private updateWatched(
    index: number,
    filesystems: readonly Filesystem[],
  ): readonly WatchedFilesystem[] {
    const { root } = this.sysfs;
    const before = this.watched.get(index) ?? [];
    const all = filesystems.map((filesystem) => {
      const { instanceId } = filesystem;
      const known = before.find((watched) => watched.filesystem.instanceId === instanceId);
      if (known === undefined || instanceId === undefined)
        return new WatchedFilesystem(root, filesystem);
      known.filesystem = filesystem;
      return known;
    });
    this.watched.set(index, all);
    return all;
  }

  private describeFailure(
    { filesystem, view }: WatchedFilesystem,
    fault: FilesystemFault,
    onDevice: readonly WatchedFilesystem[],
    hostMounts: readonly Mount[],
  ): AttachmentProblem {
    const mounts = hostMounts.filter(filesystem.hasMount);
    if (mounts[0] === undefined) {
      const holder = view && describeProcess(view.pid, this.sysfs.root);
      return { kind: 'filesystem-failed-elsewhere', path: filesystem.devicePath, fault, holder };
    }
    // An earlier mount on the same path, such as that of an automounter, is covered and can stay.
    const affected = listWithSubmounts(mounts, hostMounts.slice(hostMounts.indexOf(mounts[0])));
    const own = affected.filter((mount) => onDevice.some((one) => one.filesystem.hasMount(mount)));
    return {
      kind: 'filesystem-failed',
      path: mounts[0].mountPoint,
      fault,
      command: formatRemountCommand(own, this.sysfs.listFstabPaths()),
      otherMounts: affected
        .filter((mount) => !own.includes(mount))
        .map(({ mountPoint }) => mountPoint),
    };
  }
}

/** Checks one filesystem, and remembers the results for as long as it stays in use. */
class WatchedFilesystem {
  filesystem: Filesystem;
  /** Where the last check has found the filesystem mounted. */
  view: MountView | null = null;
  private readonly root: string;
  private readonly ext4Shutdown: Ext4ShutdownProbe;
  /** Callers share the check in flight, so that a hung path occupies only one thread. */
  private pending: Promise<Finding> | null = null;
  /** The last result other than `unknown`. */
  private fault: FilesystemFault | null = null;
  private acknowledgedFault: FilesystemFault | null = null;
  /** ext4's count of errors at the last check, and how many of them are old or acknowledged. */
  private errors: { count: number; ignored: number } | null = null;

  constructor(root: string, filesystem: Filesystem) {
    this.root = root;
    this.ext4Shutdown = new Ext4ShutdownProbe(root);
    this.filesystem = filesystem;
  }

  /** A filesystem that has failed still counts as failed when it can no longer be checked. */
  async check(findView: ViewFinder, sinceMs: number): Promise<Finding> {
    this.pending ??= this.findFault(findView, sinceMs)
      .catch(() => 'unknown' as const)
      .finally(() => (this.pending = null));
    const finding = await withTimeout(this.pending, CHECK_TIMEOUT_MS, 'unknown' as const);
    if (finding !== 'unknown') this.fault = finding;
    else if (this.fault === null) return 'unknown';
    if (this.fault === this.acknowledgedFault) return null;
    this.acknowledgedFault = null;
    return this.fault;
  }

  /** Ignores what the last check has found. Further errors of an ext4 that keeps running count again. */
  acknowledge(): void {
    if (this.errors !== null) this.errors.ignored = this.errors.count;
    if (this.fault === 'errors') this.fault = null;
    this.acknowledgedFault = this.fault;
  }

  private async findFault(findView: ViewFinder, sinceMs: number): Promise<Finding> {
    const { driver, hasMount, sysfsName = '' } = this.filesystem;
    this.view = await findView(hasMount);
    if (driver === 'ext4')
      return this.checkExt4(sinceMs) ?? this.ext4Shutdown.check(sysfsName, this.view);
    if (this.view === null) return 'unknown';
    if (driver === 'xfs') return checkXfs(this.root, this.view);
    return this.checkReadOnly(this.view, findView);
  }

  /** After an error, Btrfs and FAT become read-only, but their mounts keep the flag `rw`. */
  private async checkReadOnly({ pid, mounts }: MountView, findView: ViewFinder): Promise<Finding> {
    const { driver, hasMount } = this.filesystem;
    if (READ_ONLY_TYPES.includes(driver) || !mounts.some((mount) => mount.isFilesystemReadOnly))
      return null;
    // The copies of the host's mounts in sandboxed services keep their flag after `mount -o remount,ro`, so they do
    // not count. They are slaves of the host's mounts, whereas a container has mounts of its own.
    const hostPaths = pid === 'self' ? mounts.map(({ mountPoint }) => mountPoint) : [];
    const isCopy = (mount: Mount): boolean =>
      !mounts.includes(mount) && mount.master !== null && hostPaths.includes(mount.mountPoint);
    const writer = await findView(
      (mount) => hasMount(mount) && !mount.isMountReadOnly && !isCopy(mount),
    );
    if (writer === null) return null;
    this.view = writer;
    return 'read-only';
  }

  /**
   * Since Linux 6.15, the options show that ext4 has stopped. On older kernels, the only reliable sign is
   * its count of errors. That count stays until e2fsck has run, even across mounts, so the first check
   * decides by the time of the last error, which has whole seconds, whether the errors are old.
   */
  private checkExt4(sinceMs: number): Finding {
    const read = (tree: string, file: string): string | undefined =>
      tryReadFile(join(this.root, tree, 'fs/ext4', this.filesystem.sysfsName ?? '', file));
    const options = read('proc', 'options')?.split('\n');
    const count = Number(read('sys', 'errors_count'));
    const lastSeconds = Number(read('sys', 'last_error_time'));
    if (options === undefined || Number.isNaN(count) || Number.isNaN(lastSeconds)) return 'unknown';
    const areOld = lastSeconds < Math.floor(sinceMs / 1000);
    const ignored = this.errors?.ignored ?? (areOld ? count : 0);
    this.errors = { count, ignored: Math.min(ignored, count) };
    if (options.includes('shutdown')) return 'shut-down';
    if (options.includes('emergency_ro')) return 'read-only';
    return count > this.errors.ignored ? 'errors' : null;
  }
}

/** After a shutdown, stat(2) fails with EIO (`xfs_vn_getattr`). */
async function checkXfs(root: string, view: MountView): Promise<Finding> {
  try {
    return (await findMountPath(root, view)) === null ? 'unknown' : null;
  } catch {
    return 'shut-down';
  }
}

/** Returns `parents` and the mounts of `all` below them, which have to be unmounted first. */
function listWithSubmounts(parents: readonly Mount[], all: readonly Mount[]): readonly Mount[] {
  return all.filter(({ mountPoint }) =>
    parents.some((parent) => `${mountPoint}/`.startsWith(`${parent.mountPoint}/`)),
  );
}
