/**
 * Reads how far a filesystem or partition table extends, from a header that blkid has identified. blkid itself reports
 * sizes only since util-linux 2.39, and never the position of the backup GPT.
 */
import { crc32 } from 'node:zlib';
import { SECTOR_SIZE } from '../../core/base/units.ts';

export interface Extent {
  /** The offset of the first byte after the content. */
  readonly endBytes: number;
  /** The program that can shrink the content, if there is one. */
  readonly shrinkWith?: 'resize2fs' | 'btrfs filesystem resize' | 'fdisk';
}

/**
 * All fields that are read here lie within this many bytes of the start. A shorter buffer is padded
 * with zeros.
 */
const HEADER_BYTES = 68 * 1024;

/**
 * Returns where the filesystem or partition table ends. Returns undefined if the format is not
 * ext2/3/4, XFS, Btrfs, MBR or GPT, or if the header is invalid.
 * @param format blkid's TYPE or PTTYPE
 * @param head the first bytes of the device
 */
export function readExtent(
  format: string,
  head: Buffer,
  logicalBlockBytes: number,
): Extent | undefined {
  const extent = parseExtent(format, Buffer.concat([head], HEADER_BYTES), logicalBlockBytes);
  const isPlausible = extent && Number.isSafeInteger(extent.endBytes) && extent.endBytes > 0;
  return isPlausible === true ? extent : undefined;
}

/** Implements `readExtent`, without checking that the result is plausible. */
function parseExtent(format: string, head: Buffer, logicalBlockBytes: number): Extent | undefined {
  switch (format) {
    case 'ext2':
    case 'ext3':
    case 'ext4':
      return { endBytes: readExtBytes(head.subarray(1024)), shrinkWith: 'resize2fs' };
    case 'xfs':
      // The size of an XFS filesystem is sb_dblocks times sb_blocksize. No shrink command is
      // suggested, because XFS cannot be shrunk.
      return { endBytes: Number(head.readBigUInt64BE(8)) * head.readUInt32BE(4) };
    case 'btrfs':
      // Read dev_item.total_bytes, the size of the part of the Btrfs filesystem that is on this
      // device.
      return {
        endBytes: Number(head.readBigUInt64LE(0x1_00d1)),
        shrinkWith: 'btrfs filesystem resize',
      };
    case 'dos':
      return { endBytes: readMbrSectors(head) * logicalBlockBytes, shrinkWith: 'fdisk' };
    case 'gpt':
      return readGptExtent(head.subarray(SECTOR_SIZE, 2 * SECTOR_SIZE));
    default:
      return undefined;
  }
}

/**
 * Returns the size of an ext2/3/4 filesystem in bytes, from s_blocks_count_lo (0x4),
 * s_blocks_count_hi (0x150) and s_log_block_size (0x18). The high word is valid only if
 * s_feature_incompat (0x60) has the 64-bit feature.
 */
function readExtBytes(superblock: Buffer): number {
  const INCOMPAT_64BIT = 0x80;
  const is64Bit = (superblock.readUInt32LE(0x60) & INCOMPAT_64BIT) !== 0;
  const blocksHigh = is64Bit ? superblock.readUInt32LE(0x150) : 0;
  const blocks = blocksHigh * 2 ** 32 + superblock.readUInt32LE(0x4);
  const blockBytes = 1024 * 2 ** superblock.readUInt32LE(0x18);
  return blocks * blockBytes;
}

/**
 * Returns the end of the last primary partition in logical blocks, or 1 (the MBR itself) if there
 * is no partition. Each of the four entries has its start at offset 8 and its length at offset 12.
 * Logical partitions lie inside an extended primary partition.
 */
function readMbrSectors(mbr: Buffer): number {
  const entries = [446, 462, 478, 494];
  return Math.max(1, ...entries.map((at) => mbr.readUInt32LE(at + 8) + mbr.readUInt32LE(at + 12)));
}

/**
 * Returns the end of a GPT with 512-byte sectors, given its primary header. A GPT ends with its
 * backup header, which follows all partitions. Returns undefined if the header is too short, fails
 * its CRC, or places the backup header before the end of the usable area.
 */
function readGptExtent(sector: Buffer): Extent | undefined {
  // Verify the primary GPT header here, because blkid also accepts a GPT of which only the backup
  // is valid.
  const header = Buffer.from(sector.subarray(0, sector.readUInt32LE(12)));
  if (header.length < 92) return undefined;
  const checksum = header.readUInt32LE(16);
  if (crc32(header.fill(0, 16, 20)) !== checksum) return undefined;
  const backupLba = Number(header.readBigUInt64LE(32));
  const lastUsableLba = Number(header.readBigUInt64LE(48));
  return backupLba > lastUsableLba ? { endBytes: (backupLba + 1) * SECTOR_SIZE } : undefined;
}
