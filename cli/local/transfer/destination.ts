// Refuses a backup directory that would not survive the loss of the device, or that is not where the user meant it.

import { existsSync } from 'node:fs';
import { basename } from 'node:path';
import { fallBackOn, isOperationalError } from '../../../core/base/expected-errors.ts';
import type { ClientStatus } from '../../../core/control/clients.ts';
import { ControlError } from '../../../core/control/error.ts';
import { createMountFilter } from '../../../daemon/host/os/disk-users.ts';
import { findMountPoint, listMounts, type Mount } from '../../../daemon/host/os/mounts.ts';
import { tryReadDir, tryReadFile } from '../../../daemon/host/os/try-read.ts';
import { resolveLinks } from './directory-handle.ts';

/** The ways in which this host uses a device. */
interface DeviceUsers {
  readonly name: string;
  /** Each /dev/nbdN of the device. */
  readonly attached: readonly string[];
  readonly clients: readonly Pick<ClientStatus, 'export' | 'pid'>[];
}

/**
 * Refuses the forms in which other programs name a remote directory: a colon before the first slash, as in rsync's
 * HOST:PATH and in a URI, and an SMB share.
 * @param typed the directory as the user has typed it
 * @throws ControlError with code `bad-argument`
 */
export function checkIsLocalPath(name: string, typed: string): void {
  const server = /^\/(\/[^/]+)/.exec(typed)?.[1];
  const isShare = typed.startsWith('\\\\') || (server !== undefined && !existsSync(server));
  if (!isShare && !/^[^/]*:/.test(typed)) return;
  throw new ControlError(
    'bad-argument',
    `cannot back up ${name} to ${typed}: that is a remote address, and dmiod writes only to directories. ` +
      'Mount the remote filesystem, and name a directory in it. For a local directory with such a name, use its absolute path',
  );
}

/**
 * Refuses a directory whose filesystem is stored on the device.
 * @throws ControlError with code `bad-argument`
 */
export async function checkNotOnDevice(device: DeviceUsers, directory: string): Promise<void> {
  // The backup itself reports a path that it cannot use.
  const path = await resolveLinks(directory).catch(fallBackOn(isOperationalError, directory));
  if (!isStoredOn(device, path, listMounts())) return;
  throw new ControlError(
    'bad-argument',
    `cannot back up ${device.name} to ${directory}: the directory is on ${device.name} itself, so the backup would be lost with the device. ` +
      'Use a directory on another disk',
  );
}

/** Follows `path` down through partitions, stacked devices, loop devices and FUSE clients such as nbdfuse. */
function isStoredOn(device: DeviceUsers, path: string, mounts: readonly Mount[]): boolean {
  const mountPoint = findMountPoint(mounts, path);
  const mount = mounts.findLast((entry) => entry.mountPoint === mountPoint);
  if (mount === undefined) return false;
  if (mount.type.startsWith('fuse') && isServedByClient(device, [mountPoint, path])) return true;
  // A filesystem can hide the file that it is stored in, so no mount is visited twice.
  const others = mounts.filter((entry) => entry !== mount);
  const isOnDevice = (volume: Mount): boolean => {
    const isOn = (disk: string): boolean => createMountFilter(`/sys/block/${disk}`)(volume);
    if (device.attached.some((node) => isOn(basename(node)))) return true;
    return tryReadDir('/sys/block').some((disk) => {
      const file = tryReadFile(`/sys/block/${disk}/loop/backing_file`);
      if (file === undefined || !isOn(disk)) return false;
      const number = file.startsWith('/dev/') ? readDeviceNumber(basename(file)) : undefined;
      if (number === undefined) return isStoredOn(device, file, others);
      return isOnDevice({ ...mount, device: number, source: file });
    });
  };
  return [mount, ...listBtrfsMembers(mount)].some(isOnDevice);
}

/** Returns true if a process that has the device open has one of `paths` on its command line. */
function isServedByClient({ name, clients }: DeviceUsers, paths: readonly string[]): boolean {
  return clients.some(({ export: exportName, pid }) => {
    const args = tryReadFile(`/proc/${pid ?? 0}/cmdline`)?.split('\0') ?? [];
    return exportName === name && args.some((arg) => paths.includes(arg));
  });
}

/** Returns the mount once for each device of a Btrfs filesystem, of which the mount table names only one. */
function listBtrfsMembers(mount: Mount): Mount[] {
  if (mount.type !== 'btrfs') return [];
  const isSource = (disk: string): boolean => createMountFilter(`/sys/class/block/${disk}`)(mount);
  const members = tryReadDir('/sys/fs/btrfs')
    .map((uuid) => tryReadDir(`/sys/fs/btrfs/${uuid}/devices`))
    .find((disks) => disks.some(isSource));
  return (members ?? []).map((disk) => ({ ...mount, device: readDeviceNumber(disk) ?? '' }));
}

function readDeviceNumber(disk: string): string | undefined {
  return tryReadFile(`/sys/class/block/${disk}/dev`);
}
