// Builds the shell command that restores an attachment and its mounts after a detach.
import { shellQuote } from '../../core/control/shell-quote.ts';
import type { MountPoint } from '../../core/control/status.ts';
import {
  DEFAULT_DEAD_CONN_SECONDS,
  DEFAULT_TIMEOUT_SECONDS,
  type AttachedDevice,
} from './attach-state.ts';
import { nbdPath } from './nbd-sysfs.ts';

/**
 * Returns the command. It keeps the number of the nbd device, so that the sources of the mounts stay valid.
 * @param mounts the filesystems on the device, in the order in which they were mounted
 * @param fstabPaths the mount points in /etc/fstab, which are mounted with the options that they have there
 */
export function formatReattachCommand(
  { name, index, timeoutSeconds, deadSeconds }: AttachedDevice,
  isReadOnly: boolean,
  mounts: readonly Omit<MountPoint, 'device'>[],
  fstabPaths: readonly string[],
): string {
  const attach = [
    `dmio attach ${shellQuote(name)} ${nbdPath(index)}`,
    ...(isReadOnly ? ['--read-only'] : []),
    ...(timeoutSeconds === DEFAULT_TIMEOUT_SECONDS ? [] : [`--timeout ${timeoutSeconds}`]),
    ...(deadSeconds === DEFAULT_DEAD_CONN_SECONDS ? [] : [`--dead-timeout ${deadSeconds}`]),
  ].join(' ');
  const remounts = mounts.flatMap((mount) => {
    const { source, path } = mount;
    if (fstabPaths.includes(path)) return [`mount ${shellQuote(path)}`];
    // Further mounts of a filesystem are bind mounts or subvolumes, which this command cannot restore.
    const isFirst = mounts.find((other) => other.source === source) === mount;
    return isFirst ? [`mount ${shellQuote(source)} ${shellQuote(path)}`] : [];
  });
  return [attach, ...remounts].join(' && ');
}
