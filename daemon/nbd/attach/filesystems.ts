/**
 * Finds the filesystems on an attached device that have failed without an I/O error, usually because they
 * have found corrupt metadata. The kernel has no common interface for this, so each type has its own sign.
 *
 * The daemon must not do I/O on the filesystem, such as a test write, because it would have to serve that
 * I/O itself. If it crashed at that moment, it could not exit, and no new daemon could lock the legs.
 */
import { join } from 'node:path';
import type { AttachmentProblem, FilesystemFault } from '../../../core/control/conditions.ts';
import { describeProcess } from '../../host/os/mount-holders.ts';
import type { Mount } from '../../host/os/mounts.ts';
import { withTimeout } from '../../host/os/timing.ts';
import { tryReadFile } from '../../host/os/try-read.ts';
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
const WORST_FIRST = ['shut-down', 'read-only', 'errors', 'unknown'] as const;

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
   * Returns a problem for each filesystem on /dev/nbd`index` that has failed or cannot be checked.
   * @param sinceMs errors that ext4 has recorded before this time since the Unix epoch are ignored
   */
  async listProblems(index: number, sinceMs: number): Promise<readonly AttachmentProblem[]> {
    const hostMounts = this.sysfs.readHostMounts();
    if (hostMounts === null) return [this.recordUnchecked(index, nbdPath(index))];
    const findView = this.namespaces.createFinder(hostMounts);
    const filesystems = await tryInTime(listFilesystems(this.sysfs.root, `nbd${index}`, findView));
    if (filesystems === null) return [this.recordUnchecked(index, nbdPath(index))];
    const checks = this.updateWatched(index, filesystems).map(
      async (watched): Promise<AttachmentProblem | null> => {
        const { filesystem } = watched;
        const finding = await watched.check(findView, sinceMs);
        if (finding === null) return null;
        if (finding === 'unknown') return this.recordUnchecked(index, filesystem.devicePath);
        return {
          kind: 'filesystem-failed',
          filesystem: filesystem.devicePath,
          fault: finding,
          holder: await this.findHolder(filesystem, hostMounts, findView),
          onHost: this.planRemount(filesystem, filesystems, hostMounts),
        };
      },
    );
    const problems = (await Promise.all(checks)).filter((problem) => problem !== null);
    if (!problems.some(({ kind }) => kind === 'filesystem-unchecked'))
      this.uncheckedSinceMs.delete(index);
    return problems;
  }

  private recordUnchecked(index: number, filesystem: string): AttachmentProblem {
    const sinceMs = this.uncheckedSinceMs.get(index) ?? this.nowMs();
    this.uncheckedSinceMs.set(index, sinceMs);
    const isLasting = this.nowMs() - sinceMs >= UNCHECKED_ALERT_MS;
    return { kind: 'filesystem-unchecked', filesystem, isLasting };
  }

  /** Stops reporting the failures that the filesystems on /dev/nbd`index` have now. */
  async acknowledge(index: number): Promise<void> {
    await this.listProblems(index, Infinity);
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

  /** Describes a process whose namespace would keep the filesystem mounted if the host unmounted it. */
  private async findHolder(
    { hasMount }: Filesystem,
    hostMounts: readonly Mount[],
    findView: ViewFinder,
  ): Promise<string | null> {
    const onHost = hostMounts.filter(hasMount);
    const view = await tryInTime(
      findView((mount) => hasMount(mount) && !followsHost(mount, onHost)),
    );
    return view && describeProcess(view.pid, this.sysfs.root);
  }

  /** Returns null if the host has not mounted the filesystem. */
  private planRemount(
    filesystem: Filesystem,
    onDevice: readonly Filesystem[],
    hostMounts: readonly Mount[],
  ) {
    const mounts = hostMounts.filter(filesystem.hasMount);
    if (mounts[0] === undefined) return null;
    // An earlier mount on the same path, such as that of an automounter, is covered and can stay.
    const affected = listWithSubmounts(mounts, hostMounts.slice(hostMounts.indexOf(mounts[0])));
    const own = affected.filter((mount) => onDevice.some((one) => one.hasMount(mount)));
    return {
      mountPoint: mounts[0].mountPoint,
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
    const view = await findView(hasMount);
    const findings: Finding[] = [];
    if (view !== null) findings.push(await this.checkReadOnly(view, findView));
    if (driver === 'ext4')
      findings.push(this.checkExt4(sinceMs), await this.ext4Shutdown.check(sysfsName, view));
    else if (view === null) findings.push('unknown');
    else if (driver === 'xfs') findings.push(await checkXfs(this.root, view));
    return WORST_FIRST.find((finding) => findings.includes(finding)) ?? null;
  }

  /**
   * Finds a read-only filesystem whose mount still has the flag `rw`. That is how Btrfs and FAT look after an error,
   * and any type after `mount -o remount,ro` on another of its mounts.
   */
  private async checkReadOnly({ pid, mounts }: MountView, findView: ViewFinder): Promise<Finding> {
    const { driver, hasMount } = this.filesystem;
    if (READ_ONLY_TYPES.includes(driver) || !mounts.some((mount) => mount.isFilesystemReadOnly))
      return null;
    if (mounts.some((mount) => !mount.isMountReadOnly)) return 'read-only';
    // The copies in sandboxed services keep their flag after the host's `mount -o remount,ro`, so they do not count.
    const onHost = pid === 'self' ? mounts : [];
    const writer = await findView(
      (mount) => hasMount(mount) && !mount.isMountReadOnly && !followsHost(mount, onHost),
    );
    return writer === null ? null : 'read-only';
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

/** Returns null if the search fails or takes too long. */
function tryInTime<T>(search: Promise<T>): Promise<T | null> {
  return withTimeout(
    search.catch(() => null),
    CHECK_TIMEOUT_MS,
    null,
  );
}

/**
 * Returns true for one of the host's mounts, and for its copy in a sandboxed service, which is a slave on the same
 * path (mount_namespaces(7)). The volume of a container is private, or has another path.
 */
function followsHost(mount: Mount, onHost: readonly Mount[]): boolean {
  return onHost.some(
    ({ id, mountPoint }) =>
      id === mount.id || (mountPoint === mount.mountPoint && mount.master !== null),
  );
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
