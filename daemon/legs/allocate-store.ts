/**
 * Obtains the space for a snapshot store from the filesystems that hold a mirror's leg files. The
 * space is allocated in advance, so that a full filesystem does not cost a snapshot. Only slots that
 * have been freed and discarded need space again.
 */
import { fstat, ftruncate } from 'node:fs';
import { statfs } from 'node:fs/promises';
import { promisify } from 'node:util';
import { errnoName, ERRNO } from '../../core/base/errno.ts';
import { fallBackOn, ignore, isOperationalError } from '../../core/base/expected-errors.ts';
import { formatBytes, sectorsToBytes } from '../../core/base/units.ts';
import { ControlError } from '../../core/control/error.ts';
import { openErrorToControlError } from '../host/files/classify-open-error.ts';
import type { FileDevice } from '../host/files/file-device.ts';
import { preallocateFile } from './preallocate.ts';
import { FALLOC_FL } from '../host/os/syscalls.ts';
import { toSpace } from '../host/os/space.ts';

export interface FileGrowth {
  readonly file: FileDevice;
  readonly sectors: number;
}

/**
 * Allocates the range [startSector, endSector) in each file, and then extends the files. No file
 * changes its size unless all have the space, because the metadata of a leg that has grown is found
 * only through the device record. A filesystem without fallocate(2) leaves the range sparse.
 * @param action completes "cannot ..."
 * @param alternative completes "Free some space on that filesystem, or ..."
 * @throws ControlError with code `no-space` or `io`
 */
export async function allocateStore(
  files: readonly FileGrowth[],
  { startSector, endSector }: { readonly startSector: number; readonly endSector: number },
  action: string,
  alternative = 'use a smaller --snapshot-space',
): Promise<void> {
  const neededBytes = sectorsToBytes(endSector - startSector);
  const refusing: FileDevice[] = [];
  try {
    for (const { file } of files) {
      // Look first, because a failing fallocate fills the filesystem, if only for a moment.
      const errno = (await hasFreeSpace(file, neededBytes))
        ? await file.allocate(startSector, endSector)
        : ERRNO.ENOSPC;
      if (errno === ERRNO.EOPNOTSUPP) refusing.push(file);
      if (errno === ERRNO.OK || errno === ERRNO.EOPNOTSUPP) continue;
      throw new ControlError(
        errno === ERRNO.ENOSPC ? 'no-space' : 'io',
        `cannot ${action}: allocating ${formatBytes(neededBytes)} for snapshots in ${file.name} failed ` +
          `with ${errnoName(errno)}. Free some space on that filesystem, or ${alternative}`,
      );
    }
  } catch (error) {
    for (const { file } of files)
      await file.runCall(releaseBeyondEnd).catch(ignore(isOperationalError));
    throw error;
  }
  await extendFiles(files);
  // NFS refuses FALLOC_FL_KEEP_SIZE (`nfs42_fallocate`), and so can allocate only now. It is too late to fail.
  for (const file of refusing) await file.allocate(startSector, endSector, FALLOC_FL.ALLOCATE);
}

/**
 * Extends the files that are too small. With `preallocate`, first allocates all their space, so that
 * no file changes its size unless all have the space.
 */
export async function extendFiles(
  files: readonly FileGrowth[],
  preallocate = false,
): Promise<void> {
  try {
    if (preallocate) for (const { file, sectors } of files) await preallocateFile(file, sectors);
  } catch (error) {
    for (const { file } of files)
      await file.runCall(releaseBeyondEnd).catch(ignore(isOperationalError));
    throw error;
  }
  for (const { file, sectors } of files) {
    if (sectors <= file.sectors) continue;
    await file.extend(sectors).catch((error: unknown) => {
      throw openErrorToControlError(error);
    });
    if (preallocate) await preallocateFile(file, sectors);
  }
}

async function hasFreeSpace(file: FileDevice, bytes: number): Promise<boolean> {
  const found = await file
    .runCall((fd) => statfs(`/proc/self/fd/${fd}`))
    .then(toSpace)
    .catch(fallBackOn(isOperationalError, null));
  return found === null || found.totalBytes === 0 || found.freeBytes >= bytes;
}

/** Frees the blocks beyond the end of the file, by truncating the file to its present size. */
async function releaseBeyondEnd(fd: number): Promise<void> {
  const { size } = await promisify(fstat)(fd);
  await promisify(ftruncate)(fd, size);
}
