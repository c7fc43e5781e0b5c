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
 * no data can be lost. The modification time is restored afterward, because the daemon uses that time to
 * detect writes by other programs. If this process may not set the time, the probe is skipped and the
 * first real request discovers the answer.
 */
export async function probeHolePunching({ fd, sizeBytes, syscalls }: ProbedFile): Promise<boolean> {
  const { mtimeNs } = await fstat(fd, { bigint: true });
  if ((await syscalls.setMtime(fd, mtimeNs)) !== ERRNO.OK) return true;
  const errno = await new Promise<number>((done) => {
    syscalls.fallocateAsync(fd, PROBE_MODE, sizeBytes, SECTOR_SIZE, done);
  });
  await syscalls.setMtime(fd, mtimeNs);
  return errno !== ERRNO.EOPNOTSUPP && errno !== ERRNO.ENOSYS;
}

/**
 * Returns the block size that O_DIRECT requires on the file: the smallest size that the kernel does not
 * refuse with EINVAL. The kernel checks no alignment when it reads a hole (`iomap_dio_hole_iter`). The probe
 * therefore reads stored data, and writes a block of zeros if the file has none and `mayWrite` is true.
 *
 * STATX_DIOALIGN is no substitute, because some filesystems report the alignment that they prefer. NFS needs
 * none and reports a page (`nfs_getattr`), and ZFS reports its record size (`zfs_get_direct_alignment`).
 * @throws any other error of the write
 */
export async function probeDirectBlockSize(
  { fd, sizeBytes, syscalls }: ProbedFile,
  mayWrite: boolean,
): Promise<number> {
  const dataOffset = await syscalls.seekDataAsync(fd);
  const isWrite = dataOffset === -ERRNO.ENXIO && mayWrite;
  const buffer = allocateAligned(MAX_LOGICAL_BLOCK_BYTES).fill(0);
  for (let block = SECTOR_SIZE; block < MAX_LOGICAL_BLOCK_BYTES && block <= sizeBytes; block *= 2) {
    try {
      if (isWrite) await write(fd, buffer, 0, block, 0);
      else await read(fd, buffer, 0, block, Math.max(0, dataOffset));
      return block;
    } catch (error) {
      if (getErrorCode(error) === 'EINVAL') continue;
      // A read that has reached a bad sector was aligned. A write can run out of space before the check.
      if (isWrite) throw error;
      return block;
    }
  }
  return MAX_LOGICAL_BLOCK_BYTES;
}
