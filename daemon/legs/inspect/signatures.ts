/**
 * Lists everything by which the content of a leg can be recognized: the signature of the whole
 * device, its partitions, and the signature in each partition.
 *
 * The first alone is not enough. fdisk keeps the identifier of a disk that it repartitions, mkfs on a
 * partition leaves the table alone, and sfdisk keeps the signature of a filesystem on the whole disk.
 */
import { SECTOR_SIZE, sectorsFloor } from '../../../core/base/units.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { readRange } from '../sector-io.ts';
import { probeContent, probePartition, type Content } from './probe.ts';

export interface Signature {
  /** Equal on all copies of the content. */
  readonly key: string;
  /** For messages, with an article. */
  readonly description: string;
}

/** Holds a GPT with 128 entries, even with sectors of 4 KiB. */
const TABLE_BYTES = 24 * 1024;
const MBR_ENTRIES = [446, 462, 478, 494] as const;
const MBR_TYPE_GPT = 0xee;
const MBR_TYPES_EXTENDED = [0x05, 0x0f, 0x85];
/** Ends a chain of extended boot records that loops. */
const MAX_LOGICAL_PARTITIONS = 64;

/**
 * Returns all signatures of a device, or none if the device is blank or its content is unknown.
 * @param blockBytes the mirror's logical block size, which is the unit of an MBR
 * @throws Error if the device cannot be read or blkid fails
 */
export async function listSignatures(
  device: BlockDevice,
  blockBytes: number | undefined,
): Promise<readonly Signature[]> {
  const whole = toSignatures(await probeContent(device), '');
  return [...whole, ...(await listPartitionSignatures(device, blockBytes))];
}

/**
 * Like `listSignatures`, without the signature of the whole device. A partition is identified by its
 * start, so that it stays the same when it grows.
 */
export async function listPartitionSignatures(
  device: BlockDevice,
  blockBytes: number | undefined,
): Promise<readonly Signature[]> {
  const signatures: Signature[] = [];
  for (const [from, to] of await readPartitions(device, blockBytes)) {
    const partition = `a partition at sector ${from}`;
    const content = await probePartition(device, from, Math.min(to, device.sectors));
    signatures.push(...toSignatures(content, ` in ${partition}`));
    signatures.push({ key: partition, description: partition });
  }
  return signatures;
}

/** Returns true if the device has a partition. @throws ControlError with code `io` */
export async function hasPartitions(device: BlockDevice): Promise<boolean> {
  return (await readPartitions(device, SECTOR_SIZE)).length > 0;
}

/** Returns a signature of `own` that `other` lacks, and that a copy from `other` would destroy. */
export function findForeignSignature(
  own: readonly Signature[],
  other: readonly Signature[],
): Signature | undefined {
  return own.find(({ key }) => !other.some((signature) => signature.key === key));
}

function toSignatures(content: Content | undefined, place: string): readonly Signature[] {
  if (content === undefined) return [];
  const { id, description } = content;
  const uuid = id === undefined ? '' : ` with UUID ${id}`;
  return [{ key: (id ?? description) + place, description: description + uuid + place }];
}

/** Returns the sector range [from, to) of each GPT or MBR partition. */
export async function readPartitions(
  device: BlockDevice,
  blockBytes = SECTOR_SIZE,
): Promise<readonly (readonly [number, number])[]> {
  const sectors = Math.min(sectorsFloor(TABLE_BYTES), device.sectors);
  const head = Buffer.concat([await readRange(device, 0, sectors)], TABLE_BYTES);
  const readSector = (sector: number): Promise<Buffer> =>
    sector < device.sectors
      ? readRange(device, sector, sector + 1)
      : Promise.resolve(Buffer.alloc(SECTOR_SIZE));
  const ranges = await parsePartitions(head, readSector, blockBytes);
  return ranges.filter(([from]) => from < device.sectors);
}

/**
 * Like `readPartitions`, for a volume of unknown size that begins with `head`, which has at least 24 KiB.
 * @param readSector returns zeros beyond the end of the volume
 */
export async function parsePartitions(
  head: Buffer,
  readSector: (sector: number) => Promise<Buffer>,
  blockBytes: number,
): Promise<readonly (readonly [number, number])[]> {
  // The boot sector of a filesystem has the same magic number, but no valid boot flags.
  const hasBootFlags = MBR_ENTRIES.every((at) => (head.readUInt8(at) & 0x7f) === 0);
  if (head.readUInt16LE(510) !== 0xaa55 || !hasBootFlags) return [];
  const entries = MBR_ENTRIES.filter((at) => head[at + 4] !== 0);
  const ranges: (readonly [number, number])[] = [];
  if (entries.some((at) => head[at + 4] === MBR_TYPE_GPT)) ranges.push(...parseGpt(head));
  else {
    for (const at of entries) {
      const range = parseMbrEntry(head, at, 0, blockBytes);
      if (MBR_TYPES_EXTENDED.includes(head.readUInt8(at + 4)))
        ranges.push(...(await readLogicalPartitions(readSector, range[0], blockBytes)));
      else ranges.push(range);
    }
  }
  return ranges
    .map(([from, to]) => [sectorsFloor(from), sectorsFloor(to)] as const)
    .filter(([from, to]) => from > 0 && from < to);
}

/** Returns the byte range of the entry at offset `at`, whose start is relative to `baseBytes`. */
function parseMbrEntry(
  table: Buffer,
  at: number,
  baseBytes: number,
  blockBytes: number,
): readonly [number, number] {
  const from = baseBytes + table.readUInt32LE(at + 8) * blockBytes;
  return [from, from + table.readUInt32LE(at + 12) * blockBytes];
}

/**
 * Returns the byte ranges of the partitions in the extended partition at `startBytes`. Each extended boot
 * record has one partition, relative to that record, and a link to the next record, relative to `startBytes`.
 */
async function readLogicalPartitions(
  readSector: (sector: number) => Promise<Buffer>,
  startBytes: number,
  blockBytes: number,
): Promise<(readonly [number, number])[]> {
  const [partitionEntry, linkEntry] = MBR_ENTRIES;
  const ranges = [];
  let sector = sectorsFloor(startBytes);
  while (ranges.length < MAX_LOGICAL_PARTITIONS) {
    const record = await readSector(sector);
    if (record.readUInt16LE(510) !== 0xaa55) break;
    ranges.push(parseMbrEntry(record, partitionEntry, sector * SECTOR_SIZE, blockBytes));
    if (record[linkEntry + 4] === 0) break;
    sector = sectorsFloor(parseMbrEntry(record, linkEntry, startBytes, blockBytes)[0]);
  }
  return ranges;
}

/** Returns the byte range of each entry. An unused entry starts at 0. */
function parseGpt(head: Buffer): readonly (readonly [number, number])[] {
  const blockBytes = [512, 4096].find((at) => head.toString('latin1', at, at + 8) === 'EFI PART');
  if (blockBytes === undefined) return [];
  const readOffset = (at: number): number =>
    Math.min(Number(head.readBigUInt64LE(at)) * blockBytes, 2 ** 52);
  const start = readOffset(blockBytes + 72);
  const entryBytes = Math.max(128, head.readUInt32LE(blockBytes + 84));
  const end = Math.min(head.length, start + head.readUInt32LE(blockBytes + 80) * entryBytes);
  const ranges: (readonly [number, number])[] = [];
  for (let at = start; at + entryBytes <= end; at += entryBytes)
    ranges.push([readOffset(at + 32), readOffset(at + 40) + blockBytes]);
  return ranges;
}
