/*
 * Reads and writes the tables at the end of a snapshot store: the extent flags, the era map, the
 * exception table and the zero map (format.md). Memory holds the complete tables, so a block is
 * always written from memory and never read first.
 *
 * Each sector has its own checksum, because a power cut can tear a block between sectors. Every
 * mixture of old and new sectors is a valid table.
 */

import { crc32c } from '../base/crc32c.ts';
import { ERRNO } from '../base/errno.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import { EraMap, FLAG } from './era-map.ts';
import { Exceptions, SLOT } from './exceptions.ts';
import {
  appendRange,
  DURABLE,
  hasErrno,
  toView,
  type DeviceIo,
  type IoBuffer,
  type Range,
} from './io.ts';
import {
  BLOCK_BYTES,
  BLOCK_SECTORS,
  ERAS_PER_SECTOR,
  EXCEPTION_BYTES,
  EXCEPTIONS_PER_SECTOR,
  MAX_ERA,
  PAYLOAD_BYTES,
  type Layout,
} from './layout.ts';
import { runParallel, type Task } from '../block/task.ts';
import { attempt } from './task.ts';
import { ZERO_PAGE_CHUNKS, ZeroMap } from './zero-map.ts';

/** The number of blocks in one request, which may need a dm-io region for each. */
const BLOCKS_PER_REQUEST = 64;
export const TABLE_BUFFER_BYTES = BLOCKS_PER_REQUEST * BLOCK_BYTES;
export const FLAGS_BLOCK = 0;
/** The fields that follow the payload of a sector. */
const OFFSET = { OWNER: PAYLOAD_BYTES, INDEX: 500, RESERVED: 504, CHECKSUM: 508 } as const;
const BLANK_PAYLOAD_CRC = crc32c(new Uint8Array(PAYLOAD_BYTES));

function isBlank(view: DataView, offset: number): boolean {
  for (let at = offset; at < offset + PAYLOAD_BYTES; at += 8) {
    if ((view.getInt32(at, true) | view.getInt32(at + 4, true)) !== 0) return false;
  }
  return true;
}

/** Returns the checksum of the sector at `offset`. Most sectors of large tables are blank. */
function computeChecksum(bytes: Uint8Array, offset: number, hasBlankPayload: boolean): number {
  const end = offset + OFFSET.CHECKSUM;
  return hasBlankPayload
    ? crc32c(bytes, offset + PAYLOAD_BYTES, end, BLANK_PAYLOAD_CRC)
    : crc32c(bytes, offset, end);
}

export interface TableDamage {
  hasBadFlags: boolean;
  /** The first chunk of each bad sector of the zero map. */
  readonly badZeroChunks: number[];
  /** The first chunk of each bad sector of the era map. */
  readonly badEraChunks: number[];
}

/** The tables of one layout. Growth replaces the whole object. */
export class Tables {
  readonly layout: Layout;
  readonly eraMap: EraMap;
  readonly exceptions: Exceptions;
  readonly zeroMap: ZeroMap;
  /** The blocks that are damaged or outdated on disk. The era map tracks its own changes. */
  readonly unsavedBlocks = new Set<number>();
  /** The unsaved blocks of the exception table that had a bad sector on every leg. */
  readonly lostExceptionBlocks = new Set<number>();
  private readonly owner: number;
  private readonly io: DeviceIo;

  constructor(layout: Layout, owner: number, io: DeviceIo) {
    this.layout = layout;
    this.owner = owner;
    this.io = io;
    this.eraMap = new EraMap(layout.chunks);
    this.exceptions = new Exceptions(layout.slots);
    this.zeroMap = new ZeroMap(layout.chunks);
  }

  getSlotSector(slot: number): number {
    return this.layout.slotsSector + slot * this.layout.chunkSectors;
  }

  getExceptionBlock(slot: number): number {
    const entriesPerBlock = EXCEPTIONS_PER_SECTOR * BLOCK_SECTORS;
    return this.layout.firstExceptionBlock + Math.floor(slot / entriesPerBlock);
  }

  getZeroBlock(chunk: number): number {
    return this.layout.firstZeroBlock + Math.floor(chunk / ZERO_PAGE_CHUNKS);
  }

  getEraBlocks(extents: readonly number[]): Set<number> {
    const { extentChunks, eras } = this.eraMap;
    const toBlock = (chunk: number): number =>
      1 + Math.floor(chunk / (ERAS_PER_SECTOR * BLOCK_SECTORS));
    const blocks = new Set<number>();
    for (const extent of extents) {
      const last = toBlock(Math.min((extent + 1) * extentChunks, eras.length) - 1);
      for (let block = toBlock(extent * extentChunks); block <= last; block += 1) blocks.add(block);
    }
    return blocks;
  }

  /** Records that the disk holds nothing of these tables yet. */
  markAllUnsaved(): void {
    this.eraMap.unsaved.fill(1);
    this.eraMap.flags.fill(FLAG.WANTED);
    const { firstExceptionBlock, tableBlocks } = this.layout;
    for (let block = firstExceptionBlock; block < tableBlocks; block += 1) {
      this.unsavedBlocks.add(block);
    }
  }

  /** Durably writes the blocks, with their content at the time of each request. */
  *write(blocks: Iterable<number>, buffer: IoBuffer): Task {
    const sorted = [...blocks].sort((a, b) => a - b);
    for (let first = 0; first < sorted.length; first += BLOCKS_PER_REQUEST) {
      const { bytes } = buffer;
      const view = new DataView(bytes.buffer, bytes.byteOffset, bytes.length);
      const ranges: Range[] = [];
      let offset = 0;
      for (const block of sorted.slice(first, first + BLOCKS_PER_REQUEST)) {
        appendRange(ranges, this.layout.tablesSector + block * BLOCK_SECTORS, BLOCK_SECTORS);
        bytes.fill(0, offset, offset + BLOCK_BYTES);
        for (let i = 0; i < BLOCK_SECTORS; i += 1, offset += SECTOR_SIZE) {
          const index = block * BLOCK_SECTORS + i;
          this.encodePayload(index, view, offset);
          view.setUint32(offset + OFFSET.OWNER, this.owner, true);
          view.setUint32(offset + OFFSET.INDEX, index, true);
          const checksum = computeChecksum(bytes, offset, isBlank(view, offset));
          view.setUint32(offset + OFFSET.CHECKSUM, checksum, true);
        }
      }
      yield* this.io.write(ranges, [buffer], DURABLE);
    }
  }

  /**
   * Reads all tables into memory, without indexing the exceptions. Keeps one read in flight for each
   * buffer, because the clients of a moved mirror wait for this. Never fails.
   */
  *load(buffers: readonly IoBuffer[]): Task<TableDamage> {
    const damage: TableDamage = { hasBadFlags: false, badZeroChunks: [], badEraChunks: [] };
    const cursor = { block: 0 };
    yield* runParallel(buffers.map((buffer) => this.loadFrom(cursor, buffer, damage)));
    return damage;
  }

  /** Takes blocks from a cursor that several tasks share, and loads them. */
  private *loadFrom(cursor: { block: number }, buffer: IoBuffer, damage: TableDamage): Task {
    const { tableBlocks } = this.layout;
    while (cursor.block < tableBlocks) {
      const first = cursor.block;
      cursor.block = Math.min(first + BLOCKS_PER_REQUEST, tableBlocks);
      yield* this.loadBlocks(first, cursor.block - first, buffer, damage);
    }
  }

  /** Loads `count` blocks. After a read error, loads them singly in order to limit the damage. */
  private *loadBlocks(first: number, count: number, buffer: IoBuffer, damage: TableDamage): Task {
    const sector = this.layout.tablesSector + first * BLOCK_SECTORS;
    const read = yield* attempt(this.io.read(sector, count * BLOCK_SECTORS, buffer));
    if (!read.ok && count > 1) {
      for (let i = 0; i < count; i += 1) yield* this.loadBlocks(first + i, 1, buffer, damage);
      return;
    }
    const bad = new Map<number, number[]>();
    const { bytes } = buffer;
    const view = toView(bytes);
    for (let i = 0; i < count * BLOCK_SECTORS; i += 1) {
      const index = first * BLOCK_SECTORS + i;
      if (read.ok && this.loadSector(index, bytes, view, i * SECTOR_SIZE)) continue;
      const block = Math.floor(index / BLOCK_SECTORS);
      bad.set(block, [...(bad.get(block) ?? []), index]);
    }
    for (const [block, indexes] of bad) {
      const lost = yield* this.salvage(block, indexes, buffer, hasErrno(read, ERRNO.BAD_CHECKSUM));
      for (const index of lost) this.recordDamage(index, damage);
      this.unsavedBlocks.add(block);
    }
  }

  /**
   * Loads the sectors `indexes` of a block from any leg that has them intact, and returns the others.
   *
   * `isMismatch` says that the block fails the mirror's checksum on every leg. If all sectors of a leg
   * look intact anyway, that leg has lost a write, so its sectors may be outdated and are not used.
   */
  private *salvage(
    block: number,
    indexes: readonly number[],
    buffer: IoBuffer,
    isMismatch: boolean,
  ): Task<readonly number[]> {
    const getOffset = (index: number): number => (index % BLOCK_SECTORS) * SECTOR_SIZE;
    const sector = this.layout.tablesSector + block * BLOCK_SECTORS;
    let missing = indexes;
    yield* this.io.readCopies(sector, BLOCK_SECTORS, buffer, () => {
      const { bytes } = buffer;
      const view = toView(bytes);
      const isIntact = (index: number): boolean =>
        this.isIntact(
          index,
          view,
          getOffset(index),
          computeChecksum(bytes, getOffset(index), false),
        );
      if (isMismatch && indexes.every(isIntact)) return false;
      missing = missing.filter(
        (index) => !(isIntact(index) && this.decodePayload(index, view, getOffset(index))),
      );
      return missing.length === 0;
    });
    return missing;
  }

  /**
   * Loads sector `index` of the tables from `offset`, and returns false if it is bad. This must be the
   * first attempt for that sector, because it relies on the tables in memory starting out blank.
   */
  private loadSector(index: number, bytes: Uint8Array, view: DataView, offset: number): boolean {
    const hasBlankPayload = isBlank(view, offset);
    return (
      this.isIntact(index, view, offset, computeChecksum(bytes, offset, hasBlankPayload)) &&
      (hasBlankPayload || this.decodePayload(index, view, offset))
    );
  }

  private isIntact(index: number, view: DataView, offset: number, checksum: number): boolean {
    return (
      view.getUint32(offset + OFFSET.CHECKSUM, true) === checksum &&
      view.getUint32(offset + OFFSET.OWNER, true) === this.owner &&
      view.getUint32(offset + OFFSET.INDEX, true) === index &&
      view.getUint32(offset + OFFSET.RESERVED, true) === 0
    );
  }

  private getFirstChunk(index: number): number {
    return (index - BLOCK_SECTORS) * ERAS_PER_SECTOR;
  }

  /** Returns the first slot that sector `index` describes, which is negative in earlier tables. */
  private getFirstSlot(index: number): number {
    return (index - this.layout.firstExceptionBlock * BLOCK_SECTORS) * EXCEPTIONS_PER_SECTOR;
  }

  /** Returns the first chunk in sector `index` of the zero map, or a negative number before that. */
  private getFirstZeroChunk(index: number): number {
    return (index - this.layout.firstZeroBlock * BLOCK_SECTORS) * ERAS_PER_SECTOR;
  }

  /** Fills in the payload of sector `index`, which must be zeroed. */
  private encodePayload(index: number, view: DataView, offset: number): void {
    const firstSlot = this.getFirstSlot(index);
    const firstZero = this.getFirstZeroChunk(index);
    if (firstZero >= 0) {
      if (!this.zeroMap.hasPage(firstZero)) return;
      const count = Math.min(ERAS_PER_SECTOR, this.layout.chunks - firstZero);
      for (let i = 0; i < count; i += 1) {
        view.setInt32(offset + i * 4, this.zeroMap.getEntry(firstZero + i), true);
      }
    } else if (firstSlot >= 0) {
      const { chunks, firstEras, lastEras, writeEras, kinds } = this.exceptions;
      const end = Math.min(firstSlot + EXCEPTIONS_PER_SECTOR, kinds.length);
      for (let slot = firstSlot, at = offset; slot < end; slot += 1, at += EXCEPTION_BYTES) {
        view.setUint32(at, chunks[slot] ?? 0, true);
        view.setUint32(at + 4, firstEras[slot] ?? 0, true);
        view.setUint32(at + 8, lastEras[slot] ?? 0, true);
        view.setUint32(at + 12, writeEras[slot] ?? 0, true);
        view.setUint32(at + 16, kinds[slot] ?? 0, true);
      }
    } else if (index >= BLOCK_SECTORS) {
      const { eras } = this.eraMap;
      const first = this.getFirstChunk(index);
      const count = Math.min(ERAS_PER_SECTOR, eras.length - first);
      for (let i = 0; i < count; i += 1) view.setUint32(offset + i * 4, eras[first + i] ?? 0, true);
    } else if (index === 0) {
      this.eraMap.flags.forEach((flag, extent) => {
        const at = offset + (extent >>> 3);
        if (flag !== FLAG.CLEAR) view.setUint8(at, view.getUint8(at) | (1 << (extent & 7)));
      });
    }
  }

  /** Loads the payload of sector `index`. Returns false at the first invalid value. */
  private decodePayload(index: number, view: DataView, offset: number): boolean {
    const firstSlot = this.getFirstSlot(index);
    const firstZero = this.getFirstZeroChunk(index);
    if (firstZero >= 0) {
      const count = Math.min(ERAS_PER_SECTOR, this.layout.chunks - firstZero);
      for (let i = 0; i < count; i += 1) {
        this.zeroMap.setEntry(firstZero + i, view.getInt32(offset + i * 4, true));
      }
      return true;
    }
    if (firstSlot >= 0) return this.decodeExceptions(firstSlot, view, offset);
    const { eraMap } = this;
    if (index >= BLOCK_SECTORS) {
      const first = this.getFirstChunk(index);
      const count = Math.min(ERAS_PER_SECTOR, eraMap.eras.length - first);
      for (let i = 0; i < count; i += 1) {
        const era = view.getUint32(offset + i * 4, true);
        if (era > MAX_ERA) return false;
        eraMap.eras[first + i] = era;
        if (era > eraMap.lastWriteEra) eraMap.lastWriteEra = era;
      }
    } else if (index === 0) {
      for (let extent = 0; extent < eraMap.flags.length; extent += 1) {
        const isSet = (view.getUint8(offset + (extent >>> 3)) & (1 << (extent & 7))) !== 0;
        eraMap.flags[extent] = isSet ? FLAG.DURABLE : FLAG.CLEAR;
      }
    }
    return true;
  }

  private decodeExceptions(firstSlot: number, view: DataView, offset: number): boolean {
    const end = Math.min(firstSlot + EXCEPTIONS_PER_SECTOR, this.layout.slots);
    for (let slot = firstSlot, at = offset; slot < end; slot += 1, at += EXCEPTION_BYTES) {
      const chunk = view.getUint32(at, true);
      const firstEra = view.getUint32(at + 4, true);
      const lastEra = view.getUint32(at + 8, true);
      const writeEra = view.getUint32(at + 12, true);
      const kind = view.getUint32(at + 16, true);
      const isValid =
        kind <= SLOT.UNREADABLE &&
        chunk < this.layout.chunks &&
        Math.max(lastEra, writeEra) <= MAX_ERA &&
        (kind === SLOT.FREE ? lastEra === 0 : firstEra >= 1 && firstEra <= lastEra);
      if (!isValid) return false;
      this.exceptions.set(slot, { kind, chunk, firstEra, lastEra, writeEra });
    }
    return true;
  }

  /** Notes a bad sector, unless it is only padding. */
  private recordDamage(index: number, damage: TableDamage): void {
    const firstSlot = this.getFirstSlot(index);
    const firstZero = this.getFirstZeroChunk(index);
    if (firstZero >= 0 ? firstZero >= this.layout.chunks : firstSlot >= this.layout.slots) return;
    if (firstZero >= 0) {
      damage.badZeroChunks.push(firstZero);
    } else if (firstSlot >= 0) {
      this.lostExceptionBlocks.add(Math.floor(index / BLOCK_SECTORS));
    } else if (index === 0) {
      damage.hasBadFlags = true;
    } else if (index >= BLOCK_SECTORS && this.getFirstChunk(index) < this.layout.chunks) {
      damage.badEraChunks.push(this.getFirstChunk(index));
    }
  }
}
