/*
 * Handles blocks of the store that no leg of the mirror can supply. Such a block keeps a new leg from
 * becoming in-sync until it is overwritten, and clients cannot write to the store. The layer therefore
 * rewrites metadata from memory, and zeroes free space. A slot in use is left alone, because an absent
 * leg may still have a good copy.
 */

import type { StorePlace } from '../base/snapshots.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import { REQ_FLAG } from '../block/op.ts';
import type { Task } from '../block/task.ts';
import { isSnapshot } from './checkpoints.ts';
import { SLOT } from './exceptions.ts';
import { encodeHeader } from './header.ts';
import { appendRange, type Range } from './io.ts';
import { BLOCK_SECTORS, getHeaderSector, HEADER_SECTORS } from './layout.ts';
import type { Store } from './store.ts';

/** Returns what a sector of the lower device holds, or undefined if its block is part of the origin. */
export function findPlace(store: Store, sector: number): StorePlace | undefined {
  const { header, tables, chunkSectors } = store;
  if (sector < getHeaderSector(header.originSectors, 0)) return undefined;
  if (sector < getHeaderSector(header.originSectors, 2) || findTableBlock(store, sector) >= 0) {
    return { kind: 'metadata' };
  }
  const slot = Math.floor((sector - tables.layout.slotsSector) / chunkSectors);
  if (tables.exceptions.kinds[slot] !== SLOT.DATA) return { kind: 'free' };
  const { chunk, firstEra, lastEra } = tables.exceptions.get(slot);
  const readers = header.checkpoints.filter(
    (it) => isSnapshot(it) && it.era >= firstEra && it.era <= lastEra,
  );
  return {
    kind: 'snapshot',
    snapshots: readers.map(({ name }) => name),
    sector: chunk * chunkSectors + (sector % chunkSectors),
  };
}

function findTableBlock({ tables: { layout } }: Store, sector: number): number {
  const block = Math.floor((sector - layout.tablesSector) / BLOCK_SECTORS);
  return block >= 0 && block < layout.tableBlocks ? block : -1;
}

/** Durably rewrites the blocks in `ranges` that are metadata or free space. Needs the store's lock. */
export function* rewriteBadBlocks(store: Store, ranges: readonly Range[]): Task {
  // Rewriting the header also makes sure that the disk no longer refers to what memory regards as free.
  yield* store.commit({});
  yield* store.repair();
  const headersSector = getHeaderSector(store.header.originSectors, 0);
  const headerSectors = encodeHeader(store.header, store.buffer.bytes) / SECTOR_SIZE;
  const isInHeader = (offset: number): boolean =>
    offset < 2 * HEADER_SECTORS && offset % HEADER_SECTORS < headerSectors;
  const unused: Range[] = [];
  for (const range of ranges) {
    const end = range.sector + range.sectors;
    let sector = Math.max(headersSector, range.sector - (range.sector % BLOCK_SECTORS));
    for (; sector < end; sector += BLOCK_SECTORS) {
      const block = findTableBlock(store, sector);
      if (block >= 0) store.tables.unsavedBlocks.add(block);
      else if (
        !isInHeader(sector - headersSector) &&
        findPlace(store, sector)?.kind !== 'snapshot'
      ) {
        appendRange(unused, sector, Math.min(BLOCK_SECTORS, store.options.lower.sectors - sector));
      }
    }
  }
  yield* store.repair();
  for (const { sector, sectors } of unused) {
    yield* store.io.zero(sector, sector + sectors, REQ_FLAG.FUA | store.zeroFlags);
  }
}
