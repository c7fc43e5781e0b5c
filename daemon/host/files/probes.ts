// Finds out what a filesystem supports, with requests that take the same path as the real ones.

import fs from 'node:fs';
import { promisify } from 'node:util';
import { ERRNO } from '../../../core/base/errno.ts';
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import { allocateAligned } from '../os/aligned-memory.ts';
import type { SystemCalls } from '../os/syscalls.ts';
import { getErrorCode } from '../os/system-error.ts';
import { PROBE_MODE } from './zero-plan.ts';

const fstat = promisify(fs.fstat);
const read = promisify(fs.read);
const write = promisify(fs.write);

/** The largest logical block size that Linux supports. */
const MAX_LOGICAL_BLOCK_BYTES = 65536;

/** An open regular file. */
export interface ProbedFile {
  readonly fd: number;
  readonly sizeBytes: number;
  readonly syscalls: SystemCalls;
}

/**
 * Returns false if the filesystem cannot punch holes. The probe punches beyond the end of the file, where
 * no data can be lost. If it cannot run, the first real request discovers the answer.
 */
export async function probeHolePunching(file: ProbedFile): Promise<boolean> {
  const { fd, sizeBytes, syscalls } = file;
  const errno = await keepingMtime(
    file,
    () =>
      new Promise<number>((done) =>
        syscalls.fallocateAsync(fd, PROBE_MODE, sizeBytes, SECTOR_SIZE, done),
      ),
  );
  return errno !== ERRNO.EOPNOTSUPP && errno !== ERRNO.ENOSYS;
}

/**
 * Returns the block size that O_DIRECT requires on the file. The kernel checks no alignment when it reads a hole
 * (`iomap_dio_hole_iter`). The probe therefore reads stored data. If the file has none and `mayWrite` is true, the
 * probe writes back the zeros that it has read.
 *
 * STATX_DIOALIGN is no substitute, because some filesystems report the alignment that they prefer. NFS needs
 * none and reports a page (`nfs_getattr`), and ZFS reports its record size (`zfs_get_direct_alignment`).
 * @throws Node's system error if the write fails
 */
export async function probeDirectBlockSize(file: ProbedFile, mayWrite: boolean): Promise<number> {
  const { fd, sizeBytes, syscalls } = file;
  const dataOffset = await syscalls.seekDataAsync(fd);
  const buffer = allocateAligned(MAX_LOGICAL_BLOCK_BYTES);
  const probe = async (bytes: number): Promise<void> => {
    await read(fd, buffer, 0, bytes, Math.max(0, dataOffset));
    if (dataOffset === -ERRNO.ENXIO && mayWrite && bytes <= sizeBytes)
      await keepingMtime(file, () => write(fd, buffer, 0, bytes, 0));
  };
  for (let bytes = SECTOR_SIZE; bytes < MAX_LOGICAL_BLOCK_BYTES; bytes *= 2) {
    try {
      await probe(bytes);
      return bytes;
    } catch (error) {
      if (getErrorCode(error) === 'EINVAL') continue;
      // A read that has reached a bad sector was aligned. A write can run out of space before the check.
      if (dataOffset >= 0) return bytes;
      throw error;
    }
  }
  return MAX_LOGICAL_BLOCK_BYTES;
}

/**
 * Runs `change` and restores the modification time, by which the daemon detects the writes of other programs.
 * Returns undefined without running `change` if this process may not set that time.
 */
async function keepingMtime<T>(
  { fd, syscalls }: ProbedFile,
  change: () => Promise<T>,
): Promise<T | undefined> {
  const { mtimeNs } = await fstat(fd, { bigint: true });
  if ((await syscalls.setMtime(fd, mtimeNs)) !== ERRNO.OK) return undefined;
  return change().finally(() => syscalls.setMtime(fd, mtimeNs));
}
