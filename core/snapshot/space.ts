/*
 * Manages the space of the store: asks for more before a snapshot has to be dropped, warns when none
 * is to be had, lets writes wait for it, and gives freed slots back to the lower device.
 */

import type { Timer } from '../base/ports.ts';
import { NEARLY_FULL, type KeptSnapshot } from '../base/snapshots.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import type { Completion } from '../block/loop.ts';
import type { Task } from '../block/task.ts';
import { MAX_REGIONS } from '../dm-io/region.ts';
import { isKept, isSnapshot } from './checkpoints.ts';
import { SLOT } from './exceptions.ts';
import { appendRange, ZERO_STEP_SECTORS, type Range } from './io.ts';
import type { Store } from './store.ts';
import { attempt } from './task.ts';

/** The store must fall below this level before it is reported as nearly full again. */
export const NO_LONGER_FULL = 0.7;
/** How long the writes to a full store wait for its growth. */
export const GROWTH_WAIT_MS = 20_000;
/** After a request that has not enlarged the store, the next one waits this long, unless it is urgent. */
const GROWTH_RETRY_MS = 10_000;
/** How long writes wait for space before they fail, if no snapshot may be dropped. */
export const SPACE_WAIT_MS = 5000;
/** Replaces SPACE_WAIT_MS while the owner is still enlarging the store, so that a slow disk fails no write. */
const SLOW_GROWTH_WAIT_MS = 120_000;

/** Watches the free space of one store. */
export class StoreSpace {
  private readonly store: Store;
  private isNearlyFull = false;
  private isRequestPending = false;
  private nextRequestMs = 0;
  /** False if the owner has left the last request unanswered, so that asking again would stall writes. */
  private isOwnerResponsive = true;
  private unansweredRequests = 0;
  /** When writes first found no space, and the number of chunks that had been copied until then. */
  private shortage: { readonly sinceMs: number; readonly copiedChunks: number } | null = null;
  /** The number of chunks that had been copied when a write last failed for lack of space. */
  private copiedAtFailure = -1;
  private waiter: {
    readonly resume: Completion;
    readonly timer: Timer;
    readonly isForSpace: boolean;
  } | null = null;

  constructor(store: Store) {
    this.store = store;
  }

  get hasReleasedSlots(): boolean {
    const { options, tables } = this.store;
    const isDiscardable = options.lower.limits.maxDiscardSectors > 0;
    return isDiscardable && !options.isPreallocated && tables.exceptions.released.includes(1);
  }

  /** True while the owner is enlarging the store, unless writes are failing already. */
  get isGrowing(): boolean {
    return this.unansweredRequests > 0 && this.copiedAtFailure !== this.store.copiedChunks;
  }

  /** Asks for more space if the store is nearly full, or else reports that the store is. */
  checkUsage(): void {
    const { tables, chunkSectors, options } = this.store;
    const usedBytes = tables.exceptions.usedSlots * chunkSectors * SECTOR_SIZE;
    const capacityBytes = tables.layout.slots * chunkSectors * SECTOR_SIZE;
    if (usedBytes < capacityBytes * NO_LONGER_FULL) this.isNearlyFull = false;
    if (usedBytes < capacityBytes * NEARLY_FULL || this.requestGrowth(false)) return;
    if (this.isNearlyFull) return;
    this.isNearlyFull = true;
    options.onEvent({
      kind: 'snapshot-store-nearly-full',
      usedBytes,
      capacityBytes,
      kept: this.listKept(),
    });
  }

  /**
   * Returns the snapshots that are never dropped, oldest first. Their sizes add up to the space that no
   * drop can free. Looks at every slot, unless the snapshots are all kept or all droppable.
   */
  listKept(): KeptSnapshot[] {
    const { header, slotCounts, chunkSectors } = this.store;
    const kept = header.checkpoints.filter(isKept);
    const isMixed = kept.length > 0 && kept.length < header.checkpoints.filter(isSnapshot).length;
    const eras = kept.map(({ era }) => era);
    const counts = isMixed ? this.countSlots(eras) : eras.map((era) => slotCounts.get(era));
    return kept.map(({ name }, index) => ({
      name,
      usedBytes: (counts[index] ?? 0) * chunkSectors * SECTOR_SIZE,
    }));
  }

  /** Returns for each of the ascending `eras` the number of slots that it is the last one to read. */
  private countSlots(eras: readonly number[]): number[] {
    const { kinds, firstEras, lastEras } = this.store.tables.exceptions;
    const counts = eras.map(() => 0);
    const newestReaders = new Map<number, number>();
    for (let slot = 0; slot < kinds.length; slot += 1) {
      if (kinds[slot] === SLOT.FREE) continue;
      const lastEra = lastEras[slot] ?? 0;
      let index = newestReaders.get(lastEra);
      if (index === undefined) {
        index = eras.findLastIndex((era) => era <= lastEra);
        newestReaders.set(lastEra, index);
      }
      if (index >= 0 && (eras[index] ?? 0) >= (firstEras[slot] ?? 0))
        counts[index] = (counts[index] ?? 0) + 1;
    }
    return counts;
  }

  /**
   * Asks for more space if that is permitted. Returns true if it is worth waiting for the result.
   * @param isUrgent asks despite a recent refusal, because a snapshot is about to be dropped, and the
   *   reason for the refusal, such as a failed leg, may have gone
   */
  requestGrowth(isUrgent: boolean): boolean {
    const { store } = this;
    const { clock, requestSpace } = store.options;
    if (store.isClosing || requestSpace === undefined) return false;
    if (this.isRequestPending) return true;
    const { endSector, originSectors } = store.header;
    if (endSector - originSectors >= store.limitSectors) return false;
    if (clock.nowMs() < this.nextRequestMs && !(isUrgent && this.isOwnerResponsive)) return false;
    this.isRequestPending = true;
    this.unansweredRequests += 1;
    requestSpace(() => {
      this.unansweredRequests -= 1;
      this.isOwnerResponsive = true;
      this.endRequest(store.header.endSector > endSector);
    });
    return true;
  }

  private endRequest(hasGrown: boolean): void {
    this.isRequestPending = false;
    this.nextRequestMs = hasGrown ? 0 : this.store.options.clock.nowMs() + GROWTH_RETRY_MS;
    this.stopWaiting();
    this.checkUsage();
  }

  /** Waits for the pending request. The caller must not hold the lock, because growth needs it. */
  *waitForGrowth(): Task {
    if (!this.isRequestPending || this.store.isClosing) return;
    yield (resume) => {
      const timer = this.store.options.clock.after(GROWTH_WAIT_MS, () => {
        this.isOwnerResponsive = false;
        this.endRequest(false);
      });
      this.waiter = { resume, timer, isForSpace: false };
    };
  }

  /**
   * Notes that writes lack space, and returns how much longer they may wait for it. As in dm-thin, they
   * wait once, and then fail at once until there has been space again. The writes of a rollback or
   * transfer never wait, because those commands have checked the space before.
   */
  noteShortage(): number {
    const { copiedChunks, header, isClosing, options } = this.store;
    if (isClosing || header.intent !== null) return 0;
    const nowMs = options.clock.nowMs();
    if (this.shortage?.copiedChunks !== copiedChunks)
      this.shortage = { sinceMs: nowMs, copiedChunks };
    const waitMs = this.unansweredRequests > 0 ? SLOW_GROWTH_WAIT_MS : SPACE_WAIT_MS;
    const leftMs = Math.max(0, Math.floor(this.shortage.sinceMs + waitMs - nowMs));
    if (leftMs === 0) this.copiedAtFailure = copiedChunks;
    return leftMs;
  }

  /** Waits until an operation may have freed space, but at most `waitMs`. The caller must not hold the lock. */
  *waitForSpace(waitMs: number): Task {
    if (this.store.isClosing) return;
    yield (resume) => {
      const timer = this.store.options.clock.after(waitMs, () => {
        this.stopWaiting();
      });
      this.waiter = { resume, timer, isForSpace: true };
    };
  }

  /** Lets the writes in `waitForSpace` try again. */
  onOperationEnded(): void {
    if (this.waiter?.isForSpace === true) this.stopWaiting();
  }

  stopWaiting(): void {
    const { waiter } = this;
    if (waiter === null) return;
    this.waiter = null;
    waiter.timer.cancel();
    this.store.options.lower.loop.defer(waiter.resume);
  }

  /**
   * Discards the slots that have been freed. Never fails, because a failure only costs space. Each
   * step takes the store's lock, so that a slot is not reused while its DISCARD is in flight.
   */
  *discardReleased(): Task {
    const { store } = this;
    for (
      let slot = this.hasReleasedSlots ? 0 : -1;
      slot >= 0 && !store.isClosing && !store.isRetired;
    ) {
      const next = yield* attempt(store.lock.run(this.discardFrom(slot)));
      slot = next.ok ? next.value : -1;
    }
  }

  /** Discards some freed slots from `first` on. Returns the next freed slot, or -1. */
  private *discardFrom(first: number): Task<number> {
    const { store } = this;
    // After a failed write, the disk may still have an exception that refers to a freed slot.
    yield* store.repair();
    const { tables, chunkSectors } = store;
    const { released } = tables.exceptions;
    const ranges: Range[] = [];
    const blocks = new Set<number>();
    let slot = released.indexOf(1, first);
    for (let left = ZERO_STEP_SECTORS / chunkSectors; left > 0; left -= 1) {
      if (slot < 0 || ranges.length === MAX_REGIONS) break;
      appendRange(ranges, tables.getSlotSector(slot), chunkSectors);
      blocks.add(tables.getExceptionBlock(slot));
      released[slot] = 0;
      slot = released.indexOf(1, slot);
    }
    if (ranges.length > 0) yield* store.io.discard(ranges);
    // A start discards the slots of all unused entries, in case a crash has come in between.
    yield* tables.write(blocks, store.buffer);
    return slot;
  }
}
