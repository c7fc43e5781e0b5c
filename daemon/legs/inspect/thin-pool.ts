/**
 * Finds the thin volumes in an LVM thin pool. A mount changes the pool's own metadata only if it allocates a
 * chunk, so the volumes themselves have to be examined.
 *
 * The format is that of drivers/md/dm-thin-metadata.c. One B-tree maps each device ID to a second B-tree,
 * which maps the chunks of that device to chunks of the pool's data volume.
 */
import { sectorsFloor } from '../../../core/base/units.ts';
import type { Reader, VolumeMap } from './volume-map.ts';

const THIN_SUPERBLOCK_MAGIC = 27022010;
const DATA_DEV_BLOCK_SIZE_MIN_SECTORS = sectorsFloor(64 * 1024);
const METADATA_BLOCK_SECTORS = sectorsFloor(4096);
const LEAF_NODE = 2;
const NODE_HEADER_BYTES = 32;
/** The most entries of 16 bytes that fit into a node. */
const MAX_NODE_ENTRIES = 254;
/** A mapping has the chunk number above a timestamp of 24 bits. */
const TIMESTAMP_RANGE = 2 ** 24;
// These limits end the search in a corrupt tree, which can have a cycle.
const MAX_TREE_DEPTH = 8;
const MAX_DEVICE_TREE_NODES = 16;

/** A `struct btree_node`. The values of an internal node are the block numbers of its children. */
interface Node {
  readonly isLeaf: boolean;
  readonly entries: readonly { readonly key: number; readonly value: number }[];
}

/**
 * Returns a map from each thin volume to the pool's data volume.
 * @param readMetadata reads from the pool's metadata volume
 */
export async function listThinVolumes(readMetadata: Reader): Promise<VolumeMap[]> {
  const readBlock = (block: number): Promise<Buffer> =>
    readMetadata(block * METADATA_BLOCK_SECTORS, METADATA_BLOCK_SECTORS);
  const nodes = new Map<number, Node>();
  const getNode = async (block: number): Promise<Node> => {
    const node = nodes.get(block) ?? parseNode(await readBlock(block));
    nodes.set(block, node);
    return node;
  };

  const findDataChunk = async (root: number, chunk: number): Promise<number | null> => {
    for (let block = root, depth = 0; depth < MAX_TREE_DEPTH; depth += 1) {
      const { isLeaf, entries } = await getNode(block);
      const entry = entries.findLast(({ key }) => key <= chunk);
      if (entry === undefined) break;
      if (isLeaf) return entry.key === chunk ? Math.floor(entry.value / TIMESTAMP_RANGE) : null;
      block = entry.value;
    }
    return null;
  };

  // `struct thin_disk_superblock` has `magic` at 32, `data_mapping_root` at 320 and `data_block_size` at 336.
  const superblock = await readBlock(0);
  const chunkSectors = superblock.readUInt32LE(336);
  if (superblock.readUInt32LE(32) !== THIN_SUPERBLOCK_MAGIC) return [];
  if (chunkSectors < DATA_DEV_BLOCK_SIZE_MIN_SECTORS) return [];
  const roots = [];
  const blocks = [Number(superblock.readBigUInt64LE(320))];
  for (const block of blocks) {
    const { isLeaf, entries } = await getNode(block);
    const values = entries.map(({ value }) => value);
    if (isLeaf) roots.push(...values);
    else blocks.push(...values.slice(0, MAX_DEVICE_TREE_NODES - blocks.length));
  }
  return roots.map((root) => async (sector) => {
    const offset = sector % chunkSectors;
    const chunk = await findDataChunk(root, Math.floor(sector / chunkSectors));
    return {
      firstSector: chunk === null ? null : chunk * chunkSectors + offset,
      sectors: chunkSectors - offset,
    };
  });
}

function parseNode(bytes: Buffer): Node {
  const [count, maxEntries] = [bytes.readUInt32LE(16), bytes.readUInt32LE(20)];
  const isValid = count <= maxEntries && maxEntries <= MAX_NODE_ENTRIES;
  const getWord = (i: number): number => Number(bytes.readBigUInt64LE(NODE_HEADER_BYTES + 8 * i));
  return {
    isLeaf: (bytes.readUInt32LE(4) & LEAF_NODE) !== 0,
    entries: Array.from({ length: isValid ? count : 0 }, (_, i) => ({
      key: getWord(i),
      value: getWord(maxEntries + i),
    })),
  };
}
