/*
 * The finished images of a backup directory, their holds, and what is known about their damage.
 * Nothing here needs the daemon or the directory's lock.
 *
 * Whoever finds an image damaged marks that image, and also marks the directory as *suspect*, because
 * the other images and the work image may share the corrupt block or hold a copy of it. The second
 * mark outlasts the image, and ends when a backup has been compared with the whole device.
 */

import { basename, dirname } from 'node:path';
import { escapeControlChars } from '../../../core/base/control-chars.ts';
import { ignore, isOperationalError } from '../../../core/base/expected-errors.ts';
import { ControlError } from '../../../core/control/error.ts';
import { isUnsupported } from '../../../core/control/formats.ts';
import type { BackupInfo } from '../../../core/control/transfers.ts';
import { describeError } from '../../../daemon/host/os/system-error.ts';
import { DirectoryHandle, resolveLinks } from './directory-handle.ts';
import {
  BackupImage,
  CHECKSUMS_SUFFIX,
  isBackupImage,
  type OpenOptions,
  getChecksumFileBytes,
  isUnwritten,
  MANIFEST_SUFFIX,
  readManifest,
} from './image.ts';
import type { Manifest } from './manifest.ts';

/** An image is held while a file with this suffix exists next to it. */
const HOLD_SUFFIX = '.hold';
export const DAMAGED_SUFFIX = '.damaged';
const SUSPECT_FILE = '.suspect';

export interface ListedImage {
  readonly name: string;
  readonly path: string;
  readonly manifest: Manifest;
  /** False if a file has changed since the backup, for example through a read-write mount. */
  readonly isUnmodified: boolean;
  readonly isHeld: boolean;
  /** True if the image has failed a check, and has not passed `dmio verify` since. */
  readonly isDamaged: boolean;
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
 * Returns the content time of the newest image that is complete and not known to be damaged, and whether any image
 * is damaged. An image without a readable manifest counts as damaged.
 * @throws ControlError with code `io`
 */
export async function findNewestUsable(
  path: string,
): Promise<{ readonly timeMs: number | null; readonly hasDamage: boolean }> {
  const unreadable: string[] = [];
  const backups = await listBackups(path, (warning) => unreadable.push(warning));
  const newest = backups.findLast(({ isDamaged, missing }) => !isDamaged && missing.length === 0);
  return {
    timeMs: newest?.snapshot.timeMs ?? null,
    hasDamage: unreadable.length > 0 || backups.some(({ isDamaged }) => isDamaged),
  };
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
 * Durably protects an image from removal, or ends that protection.
 * @throws ControlError with code `bad-image` or `io`
 */
export async function setHold(pathOrLink: string, isSet: boolean): Promise<BackupInfo> {
  const path = await resolveLinks(pathOrLink);
  const name = basename(path);
  return withDirectory(dirname(path), async (directory) => {
    await describeImage(directory, name);
    await setMark(directory, name + HOLD_SUFFIX, isSet);
    // This fails if a running backup has removed the image meanwhile.
    return toBackupInfo(await describeImage(directory, name));
  });
}

export function isHeld(directory: DirectoryHandle, name: string): Promise<boolean> {
  return hasMark(directory, name + HOLD_SUFFIX);
}

/** Returns true if nothing is known to be wrong with an image. */
export function isIntact({ manifest, isUnmodified, isDamaged }: ListedImage): boolean {
  return manifest.missing.length === 0 && isUnmodified && !isDamaged;
}

export function isSuspect(directory: DirectoryHandle): Promise<boolean> {
  return hasMark(directory, SUSPECT_FILE);
}

export function setSuspect(directory: DirectoryHandle, isSet: boolean): Promise<void> {
  return setMark(directory, SUSPECT_FILE, isSet);
}

/**
 * Opens an image for `action`, and then records whether the image has turned out to be damaged or
 * intact. A directory that cannot be written causes only a warning.
 * @throws as `BackupImage.open` and `action`
 */
export async function withImage<T>(
  pathOrLink: string,
  options: OpenOptions & { readonly onWarning: (warning: string) => void },
  action: (image: BackupImage) => Promise<T>,
): Promise<T> {
  const record = async (isDamaged: boolean): Promise<void> => {
    try {
      await recordDamage(await resolveLinks(pathOrLink), isDamaged);
    } catch (error) {
      if (!isOperationalError(error)) throw error;
      const effect = isDamaged
        ? 'is damaged, so the next backup may inherit the damage unless it runs with --compare'
        : 'is intact, so it is still listed as damaged';
      options.onWarning(`cannot record that ${pathOrLink} ${effect}: ${describeError(error)}`);
    }
  };
  const image = await BackupImage.open(pathOrLink, options).catch(async (error: unknown) => {
    if (error instanceof ControlError && error.code === 'bad-image') await record(true);
    throw error;
  });
  try {
    return await action(image);
  } finally {
    await image.close();
    if (image.finding !== 'unknown') await record(image.finding === 'damaged');
  }
}

/** Does nothing for a file that is not a backup, or that a running backup has removed meanwhile. */
async function recordDamage(path: string, isDamaged: boolean): Promise<void> {
  if (!isBackupImage(path)) return;
  const directory = await DirectoryHandle.open(dirname(path));
  try {
    await setDamaged(directory, basename(path), isDamaged);
  } finally {
    await directory.close();
  }
}

/** Marks an image as damaged and its directory as suspect, or removes the image's mark. */
export async function setDamaged(
  directory: DirectoryHandle,
  name: string,
  isDamaged: boolean,
): Promise<void> {
  if (isDamaged) await setSuspect(directory, true);
  await setMark(directory, name + DAMAGED_SUFFIX, isDamaged);
}

async function hasMark(directory: DirectoryHandle, name: string): Promise<boolean> {
  return (await directory.stat(name)) !== null;
}

/** Durably creates or removes an empty file. Needs no write access if there is nothing to change. */
async function setMark(directory: DirectoryHandle, name: string, isSet: boolean): Promise<void> {
  if ((await hasMark(directory, name)) === isSet) return;
  if (!isSet) await directory.remove(name);
  else await (await directory.createFile(name).catch(ignore(['EEXIST'])))?.close();
  await directory.sync();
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
  return {
    name,
    path,
    manifest,
    isUnmodified,
    isHeld: await isHeld(directory, name),
    isDamaged: await hasMark(directory, name + DAMAGED_SUFFIX),
    allocatedBytes: stats.blocks * 512,
  };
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
    isDamaged: image.isDamaged,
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
