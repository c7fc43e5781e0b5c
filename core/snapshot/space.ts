/*
 * Manages the space of the store: asks for more before a snapshot has to be dropped, warns when none
 * is to be had, and gives freed slots back to the lower device.
 */

import type { Timer } from '../base/ports.ts';
import { NEARLY_FULL } from '../base/snapshots.ts';
import { SECTOR_SIZE } from '../base/units.ts';
import type { Completion } from '../block/loop.ts';
import type { Task } from '../block/task.ts';
import { MAX_REGIONS } from '../dm-io/region.ts';
import { appendRange, ZERO_STEP_SECTORS, type Range } from './io.ts';
import type { Store } from './store.ts';
import { attempt } from './task.ts';

/** The store must fall below this level before it is reported as nearly full again. */
export const NO_LONGER_FULL = 0.7;
/** How long the writes to a full store wait for its growth. */
export const GROWTH_WAIT_MS = 20_000;
/** After a request that has not enlarged the store, the next one waits this long, unless it is urgent. */
const GROWTH_RETRY_MS = 10_000;

/** Watches the free space of one store. */
export class StoreSpace {
  private readonly store: Store;
  private isNearlyFull = false;
  private isRequestPending = false;
  private nextRequestMs = 0;
  /** False if the owner has left the last request unanswered, so that asking again would stall writes. */
  private isOwnerResponsive = true;
  private waiter: { readonly resume: Completion; readonly timer: Timer } | null = null;

  constructor(store: Store) {
    this.store = store;
  }

  get hasReleasedSlots(): boolean {
    const { options, tables } = this.store;
    const isDiscardable = options.lower.limits.maxDiscardSectors > 0;
    return isDiscardable && !options.isPreallocated && tables.exceptions.released.includes(1);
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
    options.onEvent({ kind: 'snapshot-store-nearly-full', usedBytes, capacityBytes });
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
    requestSpace(() => {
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
      this.waiter = { resume, timer };
    };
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
