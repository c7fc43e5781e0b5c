// Implements the device option `preallocate`, which reserves the space of a mirror's leg files in
// advance, so that later writes do not fail because the filesystem is full.
import { stat, statfs } from 'node:fs/promises';

import { ERRNO, errnoName } from '../../core/base/errno.ts';
import { sectorsToBytes } from '../../core/base/units.ts';
import { ControlError } from '../../core/control/error.ts';
import { FileDevice } from '../host/files/file-device.ts';
import { FALLOC_FL } from '../host/os/syscalls.ts';
import type { OpenLegs } from './open-legs.ts';
import { toSpace } from '../host/os/space.ts';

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
    if (file instanceof FileDevice && file.canExtend) await preallocateFile(file, file.sectors);
  }
}

/**
 * Allocates the first `sectors` of a file, also beyond its end, without changing its size. NFS cannot
 * allocate beyond the end (`nfs42_fallocate`), so a caller repeats the call after it has extended the file.
 * @throws ControlError with code `io`
 */
export async function preallocateFile(file: FileDevice, sectors: number): Promise<void> {
  const errno = await allocate(file, sectors);
  if (errno === ERRNO.OK) return;
  const problem =
    errno === ERRNO.EOPNOTSUPP
      ? 'its filesystem does not support fallocate. Use another filesystem'
      : `${errnoName(errno)}. Free some space on its filesystem`;
  throw new ControlError(
    'io',
    `cannot preallocate leg ${file.name}: ${problem}, or run the mirror without --preallocate`,
  );
}

/** Returns 0 or an errno. */
async function allocate(file: FileDevice, sectors: number): Promise<number> {
  // Check the free space first, because fallocate(2) can fill the filesystem before it fails.
  const space = toSpace(await file.runCall((fd) => statfs(`/proc/self/fd/${fd}`)));
  const stats = await file.runCall((fd) => stat(`/proc/self/fd/${fd}`));
  const neededBytes = sectorsToBytes(sectors) - stats.blocks * STAT_BLOCK_BYTES;
  if (space.totalBytes > 0 && neededBytes > space.freeBytes) return ERRNO.ENOSPC;
  if (sectors > file.sectors) {
    const errno = await file.allocate(0, sectors, FALLOC_FL.KEEP_SIZE);
    if (errno !== ERRNO.EOPNOTSUPP) return errno;
  }
  return file.allocate(0, Math.min(sectors, file.sectors), FALLOC_FL.ALLOCATE);
}
