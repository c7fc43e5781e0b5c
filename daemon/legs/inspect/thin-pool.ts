/**
 * Finds the thin volumes in an LVM thin pool. A mount changes the pool's own metadata only if it allocates a
 * chunk, so the start of each thin volume has to be looked up.
 *
 * The format is that of drivers/md/dm-thin-metadata.c. One B-tree maps each device ID to a second B-tree,
 * which maps the chunks of that device to chunks of the pool's data volume.
 */
import { sectorsFloor } from '../../../core/base/units.ts';
import { mapSector, type ThinPool } from './lvm-metadata.ts';

const THIN_SUPERBLOCK_MAGIC = 27022010;
const METADATA_BLOCK_SECTORS = sectorsFloor(4096);
const LEAF_NODE = 2;
const NODE_HEADER_BYTES = 32;
/** The most entries of 16 bytes that fit into a node. */
const MAX_NODE_ENTRIES = 254;
/** A mapping has the chunk number above a timestamp of 24 bits. */
const TIMESTAMP_RANGE = 2 ** 24;

/**
 * Returns the offsets at which thin volumes appear to begin, in sectors from the start of the physical volume.
 * A volume whose first `windowSectors` are not contiguous yields one offset for each piece, such that the piece
 * lies at its proper distance from the offset.
 * @param read reads from the physical volume. It must eventually return only zeros, because a corrupt tree can
 *   have a cycle.
 */
export async function listThinVolumeOffsets(
  { metadata, data }: ThinPool,
  windowSectors: number,
  read: (sector: number, sectors: number) => Promise<Buffer>,
): Promise<number[]> {
  const readBlock = async (block: number): Promise<Buffer | null> => {
    const sector = mapSector(metadata, block * METADATA_BLOCK_SECTORS);
    return sector === null ? null : read(sector, METADATA_BLOCK_SECTORS);
  };

  /** Yields the keys and values in the leaves below a `struct btree_node`, in ascending order. */
  async function* walkTree(block: number): AsyncGenerator<readonly [number, number]> {
    const node = await readBlock(block);
    if (node === null) return;
    const [entries, maxEntries] = [node.readUInt32LE(16), node.readUInt32LE(20)];
    if (entries > maxEntries || maxEntries > MAX_NODE_ENTRIES) return;
    const getWord = (i: number): number => Number(node.readBigUInt64LE(NODE_HEADER_BYTES + 8 * i));
    for (let i = 0; i < entries; i += 1) {
      if ((node.readUInt32LE(4) & LEAF_NODE) !== 0) yield [getWord(i), getWord(maxEntries + i)];
      else yield* walkTree(getWord(maxEntries + i));
    }
  }

  // `struct thin_disk_superblock` has `magic` at 32, `data_mapping_root` at 320 and `data_block_size` at 336.
  const superblock = await readBlock(0);
  if (superblock?.readUInt32LE(32) !== THIN_SUPERBLOCK_MAGIC) return [];
  const chunkSectors = superblock.readUInt32LE(336);
  const offsets = [];
  for await (const [, root] of walkTree(Number(superblock.readBigUInt64LE(320)))) {
    for await (const [chunk, mapping] of walkTree(root)) {
      if (chunk * chunkSectors >= windowSectors) break;
      const sector = mapSector(data, Math.floor(mapping / TIMESTAMP_RANGE) * chunkSectors);
      if (sector !== null) offsets.push(Math.max(0, sector - chunk * chunkSectors));
    }
  }
  return offsets;
}
