// Converts the block counts of statfs(2) to bytes.
import type { StatsFs } from 'node:fs';

export interface Space {
  /** 0 for a filesystem that reports no size, as some FUSE filesystems do. */
  readonly totalBytes: number;
  readonly usedBytes: number;
  /** Excludes the blocks that are reserved for root. */
  readonly freeBytes: number;
  /** The space that backups and growing snapshot stores leave free: 10%, but at most 10 GiB. */
  readonly reserveBytes: number;
}

/**
 * Returns the space of a filesystem. The counts are in units of `f_frsize` (statvfs(3)). `f_bsize` is only the
 * preferred size of a transfer, and can be much larger on FUSE and virtiofs.
 */
export function toSpace({ frsize, blocks, bfree, bavail }: StatsFs): Space {
  const totalBytes = blocks * frsize;
  return {
    totalBytes,
    usedBytes: (blocks - bfree) * frsize,
    freeBytes: bavail * frsize,
    reserveBytes: Math.min(10 * 2 ** 30, Math.floor(totalBytes / 10)),
  };
}
