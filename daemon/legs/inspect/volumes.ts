/**
 * Finds the places on a leg that change when someone mounts it.
 *
 * Reading a whole leg at every start would take hours, but a mount leaves its trace in few places: at the
 * start of the filesystem, and for XFS at the head of its log, even with `-o ro`. A "volume" is anything
 * that can hold a filesystem: the leg, a partition, a logical or thin volume, or the payload of a LUKS container.
 * Any volume can hold further volumes, for example if it is the disk of a virtual machine.
 *
 * The content is untrusted. A wrong offset only makes the caller examine a range that nobody has changed.
 */
import { SECTOR_SIZE, sectorsFloor } from '../../../core/base/units.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import type { SectorRange } from '../../../core/mirror/format/layout.ts';
import { readRange } from '../sector-io.ts';
import {
  listEncryptedSegmentOffsets,
  listSegmentOffsets,
  parseLogicalVolumes,
} from './lvm-metadata.ts';
import { parsePartitions } from './signatures.ts';
import { listThinVolumes } from './thin-pool.ts';
import {
  composeMaps,
  createLinearMap,
  mapRange,
  type Reader,
  type VolumeMap,
} from './volume-map.ts';

/** Covers the superblock of every common filesystem, of which Btrfs has the farthest, at 64 KiB. */
const WINDOW_SECTORS = sectorsFloor(128 * 1024);
/** The default size of LVM's metadata area, and thus the offset of its first extent. */
const LVM_METADATA_SECTORS = sectorsFloor(2 ** 20);
// These limits bound the delay of a start.
const MAX_VOLUMES = 256;
const MAX_READS = 2048;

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

/** A record whose `sector` is relative to its volume. */
type VolumeRecord = Omit<MountRecord, 'volumeSector'>;

export interface MountTraces {
  /** The ranges of which a mount changes at least one. */
  readonly ranges: readonly SectorRange[];
  /** One record for each ext2, ext3, ext4, XFS or Btrfs filesystem, and each encrypted volume. */
  readonly records: readonly MountRecord[];
}

/**
 * Searches the volumes of a leg, the outer ones first. The result is in sectors of the leg.
 * @param blockBytes the mirror's logical block size, which is the unit of an MBR
 * @throws ControlError with code `io`
 */
export async function findMountTraces(
  device: BlockDevice,
  blockBytes = SECTOR_SIZE,
): Promise<MountTraces> {
  const readLeg = createLimitedReader(device);
  const volumes = new Map([[0, createLinearMap(0)]]);
  const ranges: SectorRange[] = [];
  const records: MountRecord[] = [];
  // The iteration includes the volumes that it adds.
  for (const [volumeSector, map] of volumes) {
    const read = createVolumeReader(map, readLeg);
    const start = await read(0, WINDOW_SECTORS);
    for (const inner of await listInnerVolumes(read, start, blockBytes)) {
      if (volumes.size >= MAX_VOLUMES) break;
      const innerMap = composeMaps(inner, map);
      const { firstSector } = await innerMap(0);
      if (firstSector === null || firstSector >= device.sectors || volumes.has(firstSector))
        continue;
      volumes.set(firstSector, innerMap);
      if (isLuks(start)) records.push(await readEncryptedRecord(readLeg, firstSector));
    }
    const logRecord = await readXfsRecord(read, start);
    for (const window of logRecord === null ? [0] : [0, logRecord.sector]) {
      for (const { firstSector, sectors } of await mapRange(map, window, WINDOW_SECTORS))
        if (firstSector !== null) ranges.push({ firstSector, sectors });
    }
    const record = logRecord ?? parseExtRecord(start) ?? parseBtrfsRecord(start);
    if (record === null) continue;
    const { firstSector: sector } = await map(record.sector);
    if (sector !== null) records.push({ ...record, volumeSector, sector });
  }
  return { ranges, records };
}

/** Returns a reader that returns only zeros after `MAX_READS` calls. */
function createLimitedReader(device: BlockDevice): Reader {
  let reads = 0;
  return async (sector, sectors) => {
    const end = Math.min(device.sectors, sector + sectors);
    const parts =
      sector < end && ++reads <= MAX_READS ? [await readRange(device, sector, end)] : [];
    return Buffer.concat([Buffer.alloc(0), ...parts], sectors * SECTOR_SIZE);
  };
}

function createVolumeReader(map: VolumeMap, readContainer: Reader): Reader {
  return async (sector, sectors) => {
    const parts = [];
    for (const { firstSector, sectors: length } of await mapRange(map, sector, sectors)) {
      if (firstSector === null) parts.push(Buffer.alloc(length * SECTOR_SIZE));
      else parts.push(await readContainer(firstSector, length));
    }
    return Buffer.concat(parts);
  };
}

/** Returns the volumes directly inside the one that `read` reads, and that begins with `start`. */
async function listInnerVolumes(
  read: Reader,
  start: Buffer,
  blockBytes: number,
): Promise<VolumeMap[]> {
  const offsets = [];
  // A virtual machine can see sectors of 512 bytes, whatever the mirror has.
  for (const unit of new Set([blockBytes, SECTOR_SIZE])) {
    const partitions = await parsePartitions(start, (sector) => read(sector, 1), unit);
    offsets.push(...partitions.map(([from]) => from));
  }
  if (isLuks(start)) offsets.push(...(await listEncryptedOffsets(start)));
  const isPhysicalVolume = start.toString('latin1', SECTOR_SIZE, SECTOR_SIZE + 8) === 'LABELONE';
  const logicalVolumes = isPhysicalVolume ? await listLogicalVolumes(read) : [];
  return offsets.map(createLinearMap).concat(logicalVolumes);
}

/** The payload is encrypted, so take the usual place of a first partition or logical volume, and ask the host. */
async function listEncryptedOffsets(header: Buffer): Promise<number[]> {
  const segment = /"type":"crypt","offset":"(\d{1,15})"/.exec(header.toString('latin1'));
  const isLuks1 = header.readUInt16BE(6) === 1;
  const payload = isLuks1 ? header.readUInt32BE(104) : sectorsFloor(Number(segment?.[1] ?? 0));
  const offsets = [0, LVM_METADATA_SECTORS, ...(await listEncryptedSegmentOffsets())];
  return offsets.map((offset) => payload + offset);
}

/** Of several volumes that begin at one sector, the caller keeps the first, so the most specific come first. */
async function listLogicalVolumes(read: Reader): Promise<VolumeMap[]> {
  // The area also holds earlier versions of the metadata, whose volumes are harmless to examine.
  const area = (await read(0, LVM_METADATA_SECTORS)).toString('latin1');
  const volumes = parseLogicalVolumes(area);
  const thinVolumes = [];
  for (const [name, metadata] of volumes) {
    const data = name.endsWith('_tmeta') ? volumes.get(name.replace(/meta$/, 'data')) : undefined;
    if (data === undefined) continue;
    for (const thin of await listThinVolumes(createVolumeReader(metadata, read)))
      thinVolumes.push(composeMaps(thin, data));
  }
  return [...thinVolumes, ...volumes.values(), ...listSegmentOffsets(area).map(createLinearMap)];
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
function parseExtRecord(start: Buffer): VolumeRecord | null {
  const bytes = start.subarray(2 * SECTOR_SIZE, 3 * SECTOR_SIZE);
  if (bytes.readUInt16LE(0x38) !== EXT4_SUPER_MAGIC) return null;
  const isUnmounted =
    (bytes.readUInt16LE(0x3a) & EXT4_VALID_FS) !== 0 &&
    (bytes.readUInt32LE(0x60) & EXT4_FEATURE_INCOMPAT_RECOVER) === 0;
  const mountCount = bytes.readUInt16LE(0x34);
  return { sector: 2, bytes, isUnmounted, mountCount };
}

const BTRFS_SUPER_INFO_OFFSET = 64 * 1024;

/** Btrfs records no unmount, but each mount that writes commits a transaction with a new `generation`. */
function parseBtrfsRecord(start: Buffer): VolumeRecord | null {
  const bytes = start.subarray(BTRFS_SUPER_INFO_OFFSET, BTRFS_SUPER_INFO_OFFSET + SECTOR_SIZE);
  if (bytes.toString('latin1', 0x40, 0x48) !== '_BHRfS_M') return null;
  const sector = sectorsFloor(BTRFS_SUPER_INFO_OFFSET);
  const mountCount = Number(bytes.readBigUInt64LE(0x48));
  return { sector, bytes, isUnmounted: false, mountCount };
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
async function readXfsRecord(read: Reader, superblock: Buffer): Promise<VolumeRecord | null> {
  if (superblock.toString('latin1', 0, 4) !== 'XFSB') return null;
  // sb_logstart has the allocation group above its low sb_agblklog bits, and a group has sb_agblocks.
  const logStart = Number(superblock.readBigUInt64BE(48));
  const groupUnit = 2 ** superblock.readUInt8(124);
  const logBlock =
    Math.floor(logStart / groupUnit) * superblock.readUInt32BE(84) + (logStart % groupUnit);
  const blockSectors = sectorsFloor(superblock.readUInt32BE(4));
  const first = logBlock * blockSectors;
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
    return { sector, bytes, isUnmounted, mountCount: 0 };
  }
  // The last record has wrapped around the end of the log.
  return { sector: from, bytes: log, isUnmounted: false, mountCount: 0 };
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
