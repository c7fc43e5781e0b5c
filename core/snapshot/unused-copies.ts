/*
 * Frees the copies that were made ahead of a writer (copy-ahead.ts) and that no write has needed, so that
 * they never cost a snapshot.
 *
 * Such a copy is an ordinary exception of the current era. It is _unused_ as long as the era map shows no
 * write to its chunk in that era. Unused copies are freed after a few seconds, before a full store grows
 * or drops a snapshot, before the era changes, and before a rollback, a transfer or a stop.
 *
 * A crash loses the newest part of the era map, so the next start cannot tell which copies are unused. It
 * notes the _suspects_, which are all copies that may have belonged to a window. The layer then compares
 * each suspect with the origin, while clients keep running.
 */

import type { Clock } from '../base/ports.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import type { BlockDevice } from '../block/device.ts';
import type { Task } from '../block/task.ts';
import { NO_SLOT, SLOT } from './exceptions.ts';
import type { Header } from './header.ts';
import { BATCH_BYTES, type DeviceIo, type IoBuffer } from './io.ts';
import type { Tables } from './tables.ts';
import { attempt, runAll } from './task.ts';

export const MAX_WINDOW_CHUNKS = 256;
export const MAX_WINDOW_BYTES = 64 * 2 ** 20;

/** The lengths that a window may have. The run before a window has at least `minChunks` too. */
export interface WindowLimits {
  readonly minChunks: number;
  readonly maxChunks: number;
}

const NO_WINDOWS: WindowLimits = { minChunks: 0, maxChunks: 0 };

/** The parts of a store that this module uses. store.ts documents them. */
interface StoreContext {
  readonly options: {
    readonly lower: BlockDevice;
    readonly clock: Clock;
    readonly windowLimits?: WindowLimits;
  };
  readonly io: DeviceIo;
  readonly header: Header;
  readonly tables: Tables;
  readonly era: number;
  readonly chunkSectors: number;
  countPreservedBefore(chunk: number, limit: number): number;
  freeException(slot: number): void;
  repair(): Task;
}

/** Tracks the copies of one store that may be unused. */
export class UnusedCopies {
  /** The chunks of the suspects, in ascending order of their slots. */
  readonly suspects: number[] = [];
  private readonly store: StoreContext;
  /** The time at which each chunk was copied ahead. The chunk may have been written since. */
  private readonly timesMs = new Map<number, number>();

  constructor(store: StoreContext) {
    this.store = store;
  }

  /** Chunks of up to 32 KiB get no windows, because those would be no larger than the pipeline's buffers. */
  get windowLimits(): WindowLimits {
    const { options, chunkSectors } = this.store;
    if (options.windowLimits !== undefined) return options.windowLimits;
    const chunkBytes = chunkSectors * SECTOR_SIZE;
    const maxChunks = Math.min(MAX_WINDOW_CHUNKS, MAX_WINDOW_BYTES / chunkBytes);
    if (maxChunks * chunkBytes <= BATCH_BYTES) return NO_WINDOWS;
    return { minChunks: Math.max(2, BATCH_BYTES / chunkBytes), maxChunks };
  }

  get isEmpty(): boolean {
    return this.timesMs.size === 0;
  }

  /** Records that the chunk is being copied ahead. */
  add(chunk: number): void {
    this.timesMs.set(chunk, this.store.options.clock.nowMs());
  }

  /** Returns true if the chunk has been copied ahead, and not written since. Allocates nothing. */
  has(chunk: number): boolean {
    const { timesMs, store } = this;
    return timesMs.size > 0 && timesMs.has(chunk) && store.tables.eraMap.eras[chunk] !== store.era;
  }

  /**
   * Frees the unused copies that were made up to the given time, and returns true if there were any. No
   * write is admitted until `Store.repair` has saved that. Needs the store's lock.
   */
  free(untilMs = Infinity): boolean {
    let hasFreed = false;
    for (const [chunk, timeMs] of this.timesMs) {
      if (timeMs > untilMs) continue;
      const slot = this.has(chunk) ? this.findSlot(chunk) : NO_SLOT;
      this.timesMs.delete(chunk);
      if (slot === NO_SLOT) continue;
      this.store.freeException(slot);
      this.store.tables.exceptions.reuseNext(slot);
      hasFreed = true;
    }
    return hasFreed;
  }

  /** Notes the suspects of a store whose era map is still as it was loaded. */
  findSuspects(): void {
    const { store } = this;
    const { exceptions, eraMap } = store.tables;
    const { minChunks, maxChunks } = this.windowLimits;
    if (maxChunks === 0 || store.header.intent !== null) return;
    for (let slot = 0; slot < exceptions.kinds.length; slot += 1) {
      const chunk = exceptions.chunks[slot] ?? 0;
      if (exceptions.lastEras[slot] !== store.era || eraMap.eras[chunk] === store.era) continue;
      if (this.findSlot(chunk) !== slot) continue;
      if (store.countPreservedBefore(chunk, minChunks) === minChunks) this.suspects.push(chunk);
    }
  }

  /**
   * Takes one suspect for each pair of buffers, and frees the copies that equal the origin. Needs the
   * store's lock, and no write may be in flight.
   */
  *compareSuspects(buffers: readonly IoBuffer[], others: readonly IoBuffer[]): Task {
    const { store, suspects } = this;
    const equal: number[] = [];
    const comparisons = buffers.flatMap((buffer, index) => {
      const chunk = suspects.pop();
      const other = others[index];
      if (chunk === undefined || other === undefined) return [];
      return [this.compare(chunk, buffer, other, equal)];
    });
    yield* runAll(store.options.lower.loop, comparisons);
    if (equal.length === 0) return;
    // A client may have written the old content again, which a power cut must not take back.
    yield* store.io.flush();
    for (const slot of equal) store.freeException(slot);
    yield* store.repair();
  }

  /** Adds the chunk's slot to `equal` if both can be read and have the same content. */
  private *compare(chunk: number, buffer: IoBuffer, other: IoBuffer, equal: number[]): Task {
    const { io, tables, chunkSectors, header, options } = this.store;
    const slot = this.findSlot(chunk);
    if (slot === NO_SLOT || (chunk + 1) * chunkSectors > header.originSectors) return;
    const reads = [
      io.read(chunk * chunkSectors, chunkSectors, buffer),
      io.read(tables.getSlotSector(slot), chunkSectors, other),
    ];
    const { ok } = yield* attempt(runAll(options.lower.loop, reads));
    if (ok && buffer.equals(other, chunkSectors * SECTOR_SIZE)) equal.push(slot);
  }

  /** Returns the slot with the chunk's copy from the current era, or NO_SLOT. */
  private findSlot(chunk: number): number {
    const { tables, era } = this.store;
    const { exceptions, zeroMap } = tables;
    const slot = exceptions.find(chunk, era);
    if (slot === NO_SLOT || exceptions.kinds[slot] !== SLOT.DATA) return NO_SLOT;
    // Without the exception, its snapshots must read the origin, and not the zero map.
    return zeroMap.getEra(chunk) < (exceptions.firstEras[slot] ?? 0) ? slot : NO_SLOT;
  }
}
