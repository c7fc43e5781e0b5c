// Reads a partition table, so that a disk is not overwritten while one of its partitions is a leg (current-leg.ts).
import { SECTOR_SIZE, sectorsFloor } from '../../../core/base/units.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { readRange } from '../sector-io.ts';

/** Holds a GPT with 128 entries, even with sectors of 4 KiB. */
const TABLE_BYTES = 24 * 1024;
const MBR_ENTRIES = [446, 462, 478, 494] as const;
const MBR_TYPE_GPT = 0xee;
const MBR_TYPES_EXTENDED = [0x05, 0x0f, 0x85];
/** Ends a chain of extended boot records that loops. */
const MAX_LOGICAL_PARTITIONS = 64;

/** Returns the sector range [from, to) of each GPT or MBR partition. */
export async function readPartitions(
  device: BlockDevice,
): Promise<readonly (readonly [number, number])[]> {
  const blockBytes = device.limits.logicalBlockSize;
  const sectors = Math.min(sectorsFloor(TABLE_BYTES), device.sectors);
  const head = Buffer.concat([await readRange(device, 0, sectors)], TABLE_BYTES);
  const readSector = (sector: number): Promise<Buffer> =>
    sector < device.sectors
      ? readRange(device, sector, sector + 1)
      : Promise.resolve(Buffer.alloc(SECTOR_SIZE));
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
    .filter(([from, to]) => from > 0 && from < Math.min(to, device.sectors));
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
