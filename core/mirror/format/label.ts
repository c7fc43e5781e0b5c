/*
 * Reads and writes the label, which fills the first MiB of a disk (../format.md).
 *
 * The label keeps other programs from finding a filesystem on the disk. Its protective MBR shows blkid, wipefs
 * and sfdisk that the disk is in use, but parted and sgdisk take a disk without a GPT behind that MBR for blank.
 * Everything else in the label is zeros, apart from two copies of a record. Any program that reuses the disk
 * writes something there, which shows that the disk is no longer ours.
 *
 * The label never decides where the data of a leg starts, because a client can write a label into the data
 * of a plain leg. The superblock decides that.
 */

import { crc32c } from '../../base/crc32c.ts';
import { ERRNO } from '../../base/errno.ts';
import { getInt32View } from '../../base/int32-view.ts';
import { SECTOR_SIZE, sectorsToBytes } from '../../base/units.ts';
import type { BlockDevice } from '../../block/device.ts';
import { getWholeDevice } from '../../block/offset-device.ts';
import type { Task } from '../../block/task.ts';
import type { DmIoClient } from '../../dm-io/client.ts';
import { copyBytes, getText, getU64, putText, putU64 } from './bytes.ts';
import { LABEL_SECTORS, UNIT_SECTORS } from './layout.ts';
import { readSectors } from './read.ts';
import { writeRange } from './write.ts';

const MAGIC = 'DMIOLABL';
const VERSION = 1;
const RECORD_SECTORS = [8, 1024];
const FIELD = { CRC: 8, VERSION: 12, DATA_OFFSET: 16, SIZES: [24, 32] } as const;
const MBR = { DISK_ID: 440, ENTRY: 446, SIGNATURE: 510 } as const;
/** One partition of type 0xEE, from LBA 1 and of the greatest length, as in front of a GPT. */
const PROTECTIVE_ENTRY = [0, 0, 2, 0, 0xee, 0xff, 0xff, 0xff, 1, 0, 0, 0, 0xff, 0xff, 0xff, 0xff];

export interface Label {
  /**
   * - `intact`: No other program has written here. Bad sectors and one invalid record are mere damage.
   * - `released`: The same, except that `releaseLabel` has erased the MBR.
   * - `overwritten`: Anything else, including a disk that has never had a label.
   */
  readonly state: 'intact' | 'released' | 'overwritten';
  /** The sizes of the whole disk, in sectors, at which the superblocks may be. Empty without a valid record. */
  readonly sizes: readonly number[];
}

/** Reads the label of the disk behind `device`. Returns an errno instead if the disk does not respond. */
export function* readLabel(client: DmIoClient, device: BlockDevice): Task<Label | number> {
  const disk = getWholeDevice(device);
  if (disk.sectors < LABEL_SECTORS) return { state: 'overwritten', sizes: [] };
  const found = new Uint8Array(sectorsToBytes(LABEL_SECTORS));
  const unreadable: number[] = [];
  const errno = yield* readAroundBadUnits(client, disk, found, 0, LABEL_SECTORS, unreadable);
  if (errno !== ERRNO.OK) return errno;
  const isReadable = (sector: number): boolean =>
    !unreadable.includes(sector - (sector % UNIT_SECTORS));
  const sizes = RECORD_SECTORS.flatMap((sector) => decodeRecord(getSector(found, sector)));
  // Windows gives a disk an ID when it first sees the disk.
  found.fill(0, MBR.DISK_ID, MBR.ENTRY);
  const expected = encodeLabel([]);
  const differing = [...Array(LABEL_SECTORS).keys()].filter(
    (sector) =>
      isReadable(sector) && !RECORD_SECTORS.includes(sector) && !isSame(found, expected, sector, 1),
  );
  const hasLostRecords = sizes.length === 0 && RECORD_SECTORS.every(isReadable);
  if (hasLostRecords || differing.some((sector) => sector > 0))
    return { state: 'overwritten', sizes };
  if (differing.length === 0) return { state: 'intact', sizes };
  const isReleased = getSector(found, 0).every((byte) => byte === 0);
  return { state: isReleased ? 'released' : 'overwritten', sizes };
}

/** Halves a range that cannot be read, and lists the first sector of each bad unit in `unreadable`. */
function* readAroundBadUnits(
  client: DmIoClient,
  disk: BlockDevice,
  target: Uint8Array,
  sector: number,
  sectors: number,
  unreadable: number[],
): Task<number> {
  const { errno, bytes } = yield* readSectors(client, disk, sector, sectors);
  if (errno === ERRNO.OK) target.set(bytes, sectorsToBytes(sector));
  if (errno === ERRNO.OK || NO_RESPONSE.includes(errno)) return errno;
  if (sectors === UNIT_SECTORS) {
    unreadable.push(sector);
    return ERRNO.OK;
  }
  const half = sectors / 2;
  const first = yield* readAroundBadUnits(client, disk, target, sector, half, unreadable);
  if (first !== ERRNO.OK) return first;
  return yield* readAroundBadUnits(client, disk, target, sector + half, half, unreadable);
}

const NO_RESPONSE: readonly number[] = [
  ERRNO.TIMED_OUT,
  ERRNO.DISCONNECTED,
  ERRNO.SECTORS_MISSING,
  ERRNO.ENODEV,
];

/** Returns `Label.sizes`, and reads only the records. */
export function* readLabelSizes(client: DmIoClient, device: BlockDevice): Task<readonly number[]> {
  const disk = getWholeDevice(device);
  const sizes: number[] = [];
  for (const sector of disk.sectors < LABEL_SECTORS ? [] : RECORD_SECTORS) {
    const { errno, bytes } = yield* readSectors(client, disk, sector, UNIT_SECTORS);
    if (errno === ERRNO.OK) sizes.push(...decodeRecord(getSector(bytes, 0)));
  }
  return sizes;
}

/**
 * Makes the label of the disk behind `device` flawless, and makes it list the one or two `sizes`. Writes
 * nothing if that is already so. Returns 0 or an errno.
 */
export function* writeLabel(
  client: DmIoClient,
  device: BlockDevice,
  sizes: readonly number[],
): Task<number> {
  const disk = getWholeDevice(device);
  const halfSectors = LABEL_SECTORS / 2;
  // Each half has one record, so a torn write leaves the other record valid.
  for (const recordSector of RECORD_SECTORS) {
    const sector = recordSector - (recordSector % halfSectors);
    const { errno, bytes } = yield* readSectors(client, disk, sector, halfSectors);
    if (errno === ERRNO.TIMED_OUT) return errno;
    const listed = errno === ERRNO.OK ? decodeRecord(getSector(bytes, recordSector - sector)) : [];
    const label = encodeLabel(sizes.every((size) => listed.includes(size)) ? listed : sizes);
    const half = label.subarray(sectorsToBytes(sector), sectorsToBytes(sector + halfSectors));
    if (errno === ERRNO.OK && isSame(bytes, half, 0, halfSectors)) continue;
    const writeErrno = yield* writeRange(client, disk, sector, half);
    if (writeErrno !== ERRNO.OK) return writeErrno;
  }
  return ERRNO.OK;
}

/**
 * Erases the MBR of an intact label, so that other programs see a blank disk. The records stay, because
 * without a superblock nothing else says where the data starts. Returns 0 or an errno.
 */
export function releaseLabel(client: DmIoClient, device: BlockDevice): Task<number> {
  const zeros = new Uint8Array(sectorsToBytes(UNIT_SECTORS));
  return writeRange(client, getWholeDevice(device), 0, zeros);
}

function encodeLabel(sizes: readonly number[]): Uint8Array {
  const label = new Uint8Array(sectorsToBytes(LABEL_SECTORS));
  label.set(PROTECTIVE_ENTRY, MBR.ENTRY);
  label.set([0x55, 0xaa], MBR.SIGNATURE);
  const record = new Uint8Array(SECTOR_SIZE);
  const view = new DataView(record.buffer);
  putText(record, 0, MAGIC.length, MAGIC);
  view.setUint32(FIELD.VERSION, VERSION, true);
  putU64(view, FIELD.DATA_OFFSET, LABEL_SECTORS);
  for (const [i, offset] of FIELD.SIZES.entries()) putU64(view, offset, sizes[i] ?? 0);
  view.setUint32(FIELD.CRC, crc32c(record), true);
  for (const sector of RECORD_SECTORS) label.set(record, sectorsToBytes(sector));
  return label;
}

/** Returns the sizes that a record lists, or none if the record is invalid. */
function decodeRecord(bytes: Uint8Array): readonly number[] {
  const record = copyBytes(bytes, 0, SECTOR_SIZE);
  const view = new DataView(record.buffer);
  const storedCrc = view.getUint32(FIELD.CRC, true);
  view.setUint32(FIELD.CRC, 0, true);
  const isValid =
    getText(record, 0, MAGIC.length) === MAGIC &&
    storedCrc === crc32c(record) &&
    view.getUint32(FIELD.VERSION, true) === VERSION &&
    getU64(view, FIELD.DATA_OFFSET) === LABEL_SECTORS;
  const sizes = isValid ? FIELD.SIZES.map((offset) => getU64(view, offset) ?? 0) : [];
  return sizes.filter((sectors) => sectors > 0);
}

function getSector(bytes: Uint8Array, sector: number): Uint8Array {
  return bytes.subarray(sectorsToBytes(sector), sectorsToBytes(sector + 1));
}

/** Returns whether both buffers have the same content in a range of sectors. */
function isSame(one: Uint8Array, other: Uint8Array, sector: number, sectors: number): boolean {
  const [words, otherWords] = [getInt32View(one), getInt32View(other)];
  const end = sectorsToBytes(sector + sectors) / 4;
  for (let i = sectorsToBytes(sector) / 4; i < end; i += 1)
    if (words[i] !== otherWords[i]) return false;
  return true;
}
