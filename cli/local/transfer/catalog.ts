/*
 * The finished images of a backup directory, and their holds. Nothing here needs the daemon or the
 * directory's lock.
 */

import { basename, dirname } from 'node:path';
import { escapeControlChars } from '../../../core/base/control-chars.ts';
import { ignore } from '../../../core/base/expected-errors.ts';
import { ControlError } from '../../../core/control/error.ts';
import { isUnsupported } from '../../../core/control/formats.ts';
import type { BackupInfo } from '../../../core/control/transfers.ts';
import { describeError } from '../../../daemon/host/os/system-error.ts';
import { DirectoryHandle, resolveLinks } from './directory-handle.ts';
import {
  CHECKSUMS_SUFFIX,
  getChecksumFileBytes,
  isUnwritten,
  MANIFEST_SUFFIX,
  readManifest,
} from './image.ts';
import type { Manifest } from './manifest.ts';

/** An image is held while a file with this suffix exists next to it. */
const HOLD_SUFFIX = '.hold';

export interface ListedImage {
  readonly name: string;
  readonly path: string;
  readonly manifest: Manifest;
  /** False if a file has changed since the backup, for example through a read-write mount. */
  readonly isUnmodified: boolean;
  readonly isHeld: boolean;
  readonly allocatedBytes: number;
}

/**
 * Lists the backups in the order of their runs. Other files are ignored, and so are never deleted.
 * @throws ControlError with code `unsupported` if a backup has a newer format, which may depend on the others
 */
export async function listImages(
  directory: DirectoryHandle,
  onWarning: (warning: string) => void,
): Promise<ListedImage[]> {
  const images: ListedImage[] = [];
  for (const name of await listImageNames(directory)) {
    try {
      images.push(await describeImage(directory, name));
    } catch (error) {
      if (isUnsupported(error)) throw error;
      onWarning(`${describeError(error)}. That image is neither used nor deleted`);
    }
  }
  return images.sort((a, b) => a.manifest.sequence - b.manifest.sequence);
}

/**
 * Returns the backups in a directory, with the oldest content first.
 * @throws ControlError with code `io`
 */
export async function listBackups(
  path: string,
  onWarning: (warning: string) => void,
): Promise<BackupInfo[]> {
  const images = await withDirectory(path, (directory) => listImages(directory, onWarning));
  return images.map(toBackupInfo).sort((a, b) => a.snapshot.timeMs - b.snapshot.timeMs);
}

/**
 * Returns the paths of all images in a directory, including those whose manifest is damaged.
 * @throws ControlError with code `io`
 */
export function listImagePaths(path: string): Promise<string[]> {
  return withDirectory(path, async (directory) =>
    (await listImageNames(directory)).map((name) => directory.getPath(name)),
  );
}

/**
 * Durably protects an image from retention, or ends that protection.
 * @throws ControlError with code `bad-image` or `io`
 */
export async function setHold(pathOrLink: string, isHeld: boolean): Promise<BackupInfo> {
  const path = await resolveLinks(pathOrLink);
  const name = basename(path);
  return withDirectory(dirname(path), async (directory) => {
    await describeImage(directory, name);
    if (!isHeld) await directory.remove(name + HOLD_SUFFIX);
    else await (await directory.createFile(name + HOLD_SUFFIX).catch(ignore(['EEXIST'])))?.close();
    await directory.sync();
    // This fails if a running backup has removed the image meanwhile.
    return toBackupInfo(await describeImage(directory, name));
  });
}

async function listImageNames(directory: DirectoryHandle): Promise<string[]> {
  const names = new Set(await directory.list());
  const isImage = (name: string): boolean =>
    name.endsWith('.img') &&
    name === escapeControlChars(name) &&
    (names.has(name + MANIFEST_SUFFIX) || names.has(name + CHECKSUMS_SUFFIX));
  return [...names].filter(isImage).sort();
}

async function describeImage(directory: DirectoryHandle, name: string): Promise<ListedImage> {
  const path = directory.getPath(name);
  const stats = await directory.stat(name);
  if (stats?.isFile() !== true) {
    const reason = stats === null ? 'does not exist' : 'is not a regular file';
    throw new ControlError('io', `backup image ${path} ${reason}`);
  }
  const manifest = await readManifest(directory, name);
  const checksums = await directory.stat(name + CHECKSUMS_SUFFIX);
  const isUnmodified =
    isUnwritten(stats, manifest) && checksums?.size === getChecksumFileBytes(stats.size);
  const isHeld = (await directory.stat(name + HOLD_SUFFIX)) !== null;
  return { name, path, manifest, isUnmodified, isHeld, allocatedBytes: stats.blocks * 512 };
}

function toBackupInfo({ path, manifest, ...image }: ListedImage): BackupInfo {
  const { id, name, timeMs } = manifest.checkpoint;
  return {
    image: path,
    name: manifest.device,
    snapshot: { id, name, timeMs },
    sizeBytes: manifest.sizeBytes,
    allocatedBytes: image.allocatedBytes,
    isHeld: image.isHeld,
    isModified: !image.isUnmodified,
    missing: manifest.missing,
  };
}

async function withDirectory<T>(
  path: string,
  action: (directory: DirectoryHandle) => Promise<T>,
): Promise<T> {
  try {
    const directory = await DirectoryHandle.open(path);
    return await action(directory).finally(() => directory.close());
  } catch (error) {
    if (error instanceof ControlError) throw error;
    throw new ControlError('io', `cannot use backup directory ${path}: ${describeError(error)}`);
  }
}
