/**
 * Finds the end of a hole, and works around an XFS bug that makes SEEK_DATA skip data.
 *
 * A write to a reflinked file reserves the surrounding 128 KiB for further copies on write. If SEEK_DATA
 * starts in a hole inside that reservation, Debian 12's Linux 6.1 takes the whole reservation for a hole,
 * except for its cached pages. FIEMAP does not list reservations, so it can confirm a hole.
 */
import { statfsSync } from 'node:fs';
import { ERRNO } from '../../../core/base/errno.ts';
import { isSystemError } from '../../../core/base/expected-errors.ts';
import { XFS_SUPER_MAGIC } from './filesystem.ts';
import { SEEK, systemCalls } from './syscalls.ts';

/** The sizes of struct fiemap and struct fiemap_extent, and a flag, from linux/fiemap.h. */
const HEADER_BYTES = 32;
const EXTENT_BYTES = 56;
const FIEMAP_EXTENT_UNWRITTEN = 0x800;
const EXTENTS_PER_CALL = 64;

/**
 * Returns the offset of the first data at or after `start`, or the size of the file if only a hole follows.
 * Returns a negative errno if the file cannot be searched.
 */
export function seekData(fd: number, start: number): number {
  const calls = systemCalls();
  let end = calls.lseek(fd, start, SEEK.DATA);
  // ENXIO means that only a hole follows, or that `start` is beyond the end of the file.
  if (end === -ERRNO.ENXIO) end = calls.lseek(fd, 0, SEEK.END);
  return end > start && mayBeOnXfs(fd) ? findWrittenExtent(fd, start, end) : end;
}

function mayBeOnXfs(fd: number): boolean {
  try {
    return statfsSync(`/proc/self/fd/${fd}`).type === XFS_SUPER_MAGIC;
  } catch (error) {
    if (!isSystemError(error)) throw error;
    return true;
  }
}

/** Returns the first written byte in [start, end), or else `end`, or a negative errno. */
function findWrittenExtent(fd: number, start: number, end: number): number {
  const map = Buffer.alloc(HEADER_BYTES + EXTENTS_PER_CALL * EXTENT_BYTES);
  for (let from = start; from < end;) {
    map.writeBigUInt64LE(BigInt(from), 0); // fm_start
    map.writeBigUInt64LE(BigInt(end - from), 8); // fm_length
    map.writeUInt32LE(EXTENTS_PER_CALL, 24); // fm_extent_count
    const result = systemCalls().fiemap(fd, map);
    if (result < 0) return result;
    const count = map.readUInt32LE(20); // fm_mapped_extents
    for (let i = 0; i < count; i += 1) {
      const extent = map.subarray(HEADER_BYTES + i * EXTENT_BYTES);
      const logical = Number(extent.readBigUInt64LE(0));
      if ((extent.readUInt32LE(40) & FIEMAP_EXTENT_UNWRITTEN) === 0)
        return Math.max(start, logical);
      from = logical + Number(extent.readBigUInt64LE(16));
    }
    if (count < EXTENTS_PER_CALL) break;
  }
  return end;
}
