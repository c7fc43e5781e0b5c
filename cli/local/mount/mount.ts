/*
 * Implements `dmio snapshot mount` and `unmount`. This code runs in `dmio`, because the daemon may be
 * in another mount namespace.
 *
 * A snapshot is crash-consistent, so its newest files may exist only in the journal. The filesystems
 * are therefore mounted read-only from a writable overlay, on which the kernel replays the journal.
 */

import {
  existsSync,
  mkdirSync,
  readdirSync,
  readFileSync,
  realpathSync,
  rmSync,
  statSync,
  writeFileSync,
} from 'node:fs';
import { basename, join, resolve } from 'node:path';
import { fallBackOn } from '../../../core/base/expected-errors.ts';
import { ControlError } from '../../../core/control/error.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import {
  addMountEntry,
  listMountEntries,
  removeMountEntry,
} from '../../../daemon/host/os/snapshot-mounts.ts';
import { describeError } from '../../../daemon/host/os/system-error.ts';
import { tryRealpath } from '../../../daemon/host/os/try-read.ts';
import { mountFilesystem } from './filesystem.ts';
import { hasDeviceMapper, listMountPoints, Overlay, OVERLAYS_DIRECTORY } from './overlay.ts';
import { run } from './programs.ts';
import { openVolumes, type Volume } from './volumes.ts';

/** The files in an overlay's directory that name its mount point and the /dev/nbdN to detach. */
const MOUNT_POINT_FILE = 'mount-point';
const ATTACHMENT_FILE = 'attachment';

interface SnapshotSource {
  /** `DEVICE@ID`. */
  readonly exportName: string;
  /** Names the snapshot by its ID, because its name may belong to another one after a reconnect. */
  readonly uri: string | null;
  /** Attaches the snapshot, and returns its /dev/nbdN and whether it was attached before. */
  attach(): Promise<{ device: string; wasAttached: boolean }>;
}

/** Detaches a /dev/nbdN, unless that has already happened. */
type Detach = (device: string) => Promise<unknown>;

export interface MountReport {
  readonly mounts: readonly (Pick<Volume, 'device' | 'type'> & { readonly path: string })[];
  readonly warnings: readonly string[];
}

/**
 * Mounts the filesystem of an image or a snapshot at `directory`, or each of several filesystems in a
 * subdirectory. Creates `directory` if necessary. Leaves nothing mounted after a failure.
 * @param source the path of an image, or a snapshot
 * @throws ControlError whose message is only the reason
 */
export async function mountCopy(
  source: string | SnapshotSource,
  directory: string,
  detach: Detach,
): Promise<MountReport> {
  requireRoot();
  mkdirSync(directory, { recursive: true });
  const mountPoint = realpathSync(directory);
  const overlay = new Overlay(mountPoint);
  if (!existsSync(overlay.directory) && listMountPoints(mountPoint).length > 0)
    throw new ControlError('busy', 'something is mounted there. Choose another directory');
  mkdirSync(OVERLAYS_DIRECTORY, { recursive: true, mode: 0o700 });
  if (mkdirSync(overlay.directory, { recursive: true }) === undefined)
    throw new ControlError('busy', `it is in use. First run: ${formatUnmount(mountPoint)}`);
  try {
    writeFileSync(join(overlay.directory, MOUNT_POINT_FILE), mountPoint);
    if (typeof source === 'string') await overlay.createOnImage(requireFile(source));
    else {
      addMountEntry(overlay.id, { exportName: source.exportName, path: mountPoint });
      await createOnSnapshot(overlay, source);
    }
    return mountVolumes(overlay, mountPoint);
  } catch (error) {
    await unmountCopy(mountPoint, detach).catch((failure: unknown) => {
      const cleanup = `The cleanup failed too: ${describeError(failure)}. Run: ${formatUnmount(mountPoint)}`;
      throw new ControlError('io', `${describeError(error)}. ${cleanup}`);
    });
    throw error;
  }
}

/**
 * Undoes `mountCopy`, or what is left of it after a killed command or a manual umount.
 * @throws ControlError whose message is only the reason. The call can then be repeated.
 */
export async function unmountCopy(directory: string, detach: Detach): Promise<void> {
  requireRoot();
  const mountPoint = findMountPoint(directory);
  const overlay = new Overlay(mountPoint);
  if (!existsSync(overlay.directory) && !listMountEntries().some(({ path }) => path === mountPoint))
    throw new ControlError('no-snapshot', 'no snapshot or backup is mounted there');
  try {
    for (const path of [mountPoint, overlay.staging].flatMap(listMountPoints)) run('umount', path);
    await overlay.remove();
  } catch (error) {
    if (!(error instanceof ControlError)) throw error;
    throw new ControlError('busy', `${error.message}. Stop its users, and repeat the command`);
  }
  removeMountEntry(overlay.id);
  const attachment = readRecord(overlay.directory, ATTACHMENT_FILE);
  if (attachment !== null && listUsers(attachment).length === 1) await detach(attachment);
  rmSync(overlay.directory, { recursive: true, force: true });
}

/** Returns `DEVICE@ID` for each mount of a snapshot. */
export function listMountedExports(): string[] {
  return listMountEntries().map(({ exportName }) => exportName);
}

/** Returns the mount points of the overlays that share an attachment which one of them has made. */
export function listUsers(device: string): string[] {
  return (existsSync(OVERLAYS_DIRECTORY) ? readdirSync(OVERLAYS_DIRECTORY) : [])
    .map((id) => join(OVERLAYS_DIRECTORY, id))
    .filter((directory) => readRecord(directory, ATTACHMENT_FILE) === device)
    .flatMap((directory) => readRecord(directory, MOUNT_POINT_FILE) ?? []);
}

/**
 * Returns the commands that undo the mounts of the snapshot `DEVICE@ID`, including what a killed
 * command or a manual umount has left.
 */
export function listUnmountCommands(exportName: string): string[] {
  return listMountEntries()
    .filter((entry) => entry.exportName === exportName)
    .map(({ path }) => formatUnmount(path));
}

async function createOnSnapshot(overlay: Overlay, snapshot: SnapshotSource): Promise<void> {
  const attached = hasDeviceMapper()
    ? await snapshot.attach().catch(fallBackOn(['unsupported'], null))
    : null;
  if (attached === null) {
    if (snapshot.uri === null)
      throw new ControlError(
        'unsupported',
        'the daemon has no NBD socket, and cannot attach devices',
      );
    // The retry filter reconnects after a restart of the daemon. It also delays every real error.
    const retry = ['retries=2', 'retry-delay=1'];
    return overlay.createWithFuse('--filter=retry', 'nbd', `uri=${snapshot.uri}`, ...retry);
  }
  const { device, wasAttached } = attached;
  if (!wasAttached || listUsers(device).length > 0)
    writeFileSync(join(overlay.directory, ATTACHMENT_FILE), device);
  overlay.createOnDevice(device);
}

function mountVolumes(overlay: Overlay, mountPoint: string): MountReport {
  const warnings: string[] = [];
  const volumes = openVolumes(overlay, (message) => warnings.push(message));
  for (const { name, type, usage } of volumes) {
    if (usage === 'filesystem' || type === 'swap') continue;
    const advice = type === 'crypto_LUKS' ? ' (docs/tasks/recovery.md shows how to open it)' : '';
    warnings.push(`skipped ${name}, which contains ${type}${advice}`);
  }
  const filesystems = volumes.filter(({ usage }) => usage === 'filesystem');
  const isNested = filesystems.length > 1;
  if (isNested)
    run('mount', '--types=tmpfs', '--options=mode=700,size=64k', overlay.name, mountPoint);
  const mounts = filesystems.flatMap((volume) => {
    const { name, device, type } = volume;
    const path = isNested ? join(mountPoint, basename(name)) : mountPoint;
    try {
      mountFilesystem(volume, overlay.staging, path);
      return [{ path, device, type }];
    } catch (error) {
      warnings.push(`skipped ${name}, because ${describeError(error)}`);
      return [];
    }
  });
  if (mounts.length > 0) return { mounts, warnings };
  throw new ControlError(
    'unsupported',
    ['it has no filesystem that can be mounted', ...warnings].join('; '),
  );
}

/** Resolves symbolic links, unless the directory is gone or its filesystem returns errors. */
function findMountPoint(directory: string): string {
  return tryRealpath(resolve(directory));
}

function readRecord(directory: string, name: string): string | null {
  return existsSync(join(directory, name)) ? readFileSync(join(directory, name), 'utf8') : null;
}

function requireFile(path: string): string {
  if (statSync(path, { throwIfNoEntry: false })?.isFile() === true) return realpathSync(path);
  throw new ControlError('no-snapshot', 'it is neither NAME@SNAPSHOT nor an image file');
}

function requireRoot(): void {
  if (process.geteuid?.() !== 0)
    throw new ControlError('unsupported', 'that requires root. Use sudo');
}

function formatUnmount(mountPoint: string): string {
  return `dmio snapshot unmount ${shellQuote(mountPoint)}`;
}
