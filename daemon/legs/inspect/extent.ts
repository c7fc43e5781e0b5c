/**
 * Reads how far a filesystem or partition table extends, from a header that blkid has identified. blkid itself reports
 * sizes only since util-linux 2.39, and never the position of the backup GPT.
 */
import { crc32 } from 'node:zlib';
import { SECTOR_SIZE } from '../../../core/base/units.ts';

export interface Extent {
  /** The offset of the first byte after the content. */
  readonly endBytes: number;
  /** The program that can shrink the content, if there is one. */
  readonly shrinkWith?: 'resize2fs' | 'btrfs' | 'pvresize' | 'sfdisk';
  /** For a GPT, the value of `endBytes` if the backup table directly followed the last partition. */
  readonly minBytes?: number;
}

/**
 * All fields that are read here lie within this many bytes of the start, which covers the default
 * metadata area of LVM. A shorter buffer is padded with zeros.
 */
const HEADER_BYTES = 2 ** 20;

/**
 * Returns where the filesystem or partition table ends. Returns undefined if the format is not
 * ext2/3/4, XFS, Btrfs, LVM, MBR or GPT, or if the header is invalid.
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
        shrinkWith: 'btrfs',
      };
    case 'dos':
      return { endBytes: readMbrSectors(head) * logicalBlockBytes, shrinkWith: 'sfdisk' };
    case 'gpt':
      return readGptExtent(head);
    case 'LVM2_member':
      return readLvmExtent(head);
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
 * Returns the end of a GPT with 512-byte sectors, given the start of the disk. A GPT ends with its
 * backup header, which follows all partitions. Returns undefined if the header is too short, fails
 * its CRC, or places the backup header before the end of the usable area.
 */
function readGptExtent(head: Buffer): Extent | undefined {
  const sector = head.subarray(SECTOR_SIZE, 2 * SECTOR_SIZE);
  // Verify the primary GPT header here, because blkid also accepts a GPT of which only the backup
  // is valid.
  const header = Buffer.from(sector.subarray(0, sector.readUInt32LE(12)));
  if (header.length < 92) return undefined;
  const checksum = header.readUInt32LE(16);
  if (crc32(header.fill(0, 16, 20)) !== checksum) return undefined;
  const backupLba = Number(header.readBigUInt64LE(32));
  const lastUsableLba = Number(header.readBigUInt64LE(48));
  if (backupLba <= lastUsableLba) return undefined;
  const extent = { endBytes: (backupLba + 1) * SECTOR_SIZE, shrinkWith: 'sfdisk' } as const;
  const entriesStart = Number(header.readBigUInt64LE(72)) * SECTOR_SIZE;
  const entryBytes = header.readUInt32LE(84);
  const entriesEnd = entriesStart + header.readUInt32LE(80) * entryBytes;
  if (entryBytes < 128 || entriesEnd > head.length) return extent;
  // Each entry has its last sector at offset 40. An unused entry is all zeros.
  let lastLba = 0;
  for (let at = entriesStart; at < entriesEnd; at += entryBytes)
    lastLba = Math.max(lastLba, Number(head.readBigUInt64LE(at + 40)));
  return { ...extent, minBytes: (lastLba + 2) * SECTOR_SIZE + entriesEnd - entriesStart };
}

/**
 * Returns the size of an LVM physical volume (PV), or undefined if it cannot be determined.
 *
 * The label is in one of the first four sectors, and leads to the PV header: the UUID, the size, and
 * the lists of data and metadata areas. For a PV in a volume group, pvresize updates only `dev_size`
 * in the group's metadata text, so that value takes precedence over the header's size.
 */
function readLvmExtent(head: Buffer): Extent | undefined {
  const readU64 = (at: number): number =>
    at + 8 <= head.length ? Number(head.readBigUInt64LE(at)) : 0;
  const label = [0, 1, 2, 3]
    .map((sector) => sector * SECTOR_SIZE)
    .find((at) => head.toString('latin1', at, at + 8) === 'LABELONE');
  if (label === undefined) return undefined;
  const header = label + head.readUInt32LE(label + 20);
  // Both lists consist of (offset, size) pairs, and end with an offset of 0.
  let at = header + 40;
  while (readU64(at) !== 0) at += 16;
  const area = readU64(at + 16);
  const areaBytes = readU64(at + 24);
  if (area === 0 || area + areaBytes > head.length) return undefined;
  const secondAreaEnd = readU64(at + 32) + readU64(at + 40);
  const offset = readU64(area + 40);
  const length = readU64(area + 48);
  let sizeBytes = readU64(header + 32);
  if (offset !== 0) {
    // The text is in a ring buffer that starts after the first sector of the area.
    const ring = head.toString('latin1', area + SECTOR_SIZE, area + areaBytes);
    const text = (ring + ring).slice(offset - SECTOR_SIZE, offset - SECTOR_SIZE + length);
    const uuid = head.toString('latin1', header, header + 32);
    const section = text.replaceAll('-', '').split(`id = "${uuid}"`)[1]?.split('}')[0];
    sizeBytes = Number(/dev_size = (\d+)/m.exec(section ?? '')?.[1]) * SECTOR_SIZE;
  }
  return { endBytes: Math.max(sizeBytes, secondAreaEnd), shrinkWith: 'pvresize' };
}
