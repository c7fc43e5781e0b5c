// Builds the shell commands that bring back a failed attachment or filesystem.
import { join } from 'node:path';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import type { Mount } from '../../host/os/mounts.ts';
import {
  DEFAULT_DEAD_CONN_SECONDS,
  DEFAULT_TIMEOUT_SECONDS,
  type AttachedDevice,
} from './attach-state.ts';
import { nbdPath } from './nbd-sysfs.ts';

type MountEntry = Pick<
  Mount,
  'source' | 'mountPoint' | 'type' | 'root' | 'isMountReadOnly' | 'skipsRecovery'
>;

/**
 * Returns the command that restores an attachment and its mounts after a detach. It keeps the number of the
 * nbd device, so that the sources of the mounts stay valid.
 * @param mounts the filesystems on the device, in the order in which they were mounted
 * @param fstabPaths the mount points in /etc/fstab, which are mounted with the options that they have there
 */
export function formatReattachCommand(
  { name, index, timeoutSeconds, deadSeconds }: AttachedDevice,
  isReadOnly: boolean,
  mounts: readonly MountEntry[],
  fstabPaths: readonly string[],
): string {
  const attach = [
    `dmio attach ${shellQuote(name)} ${nbdPath(index)}`,
    ...(isReadOnly ? ['--read-only'] : []),
    ...(timeoutSeconds === DEFAULT_TIMEOUT_SECONDS ? [] : [`--timeout ${timeoutSeconds}`]),
    ...(deadSeconds === DEFAULT_DEAD_CONN_SECONDS ? [] : [`--dead-timeout ${deadSeconds}`]),
  ].join(' ');
  const checks = isReadOnly ? [] : listCheckCommands(mounts);
  return [attach, ...checks, ...listMountCommands(mounts, fstabPaths)].join(' && ');
}

/**
 * Returns the command that unmounts, checks and mounts filesystems. It leaves the device attached, because
 * other volumes on the device may be in use. The parameters are those of `formatReattachCommand`.
 */
export function formatRemountCommand(
  mounts: readonly MountEntry[],
  fstabPaths: readonly string[],
): string {
  return [
    ...mounts.toReversed().map(({ mountPoint }) => `umount ${shellQuote(mountPoint)}`),
    ...listCheckCommands(mounts),
    ...listMountCommands(mounts, fstabPaths),
  ].join(' && ');
}

/**
 * Returns the checks that a boot would run. XFS and Btrfs have none, because they recover when they are
 * mounted. e2fsck exits with 1 if it has corrected all errors.
 */
function listCheckCommands(mounts: readonly MountEntry[]): readonly string[] {
  const sources = mounts.filter(({ type }) => /^ext[234]$/.test(type)).map(({ source }) => source);
  return [...new Set(sources)].map((source) => `(e2fsck -p ${shellQuote(source)} || test $? = 1)`);
}

function listMountCommands(
  mounts: readonly MountEntry[],
  fstabPaths: readonly string[],
): readonly string[] {
  // `mount -r` would also make the later mounts of the same filesystem read-only, so these get their flag last.
  const deferred = mounts.filter(
    ({ source, isMountReadOnly }, position) =>
      isMountReadOnly &&
      mounts.slice(position).some((one) => one.source === source && !one.isMountReadOnly),
  );
  const remounts: string[] = [];
  const commands = mounts.flatMap((mount, position) => {
    const args = getMountArgs(mount, mounts.slice(0, position), fstabPaths);
    if (args === null) return [];
    if (mount.skipsRecovery === true) args.unshift('-o', 'norecovery');
    if (deferred.includes(mount)) {
      args.unshift('-w');
      remounts.push(`mount -o remount,bind,ro ${shellQuote(mount.mountPoint)}`);
    } else if (mount.isMountReadOnly) args.unshift('-r');
    return ['mount', ...args, mount.mountPoint].map(shellQuote).join(' ');
  });
  return [...commands, ...remounts];
}

/** Returns the arguments of mount(8) before the mount point, or null if the mount cannot be restored. */
function getMountArgs(
  { source, mountPoint, type, root }: MountEntry,
  earlier: readonly MountEntry[],
  fstabPaths: readonly string[],
): string[] | null {
  if (fstabPaths.includes(mountPoint)) return [];
  const whole = earlier.find((one) => one.source === source && one.root === '/');
  if (whole !== undefined) return ['--bind', join(whole.mountPoint, root)];
  if (type === 'btrfs') return ['-o', `subvol=${root}`, source];
  // A bind mount of a directory cannot be restored without a mount of its whole filesystem.
  return root === '/' ? [source] : null;
}
