// Refuses a backup directory that would not survive the loss of the device, or that is not where the user meant it.

import { existsSync } from 'node:fs';
import { basename, dirname } from 'node:path';
import { fallBackOn, isOperationalError } from '../../../core/base/expected-errors.ts';
import type { ClientStatus } from '../../../core/control/clients.ts';
import { ControlError } from '../../../core/control/error.ts';
import { isLegUri } from '../../../core/control/leg-name.ts';
import type { DeviceStatus } from '../../../core/control/status.ts';
import { createMountFilter, type MountSource } from '../../../daemon/host/os/disk-users.ts';
import { findMountPoint, listMounts, type Mount } from '../../../daemon/host/os/mounts.ts';
import { tryReadDir, tryReadFile, tryRealpath } from '../../../daemon/host/os/try-read.ts';
import { resolveLinks } from './directory-handle.ts';

/** The devices and the clients of this host's daemon. */
interface Served {
  readonly devices: readonly DeviceStatus[];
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
 * Refuses a directory that is stored on the device `name`.
 * @throws ControlError with code `bad-argument`
 */
export async function checkNotOnDevice(
  name: string,
  served: Served,
  directory: string,
): Promise<void> {
  // The backup itself reports a path that it cannot use.
  const path = await resolveLinks(directory).catch(fallBackOn(isOperationalError, directory));
  const mounts = listMounts();
  const lost = served.devices.filter((device) => device.name === name);
  if (
    !isStoredOn(
      addStackedDevices({ ...served, devices: lost }, served.devices, mounts),
      path,
      mounts,
    )
  )
    return;
  throw new ControlError(
    'bad-argument',
    `cannot back up ${name} to ${directory}: the directory is on ${name} itself, so the backup would be lost with the device. ` +
      'Use a directory on another disk',
  );
}

/** Returns `lower` with each of `devices` that has all of its legs on `lower`, directly or through one another. */
function addStackedDevices(
  lower: Served,
  devices: readonly DeviceStatus[],
  mounts: readonly Mount[],
): Served {
  const isOnLower = (leg: string): boolean =>
    isLegUri(leg) ? lower.devices.some(({ uri }) => uri === leg) : isStoredOn(lower, leg, mounts);
  const stacked = devices.filter((device) => {
    const legs = device.leg === undefined ? device.legs.map(({ leg }) => leg) : [device.leg];
    return !lower.devices.includes(device) && legs.length > 0 && legs.every(isOnLower);
  });
  if (stacked.length === 0) return lower;
  return addStackedDevices({ ...lower, devices: [...lower.devices, ...stacked] }, devices, mounts);
}

/** Follows `path` down through overlays, partitions, stacked devices, loop devices and FUSE clients such as nbdfuse. */
function isStoredOn(served: Served, path: string, mounts: readonly Mount[]): boolean {
  const node = path.startsWith('/dev/') ? tryRealpath(path) : path;
  const number = dirname(node) === '/dev' ? readDeviceNumber(basename(node)) : undefined;
  if (number !== undefined) return isOnDisks(served, { device: number, source: node }, mounts);
  const mountPoint = findMountPoint(mounts, path);
  const mount = mounts.findLast((entry) => entry.mountPoint === mountPoint);
  if (mount === undefined) return false;
  if (mount.type.startsWith('fuse') && isServedByClient(served, [mountPoint, path])) return true;
  // A filesystem can hide the file that it is stored in, so no mount is visited twice.
  const others = mounts.filter((entry) => entry !== mount);
  if (mount.upperDir !== null) return isStoredOn(served, mount.upperDir, others);
  return [mount, ...listBtrfsMembers(mount)].some((volume) => isOnDisks(served, volume, others));
}

/** Returns true if a block device is on a /dev/nbdN of the devices, or on a loop device whose file is on them. */
function isOnDisks(served: Served, volume: MountSource, mounts: readonly Mount[]): boolean {
  const isOn = (disk: string): boolean => createMountFilter(`/sys/block/${disk}`)(volume);
  if (served.devices.some(({ attached }) => attached.some((node) => isOn(basename(node)))))
    return true;
  return tryReadDir('/sys/block').some((disk) => {
    const file = tryReadFile(`/sys/block/${disk}/loop/backing_file`);
    return file !== undefined && isOn(disk) && isStoredOn(served, file, mounts);
  });
}

/** Returns true if a process that has one of the devices open has one of `paths` on its command line. */
function isServedByClient({ devices, clients }: Served, paths: readonly string[]): boolean {
  return clients.some(({ export: exportName, pid }) => {
    const args = tryReadFile(`/proc/${pid ?? 0}/cmdline`)?.split('\0') ?? [];
    return (
      devices.some(({ name }) => name === exportName) && args.some((arg) => paths.includes(arg))
    );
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
