/*
 * Formats and loads a snapshot store. Damage never keeps the device from starting, because the
 * origin does not depend on the store. README.md lists what each kind of damage costs. An outage of
 * the whole lower device is not damage, and fails the load without changing the store.
 */

import { ERRNO } from '../base/errno.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import { REQ_FLAG } from '../block/op.ts';
import { FLAG } from './era-map.ts';
import { decodeHeader, getHeaderLength, type Header } from './header.ts';
import { DeviceIo, IoBuffer } from './io.ts';
import {
  BLOCK_BYTES,
  BLOCK_SECTORS,
  checkStoreSize,
  chooseChunkBytes,
  ERAS_PER_SECTOR,
  getHeaderSector,
  HEADER_SECTORS,
  roundUp,
} from './layout.ts';
import { Store, type SnapshotOptions } from './store.ts';
import { TABLE_BUFFER_BYTES, type TableDamage } from './tables.ts';
import type { Task } from '../block/task.ts';
import { attempt, SnapshotError, throwIfFailed } from './task.ts';

/** The number of reads in flight while the tables load. Small tables allocate only one buffer. */
const PARALLEL_READS = 8;

export interface FormatOptions {
  /** The default is the result of `chooseChunkBytes`. */
  readonly chunkBytes?: number;
  /** Allocates the slots on the lower device, so that a full filesystem cannot fail a copy. */
  readonly preallocate?: boolean;
  /** The size up to which the store grows automatically. The default is one slot per chunk. */
  readonly limitSectors?: number | undefined;
}

type ChunkTest = (chunk: number) => boolean;

/**
 * Returns a test for the chunks whose exception or zero era may have been in a bad sector, or null if
 * there are none. A sector of the exception table can describe any chunk.
 */
function createDamageTest({ tables }: Store, { badZeroChunks }: TableDamage): ChunkTest | null {
  if (tables.lostExceptionBlocks.size > 0) return () => true;
  const firstChunks = new Set(badZeroChunks);
  return firstChunks.size === 0
    ? null
    : (chunk) => firstChunks.has(chunk - (chunk % ERAS_PER_SECTOR));
}

/** Opens or creates the store on one lower device. */
export class StoreLoader {
  private readonly options: SnapshotOptions;
  private readonly io: DeviceIo;
  private readonly buffer: IoBuffer;

  constructor(options: SnapshotOptions) {
    this.options = options;
    this.io = new DeviceIo(options.lower, options.allocateBytes);
    this.buffer = new IoBuffer(options.allocateBytes, TABLE_BUFFER_BYTES);
  }

  /** Writes an empty store behind the origin. */
  *format({ chunkBytes, preallocate, limitSectors = 0 }: FormatOptions): Task<Store> {
    const { lower, originSectors } = this.options;
    this.checkBlockSize();
    if (lower.limits.readOnly) throw new SnapshotError({ code: 'read-only' });
    const store = this.createEmpty(
      chunkBytes ?? chooseChunkBytes(originSectors, lower.sectors - originSectors),
    );
    store.header = { ...store.header, limitSectors };
    if (preallocate === true) {
      const start = getHeaderSector(originSectors, 0);
      yield* this.io.zero(start, store.tables.layout.tablesSector, REQ_FLAG.NOUNMAP);
    }
    yield* store.saveEraMap(false);
    yield* store.lock.run(store.repair());
    return store;
  }

  /** Loads the store, and repairs it as far as the lower device allows. */
  *open(): Task<Store> {
    this.checkBlockSize();
    const isWritable = !this.options.lower.limits.readOnly;
    const [first, second] = yield* this.ruleOutOutage(() => this.readHeaders());
    const isSecondNewer = (second?.sequence ?? -1) > (first?.sequence ?? -1);
    const header = isSecondNewer ? second : first;
    const store = header === null ? this.replaceLostStore() : yield* this.loadTables(header);
    store.firstCopy = isSecondNewer ? 0 : 1;
    if (!isWritable) return store;
    yield* this.flushLoadedState(store);
    // If this fails, the first client write tries again.
    if ((yield* attempt(store.lock.run(store.repair()))).ok)
      yield* attempt(store.saveEraMap(false));
    return store;
  }

  /**
   * Returns the result of `read`, in which unreadable blocks count as damage. Because the repair of
   * damage deletes snapshots, read errors are believed only if they occur twice, and the lower device
   * works after each attempt.
   * @throws SnapshotError with the code `io-error` if the lower device does not work
   */
  private *ruleOutOutage<T>(read: () => Task<T>): Task<T> {
    const { io, buffer, options } = this;
    for (let attempts = 1; ; attempts += 1) {
      const earlierErrors = io.readErrors;
      const result = yield* read();
      if (io.readErrors === earlierErrors) return result;
      if (options.isLowerFailed?.() === true)
        throw new SnapshotError({ code: 'io-error', errno: ERRNO.EIO });
      // One readable block of the origin is enough, so that a bad sector does not count as an outage.
      const lastSector = roundUp(options.originSectors, BLOCK_SECTORS) - BLOCK_SECTORS;
      if (!(yield* attempt(io.read(0, BLOCK_SECTORS, buffer, REQ_FLAG.NONE))).ok)
        yield* io.read(lastSector, BLOCK_SECTORS, buffer, REQ_FLAG.NONE);
      if (attempts === 2) return result;
    }
  }

  private *readHeaders(): Task<readonly [Header | null, Header | null]> {
    const headers = [yield* this.readHeader(0), yield* this.readHeader(1)] as const;
    if (headers.some((header) => header !== null)) return headers;
    return [yield* this.salvageHeader(0), yield* this.salvageHeader(1)];
  }

  /**
   * Makes durable what was just read. After the daemon was killed, an exception can be visible in
   * the page cache without being durable, and a power cut must not take it back once a client has
   * overwritten the chunk. If the flush fails, all tables are rewritten instead.
   */
  private *flushLoadedState(store: Store): Task {
    if (!(yield* attempt(this.io.flush())).ok) store.tables.markAllUnsaved();
  }

  private checkBlockSize(): void {
    if (this.options.lower.limits.logicalBlockSize <= BLOCK_BYTES) return;
    throw new SnapshotError({ code: 'unsupported-block-size', maxBytes: BLOCK_BYTES });
  }

  /** Returns a store without checkpoints that exists only in memory so far. */
  private createEmpty(chunkBytes: number): Store {
    const { lower, originSectors, randomU32 } = this.options;
    throwIfFailed(checkStoreSize(originSectors, lower.sectors, chunkBytes));
    const store = new Store(this.options, this.io, this.buffer, {
      sequence: 0,
      owner: randomU32(),
      chunkSectors: chunkBytes / SECTOR_SIZE,
      maxOriginSectors: originSectors,
      endSector: lower.sectors,
      originSectors,
      formerOriginSectors: 0,
      limitSectors: 0,
      checkpoints: [],
      intent: null,
    });
    store.tables.markAllUnsaved();
    return store;
  }

  /** Returns an empty store. The chunk size is the default, unless that does not fit the space. */
  private replaceLostStore(): Store {
    const { lower, originSectors, onEvent } = this.options;
    const preferred = chooseChunkBytes(originSectors, lower.sectors - originSectors);
    const fitting = Array.from({ length: 13 }, (_, i) => BLOCK_BYTES * 2 ** i).filter(
      (chunkBytes) => checkStoreSize(originSectors, lower.sectors, chunkBytes) === null,
    );
    const store = this.createEmpty(
      fitting.findLast((size) => size <= preferred) ?? fitting[0] ?? preferred,
    );
    onEvent({ kind: 'checkpoints-dropped', cause: 'store-damaged' });
    return store;
  }

  private *readHeader(copy: number): Task<Header | null> {
    const { io, buffer } = this;
    const sector = getHeaderSector(this.options.originSectors, copy);
    if (!(yield* attempt(io.read(sector, BLOCK_SECTORS, buffer))).ok) return null;
    const sectors = roundUp(getHeaderLength(buffer.bytes), BLOCK_BYTES) / SECTOR_SIZE;
    if (sectors > BLOCK_SECTORS && !(yield* attempt(io.read(sector, sectors, buffer))).ok) {
      return null;
    }
    return this.decodeHeader();
  }

  /** Like `readHeader`, but looks for an intact header on each leg. */
  private *salvageHeader(copy: number): Task<Header | null> {
    const found: { header: Header | null } = { header: null };
    const sector = getHeaderSector(this.options.originSectors, copy);
    yield* this.io.readCopies(sector, HEADER_SECTORS, this.buffer, () => {
      found.header = this.decodeHeader();
      return found.header !== null;
    });
    return found.header;
  }

  private decodeHeader(): Header | null {
    const { lower, originSectors } = this.options;
    const logicalBlockSectors = lower.limits.logicalBlockSize / SECTOR_SIZE;
    const place = { originSectors, lowerSectors: lower.sectors, logicalBlockSectors };
    const header = decodeHeader(this.buffer.bytes, place);
    if (typeof header !== 'number') return header;
    throw new SnapshotError({ code: 'unsupported-version', version: header });
  }

  private *readTables(header: Header): Task<[Store, TableDamage]> {
    const store = new Store(this.options, this.io, this.buffer, header);
    const further = Array.from(
      { length: PARALLEL_READS - 1 },
      () => new IoBuffer(this.options.allocateBytes, TABLE_BUFFER_BYTES),
    );
    return [store, yield* store.tables.load([this.buffer, ...further])];
  }

  private *loadTables(header: Header): Task<Store> {
    const [store, damage] = yield* this.ruleOutOutage(() => this.readTables(header));
    store.era = this.findCurrentEra(store);
    store.indexExceptions();
    store.unusedCopies.findSuspects();
    const isDamaged = createDamageTest(store, damage);
    this.recoverEras(store, damage, isDamaged);
    if (isDamaged !== null) this.markLostChunks(store, isDamaged);
    return store;
  }

  /**
   * Marks as lost what the snapshots may have read through a bad table sector. The era map tells: a
   * chunk that has not been written since a snapshot is still in the origin, and an exception that has
   * survived is still right. So are zeros that are older than every checkpoint.
   */
  private markLostChunks(store: Store, isDamaged: ChunkTest): void {
    const { eraMap, zeroMap, unsavedBlocks } = store.tables;
    let chunks = 0;
    let newestEra = 0;
    eraMap.eras.forEach((writeEra, chunk) => {
      const snapshot = isDamaged(chunk) && store.readers.findWithoutException(chunk, writeEra);
      if (snapshot === false || snapshot === undefined) return;
      const zeroEra = zeroMap.getEra(chunk);
      if (snapshot.era <= zeroEra && (zeroMap.isUnchanged(chunk) || zeroMap.isLost(chunk))) return;
      zeroMap.setLost(chunk, Math.max(zeroEra, snapshot.era));
      unsavedBlocks.add(store.tables.getZeroBlock(chunk));
      chunks += 1;
      newestEra = Math.max(newestEra, zeroMap.getEra(chunk));
    });
    const newest = store.readers.findSnapshot(newestEra);
    if (newest === undefined) return;
    const lostBytes = chunks * store.chunkSectors * SECTOR_SIZE;
    this.options.onEvent({ kind: 'snapshot-store-damaged', name: newest.name, lostBytes });
  }

  /**
   * Returns the highest era in the store. The header alone is not enough, because exceptions can
   * date from the era of a snapshot that never reached the header. If that era were used again, the
   * next snapshot would read those outdated exceptions.
   */
  private findCurrentEra({ header, tables }: Store): number {
    const known = Math.max(header.checkpoints.at(-1)?.era ?? 0, tables.eraMap.lastWriteEra);
    const preserved = tables.exceptions.lastEras.reduce((a, b) => Math.max(a, b), 0);
    return Math.max(known, preserved, tables.zeroMap.lastEra);
  }

  /**
   * Counts every chunk whose stored era may be too low as written in the current era.
   *
   * Creating a checkpoint saves the era map, so only writes since the newest checkpoint can be
   * missing. If that checkpoint is a snapshot, each of those writes has preserved its chunk, and the
   * other chunks of a flagged extent are known to be unchanged, unless their entries may be lost.
   */
  private recoverEras(store: Store, damage: TableDamage, isDamaged: ChunkTest | null): void {
    const { eraMap } = store.tables;
    const stamp = (first: number, count: number, isExact: boolean): void => {
      const end = Math.min(first + count, eraMap.eras.length);
      for (let chunk = first; chunk < end; chunk += 1) {
        if (!isExact || isDamaged?.(chunk) === true || !store.needsCopy(chunk))
          eraMap.stamp(chunk, store.era);
      }
      eraMap.unsaved[eraMap.getExtent(first)] = 1;
    };
    const newest = store.header.checkpoints.at(-1);
    if (damage.hasBadFlags) eraMap.flags.fill(FLAG.WANTED);
    eraMap.flags.forEach((flag, extent) => {
      if (flag === FLAG.CLEAR) return;
      stamp(extent * eraMap.extentChunks, eraMap.extentChunks, newest?.kind === 'snapshot');
    });
    for (const first of damage.badEraChunks) stamp(first, ERAS_PER_SECTOR, false);
    if (newest !== undefined && (damage.hasBadFlags || damage.badEraChunks.length > 0)) {
      this.options.onEvent({ kind: 'change-tracking-damaged' });
    }
  }
}
