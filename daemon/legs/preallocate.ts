// Implements the device option `preallocate`, which reserves the space of a mirror's leg files in
// advance, so that later writes do not fail because the filesystem is full.
import { stat, statfs } from 'node:fs/promises';

import { ERRNO, errnoName } from '../../core/base/errno.ts';
import { sectorsToBytes } from '../../core/base/units.ts';
import { ControlError } from '../../core/control/error.ts';
import { FileDevice } from '../fsio/file-device.ts';
import { FALLOC_FL } from '../os/syscalls.ts';
import type { OpenLegs } from './open-legs.ts';

/** The unit of `st_blocks` (stat(2)). */
const STAT_BLOCK_BYTES = 512;

/**
 * Allocates the holes of those legs in `paths` that are open, writable, regular files. Other legs
 * are skipped. The content of the files does not change, so they may be in use.
 * @throws ControlError with code `io` if a filesystem lacks the space or cannot preallocate. The
 *   files before the failing one keep their allocation.
 */
export async function preallocateLegs(legs: OpenLegs, paths: Iterable<string>): Promise<void> {
  for (const path of legs.isReadOnly ? [] : paths) {
    const file = legs.devices.get(path);
    if (!(file instanceof FileDevice) || !file.canExtend) continue;
    const errno = await allocate(file);
    if (errno === ERRNO.OK) continue;
    const problem =
      errno === ERRNO.EOPNOTSUPP
        ? 'its filesystem does not support fallocate. Use another filesystem'
        : `${errnoName(errno)}. Free some space on its filesystem`;
    throw new ControlError(
      'io',
      `cannot preallocate leg ${path}: ${problem}, or run the mirror without --preallocate`,
    );
  }
}

/** Allocates the whole file, and returns 0 or an errno. */
async function allocate(file: FileDevice): Promise<number> {
  // Check the free space first, because fallocate(2) can fill the filesystem before it fails.
  const { bavail, bsize, blocks } = await file.runCall((fd) => statfs(`/proc/self/fd/${fd}`));
  const stats = await file.runCall((fd) => stat(`/proc/self/fd/${fd}`));
  const neededBytes = sectorsToBytes(file.sectors) - stats.blocks * STAT_BLOCK_BYTES;
  // A filesystem without a size limit reports 0 blocks.
  if (blocks > 0 && neededBytes > bavail * bsize) return ERRNO.ENOSPC;
  return file.allocate(0, file.sectors, FALLOC_FL.ALLOCATE);
}
