// Reads the properties of a block device from sysfs.

import { readFile } from 'node:fs/promises';
import { SECTOR_SIZE } from '../../core/base/units.ts';

/** The properties of a block device. `logicalBlockSize` is in bytes. */
export interface BlockDeviceInfo {
  readonly sizeBytes: number;
  readonly logicalBlockSize: number;
  readonly readOnly: boolean;
}

/**
 * Returns the properties of the disk or partition whose device number is `rdev` (st_rdev from
 * stat(2)).
 */
export async function readBlockDeviceInfo(rdev: bigint): Promise<BlockDeviceInfo> {
  const directory = `/sys/dev/block/${formatDeviceNumber(rdev)}`;
  const [sectors, readOnly, blockSize] = await Promise.all([
    readNumber(`${directory}/size`),
    readNumber(`${directory}/ro`),
    // A partition has no queue directory, so fall back to the parent directory, which is the whole
    // disk.
    readNumber(`${directory}/queue/logical_block_size`).catch(() =>
      readNumber(`${directory}/../queue/logical_block_size`),
    ),
  ]);
  return {
    sizeBytes: sectors * SECTOR_SIZE,
    logicalBlockSize: blockSize,
    readOnly: readOnly !== 0,
  };
}

/**
 * Formats a 64-bit dev_t as `major:minor`, using the bit layout of glibc. For example, 2065n is
 * `8:17`.
 */
export function formatDeviceNumber(rdev: bigint): string {
  const major = ((rdev >> 8n) & 0xfffn) | ((rdev >> 32n) & 0xfffff000n);
  const minor = (rdev & 0xffn) | ((rdev >> 12n) & 0xffffff00n);
  return `${major}:${minor}`;
}

async function readNumber(path: string): Promise<number> {
  const text = (await readFile(path, 'ascii')).trim();
  if (!/^\d+$/.test(text))
    throw new Error(`${path} contains ${JSON.stringify(text)} instead of a number`);
  return Number(text);
}
