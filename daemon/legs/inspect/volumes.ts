/**
 * Finds the places on a leg that change when someone mounts it.
 *
 * Reading a whole leg at every start would take hours, but a mount leaves its trace in few places: at the
 * start of the filesystem, and for XFS at the head of its log, even with `-o ro`. A "volume" is anything
 * that can hold a filesystem: the leg, a partition, a logical or thin volume, or the payload of a LUKS container.
 *
 * The content is untrusted. A wrong offset only makes the caller examine a range that nobody has changed.
 */
import { SECTOR_SIZE, sectorsFloor } from '../../../core/base/units.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import type { SectorRange } from '../../../core/mirror/format/layout.ts';
import { readRange } from '../sector-io.ts';
import { listEncryptedSegmentOffsets, listSegmentOffsets, listThinPools } from './lvm-metadata.ts';
import { readPartitions } from './signatures.ts';
import { listThinVolumeOffsets } from './thin-pool.ts';

/** Covers the superblock of every common filesystem, of which Btrfs has the farthest, at 64 KiB. */
const WINDOW_SECTORS = sectorsFloor(128 * 1024);
/** The default size of LVM's metadata area, and thus the offset of its first extent. */
const LVM_METADATA_SECTORS = sectorsFloor(2 ** 20);
// These limits bound the delay of a start.
const MAX_VOLUMES = 128;
const MAX_THIN_METADATA_READS = 256;

/** The sector in which a filesystem records whether it is mounted. */
interface MountRecord {
  /** The first sector of the filesystem. */
  readonly volumeSector: number;
  readonly sector: number;
  readonly bytes: Buffer;
  /** True if the filesystem says that it was unmounted cleanly. */
  readonly isUnmounted: boolean;
  /** Increases with each mount that writes, and rarely otherwise. 0 if the filesystem has no such counter. */
  readonly mountCount: number;
  /** Set for the first 4 KiB of an encrypted volume, which hold the superblock of ext4 and of XFS. */
  readonly isEncrypted?: true;
}

export interface MountTraces {
  /** The ranges of which a mount changes at least one. */
  readonly ranges: readonly SectorRange[];
  /** One record for each ext2, ext3, ext4, XFS or Btrfs filesystem, and each encrypted volume. */
  readonly records: readonly MountRecord[];
}

/** Reads sectors, and returns zeros for those beyond the end of the device. */
type Reader = (sector: number, sectors: number) => Promise<Buffer>;

/**
 * Searches the volumes of a leg.
 * @param blockBytes the mirror's logical block size, which is the unit of an MBR
 * @throws ControlError with code `io`
 */
export async function findMountTraces(
  device: BlockDevice,
  blockBytes: number | undefined,
): Promise<MountTraces> {
  const read: Reader = async (sector, sectors) => {
    const end = Math.min(device.sectors, sector + sectors);
    const parts = sector < end ? [await readRange(device, sector, end)] : [];
    return Buffer.concat(parts, sectors * SECTOR_SIZE);
  };
  const readThinMetadata = limitReads(read, MAX_THIN_METADATA_READS);
  const partitions = await readPartitions(device, blockBytes);
  const volumes = new Set([0, ...partitions.slice(0, MAX_VOLUMES).map(([from]) => from)]);
  const ranges: SectorRange[] = [];
  const records: MountRecord[] = [];
  // The iteration includes the volumes that it adds.
  for (const volumeSector of volumes) {
    const start = await read(volumeSector, WINDOW_SECTORS);
    ranges.push({ firstSector: volumeSector, sectors: WINDOW_SECTORS });
    for (const offset of await listInnerVolumes(read, readThinMetadata, volumeSector, start)) {
      if (volumes.size >= MAX_VOLUMES) break;
      const sector = volumeSector + offset;
      if (sector >= device.sectors || volumes.has(sector)) continue;
      volumes.add(sector);
      if (isLuks(start)) records.push(await readEncryptedRecord(read, sector));
    }
    const logRecord = await readXfsRecord(read, volumeSector, start);
    if (logRecord !== null) ranges.push({ firstSector: logRecord.sector, sectors: WINDOW_SECTORS });
    const record =
      logRecord ?? parseExtRecord(volumeSector, start) ?? parseBtrfsRecord(volumeSector, start);
    if (record !== null) records.push(record);
  }
  return { ranges, records };
}

/** Returns a reader that returns only zeros after `maxReads` calls. */
function limitReads(read: Reader, maxReads: number): Reader {
  let reads = 0;
  return (sector, sectors) =>
    ++reads > maxReads
      ? Promise.resolve(Buffer.alloc(sectors * SECTOR_SIZE))
      : read(sector, sectors);
}

/** Returns the offsets, in sectors, of the volumes inside the one that begins with `start`. */
async function listInnerVolumes(
  read: Reader,
  readThinMetadata: Reader,
  sector: number,
  start: Buffer,
): Promise<number[]> {
  if (isLuks(start)) {
    const segment = /"type":"crypt","offset":"(\d{1,15})"/.exec(start.toString('latin1'));
    const isLuks1 = start.readUInt16BE(6) === 1;
    const payload = isLuks1 ? start.readUInt32BE(104) : sectorsFloor(Number(segment?.[1] ?? 0));
    // The payload is encrypted, so take the usual place of a first partition or logical volume, and ask the host.
    const offsets = [0, LVM_METADATA_SECTORS, ...(await listEncryptedSegmentOffsets())];
    return offsets.map((offset) => payload + offset);
  }
  if (start.toString('latin1', SECTOR_SIZE, SECTOR_SIZE + 8) !== 'LABELONE') return [];
  // The area also holds earlier versions of the metadata, whose volumes are harmless to examine.
  const area = (await read(sector, LVM_METADATA_SECTORS)).toString('latin1');
  const readVolume: Reader = (offset, sectors) => readThinMetadata(sector + offset, sectors);
  const offsets = [listSegmentOffsets(area)];
  for (const pool of listThinPools(area))
    offsets.push(await listThinVolumeOffsets(pool, WINDOW_SECTORS, readVolume));
  return offsets.flat();
}

function isLuks(start: Buffer): boolean {
  return start.toString('latin1', 0, 6) === 'LUKS\xba\xbe';
}

async function readEncryptedRecord(read: Reader, sector: number): Promise<MountRecord> {
  const bytes = await read(sector, sectorsFloor(4096));
  return {
    volumeSector: sector,
    sector,
    bytes,
    isUnmounted: false,
    mountCount: 0,
    isEncrypted: true,
  };
}

const EXT4_SUPER_MAGIC = 0xef53;
const EXT4_VALID_FS = 1;
const EXT4_FEATURE_INCOMPAT_RECOVER = 4;

/** Decodes `s_mnt_count`, `s_magic`, `s_state` and `s_feature_incompat` of `struct ext4_super_block`. */
function parseExtRecord(volumeSector: number, start: Buffer): MountRecord | null {
  const bytes = start.subarray(2 * SECTOR_SIZE, 3 * SECTOR_SIZE);
  if (bytes.readUInt16LE(0x38) !== EXT4_SUPER_MAGIC) return null;
  const isUnmounted =
    (bytes.readUInt16LE(0x3a) & EXT4_VALID_FS) !== 0 &&
    (bytes.readUInt32LE(0x60) & EXT4_FEATURE_INCOMPAT_RECOVER) === 0;
  const mountCount = bytes.readUInt16LE(0x34);
  return { volumeSector, sector: volumeSector + 2, bytes, isUnmounted, mountCount };
}

const BTRFS_SUPER_INFO_OFFSET = 64 * 1024;

/** Btrfs records no unmount, but each mount that writes commits a transaction with a new `generation`. */
function parseBtrfsRecord(volumeSector: number, start: Buffer): MountRecord | null {
  const bytes = start.subarray(BTRFS_SUPER_INFO_OFFSET, BTRFS_SUPER_INFO_OFFSET + SECTOR_SIZE);
  if (bytes.toString('latin1', 0x40, 0x48) !== '_BHRfS_M') return null;
  const sector = volumeSector + sectorsFloor(BTRFS_SUPER_INFO_OFFSET);
  const mountCount = Number(bytes.readBigUInt64LE(0x48));
  return { volumeSector, sector, bytes, isUnmounted: false, mountCount };
}

const XLOG_HEADER_MAGIC_NUM = 0xfeedbabe;
const XLOG_HEADER_CYCLE_SIZE = 32 * 1024;
const XLOG_UNMOUNT_TRANS = 0x20;
/** XLOG_MAX_RECORD_BSIZE, in sectors. */
const MAX_RECORD_SECTORS = 512;

/**
 * Returns the last record of an internal XFS log, which is an unmount record if the filesystem is clean.
 * The format is in "XFS Algorithms & Data Structures", chapter "Journaling Log".
 */
async function readXfsRecord(
  read: Reader,
  volumeSector: number,
  superblock: Buffer,
): Promise<MountRecord | null> {
  if (superblock.toString('latin1', 0, 4) !== 'XFSB') return null;
  // sb_logstart has the allocation group above its low sb_agblklog bits, and a group has sb_agblocks.
  const logStart = Number(superblock.readBigUInt64BE(48));
  const groupUnit = 2 ** superblock.readUInt8(124);
  const logBlock =
    Math.floor(logStart / groupUnit) * superblock.readUInt32BE(84) + (logStart % groupUnit);
  const blockSectors = sectorsFloor(superblock.readUInt32BE(4));
  const first = volumeSector + logBlock * blockSectors;
  const end = first + superblock.readUInt32BE(96) * blockSectors;
  if (logStart === 0 || first === end || !Number.isSafeInteger(2 * end)) return null;

  const head = await findXfsLogHead(read, first, end);
  const from = Math.max(first, head - MAX_RECORD_SECTORS);
  const log = await read(from, head - from);
  for (let sector = head - 1; sector >= from; sector -= 1) {
    const record = log.subarray((sector - from) * SECTOR_SIZE);
    if (record.readUInt32BE(0) !== XLOG_HEADER_MAGIC_NUM) continue;
    // h_size gives the length of the header, h_num_logops is at 40, and oh_flags at 9 of an operation.
    const headerSectors = Math.max(1, Math.ceil(record.readUInt32BE(320) / XLOG_HEADER_CYCLE_SIZE));
    const flags = record[headerSectors * SECTOR_SIZE + 9] ?? 0;
    const isUnmounted = record.readUInt32BE(40) === 1 && (flags & XLOG_UNMOUNT_TRANS) !== 0;
    const bytes = record.subarray(0, SECTOR_SIZE);
    return { volumeSector, sector, bytes, isUnmounted, mountCount: 0 };
  }
  // The last record has wrapped around the end of the log.
  return { volumeSector, sector: from, bytes: log, isUnmounted: false, mountCount: 0 };
}

/**
 * Returns the sector after the last one that XFS has written in the log [first, end). Each sector begins
 * with the number of the pass over the circular log that wrote it, so the head is where that number drops.
 */
async function findXfsLogHead(read: Reader, first: number, end: number): Promise<number> {
  const readCycle = async (sector: number): Promise<number> => {
    const bytes = await read(sector, 1);
    return bytes.readUInt32BE(bytes.readUInt32BE(0) === XLOG_HEADER_MAGIC_NUM ? 4 : 0);
  };
  const cycle = await readCycle(first);
  let [written, head] = [first, end];
  while (head - written > 1) {
    const middle = Math.floor((written + head) / 2);
    if ((await readCycle(middle)) === cycle) written = middle;
    else head = middle;
  }
  return head;
}
